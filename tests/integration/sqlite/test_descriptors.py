"""The locks, file descriptors, threads and connections of a process. Cases H07 and H09."""

import gc
import os
import sqlite3
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from sqlalchemy import Engine
from sqlalchemy.exc import TimeoutError as PoolTimeout

import qstore
from qstore import (
    Event,
    LocalKvRepository,
    LocalQueueRepository,
    QstoreError,
    StoreBusy,
    TransportRepository,
    migrate,
    open_engine,
)
from qstore.backends.database.mounted_pools import on_mounted_pool
from qstore.backends.database.side_pools import TwinPool
from qstore.backends.files import store_in_file
from tests.support.situations import ENGINES, STORES, disposed, host_engine, new_store, output_of, plain
from tests.support.systems import only_linux
from tests.support.twins import store_connection

LOCKS = Path("/proc/locks")
DESCRIPTORS = Path("/proc/self/fd")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not LOCKS.exists(), reason="the kernel tells of locks and descriptors in /proc"),
]


def _locks(path: Path) -> set[tuple[str, ...]]:
    """Return this process's POSIX locks on a database and its side files: inode, first and last byte, and type."""
    inodes = {str(os.stat(file).st_ino) for file in path.parent.glob(path.name + "*")}
    held = (line.split() for line in LOCKS.read_text().splitlines())
    return {
        (lock[5].split(":")[-1], *lock[6:], lock[3])
        for lock in held
        if lock[1] == "POSIX" and lock[4] == str(os.getpid()) and lock[5].split(":")[-1] in inodes
    }


USES: dict[str, Callable[[Path, Engine], object]] = {
    "a second open": lambda path, _: LocalKvRepository.open(path.parent).close(),
    "an open without create": lambda path, _: LocalKvRepository.open(path.parent, create=False).close(),
    "a read by a second repository": lambda path, _: _read_and_close(path),
    "a file that is refused": lambda path, _: _refused(path),
    "recognition": lambda path, _: store_in_file(str(path)),
    "the revisions": lambda _, engine: migrate.current(engine),
    "a check": lambda _, engine: migrate.check(engine),
    "a checkpoint": lambda _, engine: qstore.checkpoint(engine),
    "an engine's end": lambda _, engine: engine.dispose(),
}


def _read_and_close(path: Path) -> None:
    with LocalKvRepository.open(path.parent) as kv:
        assert kv.get("a") is None


def _refused(path: Path) -> None:
    with pytest.raises(qstore.FormatError):
        TransportRepository.open(path)


@only_linux
def test_the_trap_is_real_reading_the_header_of_a_file_drops_its_locks(tmp_path: Path) -> None:
    path = new_store(tmp_path, "localkv")
    with plain(path) as writer:
        writer.execute("BEGIN IMMEDIATE")
        writer.execute("INSERT INTO kv VALUES ('a', x'', NULL)")
        before = _locks(path)
        path.read_bytes()
        assert before > _locks(path)
        writer.execute("ROLLBACK")


@pytest.mark.parametrize("use", USES)
def test_a_write_transaction_of_the_same_process_keeps_its_locks(use: str, tmp_path: Path) -> None:
    path = new_store(tmp_path, "localkv")
    with disposed(open_engine(path)) as writing, disposed(open_engine(path)) as other:
        LocalKvRepository(other).put("b", b"")
        with writing.begin() as connection:
            LocalKvRepository(connection).put("a", b"1")
            before = _locks(path)
            assert len(before) >= 2
            USES[use](path, other)
            assert before <= _locks(path)
        assert LocalKvRepository(writing).get("a") == b"1"


AUDITED = """
import os, sys, threading
import qstore
from qstore import *
from qstore import migrate
path = os.path.join(sys.argv[1], "localkv.sqlite")
touched = []

def audit(event, arguments):
    # os.stat is none of these: it opens nothing.
    is_draft = str(arguments[:1]).endswith(".new',)")  # a new file is closed before it gets its name
    if event != "sqlite3.connect" and not is_draft and any(str(argument).startswith(path) for argument in arguments):
        touched.append((event, arguments[0]))

sys.addaudithook(audit)
with LocalKvRepository.open(sys.argv[1]) as kv:
    kv.put("a", b"1")
    kv.put("b", b"1", ttl=0)
    kv.get("a"), kv.get("b"), kv.scan_prefix(""), list(kv.iter_prefix(""))
    LocalKvRepository.open(sys.argv[1]).close()
    engine = open_engine(path)
    qstore.checkpoint(engine)
    migrate.upgrade(engine), migrate.check(engine), migrate.current(engine), migrate.stamp(engine)
    engine.dispose()
    open_engine(path, read_only=True).connect().close()
    try:
        LocalQueueRepository.open("sqlite:///" + path)
    except FormatError:
        pass
with open(path, "rb"):
    pass
print(touched)
"""


def test_operations_open_and_change_the_file_only_through_sqlite(tmp_path: Path) -> None:
    """The test itself opens the file once at the end, to prove that it would have noticed this."""
    touched = output_of(AUDITED, tmp_path)
    assert touched == f"{[('open', str(tmp_path / 'localkv.sqlite'))]}\n"


