"""Operations that may write take SQLite's write lock first. Others never take it. Cases H01 and H03."""

import sqlite3
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

from qstore import (
    Event,
    LocalKvRepository,
    LocalQueueRepository,
    StoreBusy,
    TransportRepository,
    migrate,
)
from tests.support import write_lock
from tests.support.backends import Backend
from tests.support.situations import (
    ENGINES,
    STORES,
    disposed,
    new_store,
    on_each_connection,
    plain,
    reader_open,
    recipe_engine,
    waiting_at_most,
    write_lock_held,
)

pytestmark = pytest.mark.slow


def _settled_transport(transport: TransportRepository) -> None:
    transport.publish("g", Event(kind="k"))
    for settle in (transport.nack, lambda lease: transport.nack(transport.extend(lease, 5)), transport.ack):
        lease = transport.claim("w", 5)
        assert lease is not None
        settle(lease)
    transport.publish_many([("g", Event(kind="k"))])


def _settled_queue(queue: LocalQueueRepository) -> None:
    queue.send("a")
    queue.send_many(["b"])
    first, second = queue.receive(2)
    queue.nack(first.receipt_handle)
    queue.ack(second.receipt_handle)
    queue.purge()


def _written_kv(kv: LocalKvRepository) -> None:
    kv.put("a", b"1")
    kv.put("a", b"1", if_not_exists=True)
    kv.put_many({"b": b"2"}, ttl=0)
    kv.delete("a")
    kv.purge_expired()


def _read_kv(kv: LocalKvRepository) -> None:
    assert kv.get("live") == b"1"
    assert kv.exists("live")
    assert kv.get("absent") is None
    assert kv.scan_prefix("").items == [("live", b"1")]
    assert kv.scan_prefix("", limit=1).items == [("live", b"1")]
    assert list(kv.iter_prefix("l")) == [("live", b"1")]


WRITES: dict[str, Callable[[Any], None]] = {
    "transport": _settled_transport,
    "localkv": _written_kv,
    "localqueue": _settled_queue,
}


@pytest.fixture(params=ENGINES)
def engine_kind(request: pytest.FixtureRequest) -> Callable[[Path], Engine]:
    return ENGINES[request.param]


def test_the_trap_is_real_a_write_after_a_read_in_a_deferred_transaction_fails_at_once(tmp_path: Path) -> None:
    path = new_store(tmp_path, "localkv")
    with plain(path, timeout=60) as first, plain(path) as second:
        first.execute("BEGIN")
        first.execute("SELECT * FROM kv").fetchall()
        second.execute("INSERT INTO kv VALUES ('a', x'', NULL)")
        with pytest.raises(sqlite3.OperationalError) as refused:
            first.execute("INSERT INTO kv VALUES ('b', x'', NULL)")
        assert refused.value.sqlite_errorname == "SQLITE_BUSY_SNAPSHOT"
        first.execute("ROLLBACK")


@pytest.mark.parametrize("store", STORES)
def test_an_operation_that_may_write_has_the_write_lock_at_every_statement(
    store: str, engine_kind: Callable[[Path], Engine], tmp_path: Path
) -> None:
    """No other connection can write between the first read and the first write."""
    path = new_store(tmp_path, store)
    statements: dict[str, bool] = {}

    def look(statement: str) -> None:
        if not statement.startswith(("BEGIN", "PRAGMA")):
            statements[statement] = write_lock.is_free(path)

    engine = engine_kind(path)
    with disposed(engine):
        repository: Any = STORES[store](engine)
        WRITES[store](repository)  # the first write of an engine reads the schema before it
        engine.dispose()
        on_each_connection(engine, lambda connection: connection.set_trace_callback(look))
        WRITES[store](repository)
    assert len(statements) >= 5
    assert [statement for statement, free in statements.items() if free] == []


def _retry_while_busy(call: Callable[..., Any], *arguments: object) -> Any:
    """Repeat a call while the store is busy. Asserts that each call has waited for the full five seconds."""
    while True:
        began = time.monotonic()
        try:
            return call(*arguments)
        except StoreBusy:
            assert time.monotonic() - began > 4.5, "StoreBusy before the lock timeout"