class Failure(Exception):
    """Error that the clock sometimes raises."""


def _descriptors() -> int:
    return len(os.listdir(DESCRIPTORS))


@pytest.mark.timing
@pytest.mark.parametrize("make_engine", ENGINES.values(), ids=ENGINES)
@only_linux
def test_failing_calls_in_many_threads_leak_no_thread_and_no_descriptor(
    make_engine: Callable[[Path], Engine], tmp_path: Path
) -> None:
    """Some calls fail before they have the write lock, some while they have it, and some because of a stale handle."""
    paths = {store: new_store(tmp_path, store) for store in STORES}
    gc.collect()  # closes the files of earlier tests
    threads, descriptors = threading.active_count(), _descriptors()
    ticks = iter(range(10**9))

    def clock() -> float:
        if next(ticks) % 7 == 0:
            raise Failure
        return 1_700_000_000.0

    engines = {store: make_engine(path) for store, path in paths.items()}
    kv = LocalKvRepository(engines["localkv"], clock=clock)
    queue = LocalQueueRepository(engines["localqueue"], clock=clock)
    transport = TransportRepository(engines["transport"], clock=clock)
    calls: list[Callable[[int], object]] = [
        lambda number: kv.put(f"{number % 5}", b"x", ttl=0),
        lambda number: kv.get(f"{number % 5}"),
        lambda number: transport.publish(f"g{number % 20}", Event(kind="k")),
        lambda number: transport.claim("w", 60),
        lambda number: queue.send("a" * (number % 3) * 40_000),
        lambda number: queue.receive(2),
        lambda number: next(kv.iter_prefix(""), None),
        lambda number: queue.nack(f"{number % 5 + 1}:old"),
    ]

    def round_of(number: int) -> str:
        try:
            calls[number % len(calls)](number)
        except (Failure, QstoreError) as error:
            return type(error).__name__
        return "done"

    with ThreadPoolExecutor(40) as workers:
        answers = list(workers.map(round_of, range(500)))
    assert {"done", "Failure", "PayloadTooLarge"} <= set(answers) <= {
        "done", "Failure", "PayloadTooLarge", "StaleReceipt", "StoreBusy"
    }  # fmt: skip
    assert [engine.pool.checkedout() for engine in engines.values()] == [0, 0, 0]  # type: ignore[attr-defined]  # only a QueuePool has it
    for engine in engines.values():
        engine.dispose()
    # A thread of an earlier test may have ended, and closed its files.
    assert threading.active_count() <= threads
    assert _descriptors() <= descriptors


def _each_operation(store: str, engine: Engine) -> list[Callable[[], object]]:
    if store == "transport":
        transport = TransportRepository(engine)

        def settled() -> None:
            lease = transport.claim("w", 5)
            assert lease is not None
            transport.ack(transport.extend(lease, 9))

        return [lambda: transport.publish_many([("g", Event(kind="k"))]), settled]
    if store == "localqueue":
        queue = LocalQueueRepository(engine)
        return [lambda: queue.send("a"), lambda: queue.nack(queue.receive()[0].receipt_handle), queue.purge]
    kv = LocalKvRepository(engine)
    return [
        lambda: kv.put("a", b"1", ttl=0),
        lambda: kv.get("a"),
        lambda: kv.put("a", b"1", ttl=0, if_not_exists=True),
        lambda: kv.exists("a"),
        lambda: kv.put_many({"a": b"1", "b": b"1"}),
        lambda: [kv.put(key, b"2") for key, _ in kv.iter_prefix("")],
        kv.purge_expired,
    ]


@pytest.mark.parametrize("store", STORES)
def test_no_operation_uses_more_than_one_connection(store: str, tmp_path: Path) -> None:
    """The pool has only one connection. A second checkout in the same call would wait for it forever."""
    path = new_store(tmp_path, store)
    with disposed(host_engine(path, pool_size=1, max_overflow=0, pool_timeout=0.1)) as engine:
        for operation in _each_operation(store, engine):
            operation()


@pytest.mark.parametrize("store", STORES)
def test_a_pool_without_a_free_connection_raises_store_busy(store: str, tmp_path: Path) -> None:
    """SQLAlchemy raises a TimeoutError in this case."""
    path = new_store(tmp_path, store)
    with disposed(host_engine(path, pool_size=1, max_overflow=0, pool_timeout=0.01)) as engine:
        operation = _each_operation(store, engine)[0]
        of_repositories = on_mounted_pool(engine, TwinPool)
        with of_repositories.connect():
            with pytest.raises(PoolTimeout):
                of_repositories.connect()
            with pytest.raises(StoreBusy, match=store):
                operation()
        operation()


def test_connection_that_is_released_after_its_engine_was_disposed_is_closed(tmp_path: Path) -> None:
    """A call can be running while another thread disposes the engine."""
    engine = open_engine(new_store(tmp_path, "localkv"))
    LocalKvRepository(engine)
    with store_connection(engine) as connection:
        engine.dispose()
    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        connection.execute("SELECT 1")