def test_eight_concurrent_writers_never_get_store_busy_too_early(shared_file_backend: Backend) -> None:
    """On a server, a claim may return None for a moment, because other workers have all groups."""
    backend = shared_file_backend
    transport, kv, queue = backend.transport(), backend.localkv(), backend.localqueue()

    def work(worker: int) -> int:
        for number in range(10):
            kv.get(f"{worker}")
            _retry_while_busy(kv.put, f"{worker}", b"%d" % number)
            _retry_while_busy(transport.publish, f"{worker}-{number}", Event(kind="k"))
            _retry_while_busy(transport.ack, _retry_while_busy(transport.claim, f"w{worker}", 60))
            _retry_while_busy(queue.send, "m")
            [message] = _retry_while_busy(queue.receive)
            _retry_while_busy(queue.ack, message.receipt_handle)
        return worker

    with ThreadPoolExecutor(8) as workers:
        assert sorted(workers.map(work, range(8))) == list(range(8))
    assert transport.claim("w", 60) is None
    assert queue.receive() == []


@pytest.mark.parametrize("engine_kind", ["opened", "recipe"], indirect=True)
def test_an_outdated_snapshot_of_the_application_raises_store_busy(
    engine_kind: Callable[[Path], Engine], tmp_path: Path
) -> None:
    """Waiting would not help. The error says that the application must roll back."""
    path = new_store(tmp_path, "localkv")
    engine = engine_kind(path)
    with disposed(engine), Session(engine) as session, plain(path) as other:
        kv = LocalKvRepository(session)
        assert kv.get("a") is None
        other.execute("INSERT INTO kv VALUES ('a', x'31', NULL)")
        with pytest.raises(StoreBusy, match="roll back"):
            kv.put("a", b"2")
        session.rollback()
        assert kv.get("a") == b"1"
        kv.put("a", b"2")
        session.commit()
        assert other.execute("SELECT value FROM kv").fetchall() == [(b"2",)]


def test_the_trap_is_real_with_begin_immediate_readers_wait_for_readers(tmp_path: Path) -> None:
    path = new_store(tmp_path, "localkv")
    engine = waiting_at_most(recipe_engine(path, "BEGIN IMMEDIATE"), 1)
    with disposed(engine), engine.begin() as first:
        first.execute(text("SELECT * FROM kv")).all()
        with pytest.raises(OperationalError, match="locked"), engine.begin():
            pass


def test_reads_neither_wait_for_the_write_lock_nor_take_it(
    engine_kind: Callable[[Path], Engine], tmp_path: Path
) -> None:
    path = new_store(tmp_path, "localkv")
    engine = waiting_at_most(engine_kind(path), 0)
    free: list[bool] = []
    with disposed(engine):
        kv = LocalKvRepository(engine)
        kv.put("live", b"1")
        engine.dispose()
        with write_lock_held(path):
            _read_kv(kv)
            assert migrate.current(engine) == ("localkv.v1",)
            assert migrate.check(engine, stores=("localkv",)) == ()
        on_each_connection(
            engine, lambda each: each.set_trace_callback(lambda _: free.append(write_lock.is_free(path)))
        )
        engine.dispose()
        with reader_open(path):
            _read_kv(kv)
        assert len(free) >= 6
        assert all(free)


def test_a_read_of_an_expired_key_does_not_wait_for_the_write_lock(
    engine_kind: Callable[[Path], Engine], tmp_path: Path
) -> None:
    """The lock timeout is longer than the timeout of the test."""
    path = new_store(tmp_path, "localkv")
    with disposed(waiting_at_most(engine_kind(path), 3_600_000)) as engine:
        kv = LocalKvRepository(engine)
        kv.put_many({"a": b"1", "b": b"1"}, ttl=0)
        with write_lock_held(path):
            assert kv.get("a") is None
            assert not kv.exists("b")
        with plain(path) as look:
            assert look.execute("SELECT count(*) FROM kv").fetchall() == [(2,)]
        with engine.connect() as connection:
            assert connection.exec_driver_sql("PRAGMA busy_timeout").scalar_one() == 3_600_000
        assert kv.get("a") is None
        with plain(path) as look:
            assert look.execute("SELECT count(*) FROM kv").fetchall() == [(1,)]


@pytest.mark.parametrize("store", STORES)
def test_failed_begins_do_not_exhaust_the_pool(
    store: str, engine_kind: Callable[[Path], Engine], tmp_path: Path
) -> None:
    path = new_store(tmp_path, store)
    engine = waiting_at_most(engine_kind(path), 1)
    with disposed(engine):
        repository: Any = STORES[store](engine)
        with write_lock_held(path):
            for _ in range(20):
                with pytest.raises(StoreBusy):
                    WRITES[store](repository)
        assert engine.pool.checkedout() == 0  # type: ignore[attr-defined]  # only a QueuePool has it
        WRITES[store](repository)
