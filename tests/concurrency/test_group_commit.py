"""Concurrent writes share a commit. Each call has its own result and its own error."""

import asyncio
import gc
import json
import sqlite3
import threading
import time
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from qstore import AsyncTransportRepository, LocalKvRepository, StaleLease, StoreBusy, TransportRepository
from qstore.backends.sqlite.file import FileConnection, StoreFile
from tests.concurrency.traced_store import Store
from tests.support.cancelling import lock_held

pytestmark = pytest.mark.slow


THREADS = 20


@pytest.fixture
def kv(tmp_path: Path) -> Iterator[Store]:
    store = Store(tmp_path / "localkv.sqlite", "localkv")
    yield store
    store.engine.dispose()


@pytest.fixture
def transport(tmp_path: Path) -> Iterator[Store]:
    store = Store(tmp_path / "transport.sqlite", "transport")
    yield store
    store.engine.dispose()


def test_queued_writes_share_a_commit_and_are_durable_when_their_calls_return(transport: Store) -> None:
    repository: TransportRepository[str] = TransportRepository(transport.engine, event_type=str)

    def publish(number: int) -> int:
        seq = repository.publish(f"g{number % 3}", str(number))
        assert transport.sql(f"SELECT event FROM messages WHERE seq = {seq}") == [(f'"{number}"',)]
        return seq

    futures = transport.at_once([partial(publish, number) for number in range(THREADS)])
    assert [future.result() for future in futures] == list(range(1, THREADS + 1)), "in the order of the calls"
    assert transport.statements.count("COMMIT") == 1


def test_awaited_writes_share_commits_and_keep_their_order(tmp_path: Path) -> None:
    async def main() -> None:
        async with AsyncTransportRepository.open(tmp_path, event_type=str) as repository:
            statements: list[str] = []
            writer = repository._sync._database._database.writer  # type: ignore[attr-defined]  # only a database on a file has a writer queue
            with closing(writer.acquire().connection):  # the next connection is traced
                connect = writer.file.connect

                def traced(**arguments: Any) -> Any:
                    connection = connect(**arguments)
                    connection.set_trace_callback(statements.append)
                    return connection

                writer.file.connect = traced
                with lock_held(tmp_path / "transport.sqlite"):
                    calls = asyncio.gather(*(repository.publish("g", str(number)) for number in range(64)))
                    while writer._queue.qsize() < 63:  # noqa: ASYNC110  the background thread has taken the first one
                        await asyncio.sleep(0.001)
                seqs = await calls
            assert seqs == list(range(1, 65))
            assert statements.count("COMMIT") == 1

    asyncio.run(main())


def test_error_of_one_write_does_not_affect_the_others(transport: Store) -> None:
    repository: TransportRepository[str] = TransportRepository(transport.engine, event_type=str)
    repository.publish_many([(str(number), "a") for number in range(THREADS)])
    leases = [repository.claim("w", 30) for _ in range(THREADS)]
    transport.sql("UPDATE messages SET locked_by = 'other' WHERE seq % 5 = 0")
    futures = transport.at_once([partial(repository.ack, lease) for lease in leases if lease])
    errors = [type(future.exception()) for future in futures]
    assert errors == [StaleLease if number % 5 == 0 else type(None) for number in range(1, THREADS + 1)]
    assert transport.sql("SELECT seq FROM messages ORDER BY seq") == [(number,) for number in range(5, THREADS + 1, 5)]


def test_publishes_that_share_a_commit_add_their_group_once(transport: Store) -> None:
    repository: TransportRepository[str] = TransportRepository(transport.engine, event_type=str)
    transport.at_once([partial(repository.publish, "group", str(number)) for number in range(THREADS)])
    repository.publish_many([("other", "a"), ("other", "b"), ("group", "c")])
    # The trace repeats a statement for each trigger that it fires.
    shared, batch = dict.fromkeys(each for each in transport.statements if each.startswith("INSERT INTO groups"))
    assert (shared.count("'group'"), batch.count("'other'"), batch.count("'group'")) == (2, 1, 1)


def test_group_that_is_deleted_between_two_publishes_is_added_again(transport: Store) -> None:
    repository: TransportRepository[str] = TransportRepository(transport.engine, event_type=str)
    publish = partial(repository.publish, "group", "event")
    futures = transport.at_once([publish, partial(repository.delete, 1), publish])
    assert [future.result() for future in futures] == [1, True, 2]
    assert transport.statements.count("COMMIT") == 1
    lease = repository.claim("w", 30)
    assert lease is not None
    assert lease.seq == 2


def test_group_of_a_publish_that_fails_is_added_by_the_next_one(transport: Store) -> None:
    repository: TransportRepository[str] = TransportRepository(transport.engine, event_type=str)
    transport.sql(
        """CREATE TRIGGER refuse AFTER INSERT ON messages WHEN NEW.event = '"bad"'
            BEGIN SELECT RAISE(ABORT, 'refused here'); END"""
    )
    writes = [("first", "good"), ("second", "bad"), ("second", "good")]
    futures = transport.at_once([partial(repository.publish, *write) for write in writes])
    assert [future.exception() is None for future in futures] == [True, False, True]
    assert [lease.group_id for lease in repository.claim_many("w", 10, 30)] == ["first", "second"]


def test_publish_that_is_cancelled_while_it_runs_together_with_others_is_undone_alone(tmp_path: Path) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        calls: list[asyncio.Task[int]] = []
        has_run = threading.Event()

        def clock() -> float:
            """Cancel one of the calls while the background thread runs them."""
            if not has_run.is_set():
                loop.call_soon_threadsafe(calls[3].cancel)
                loop.call_soon_threadsafe(loop.call_soon, has_run.set)  # after the task has seen it
                assert has_run.wait(4)
            return time.time()

        async with AsyncTransportRepository.open(tmp_path, event_type=str, clock=clock) as repository:
            with lock_held(tmp_path / "transport.sqlite"):
                calls += [asyncio.create_task(repository.publish("g", str(number))) for number in range(12)]
                writer = repository._sync._database._database.writer  # type: ignore[attr-defined]  # only a database on a file has a writer queue
                while writer._queue.qsize() < len(calls) - 1:  # noqa: ASYNC110  the background thread has taken the first one
                    await asyncio.sleep(0.001)
            results = await asyncio.gather(*calls, return_exceptions=True)
            assert [type(result) for result in results] == [int] * 3 + [asyncio.CancelledError] + [int] * 8
            await asyncio.sleep(0)
        with closing(sqlite3.connect(tmp_path / "transport.sqlite")) as connection:
            stored = [json.loads(text) for (text,) in connection.execute("SELECT event FROM messages ORDER BY seq")]
        assert stored == [str(number) for number in range(12) if number != 3]

    asyncio.run(main())


@pytest.mark.parametrize("resolution", ["ABORT", "FAIL", "ROLLBACK"])
@pytest.mark.parametrize("refused", [0, 7, THREADS - 1])
def test_write_that_rolls_back_the_whole_transaction_fails_alone(kv: Store, resolution: str, refused: int) -> None:
    repository = LocalKvRepository(kv.engine)
    kv.sql(
        f"CREATE TRIGGER refuse AFTER INSERT ON kv WHEN NEW.key = 'k{refused}'"
        f" BEGIN SELECT RAISE({resolution}, 'refused here'); END"
    )
    futures = kv.at_once([partial(repository.put, f"k{number}", b"v") for number in range(THREADS)])
    for number, future in enumerate(futures):
        if number == refused:
            with pytest.raises(sqlite3.IntegrityError, match="refused here"):
                future.result()
        else:
            assert future.result() is True
    assert {key for (key,) in kv.sql("SELECT key FROM kv")} == {f"k{n}" for n in range(THREADS) if n != refused}
    assert repository.put("after", b"v")


@pytest.mark.parametrize("is_done", [True, False])
def test_writes_are_not_repeated_if_the_outcome_of_their_commit_is_unknown(
    transport: Store, monkeypatch: pytest.MonkeyPatch, is_done: bool
) -> None:
    """If the disk fails during the sync, the commit may be on the disk all the same."""
    failed: list[str] = []

    class Cursor(sqlite3.Cursor):
        def execute(self, sql: str, *binds: Any) -> Any:
            if failed or sql != "COMMIT":
                return super().execute(sql, *binds)
            failed.append(sql)
            super().execute(sql if is_done else "ROLLBACK")
            error = sqlite3.OperationalError("disk I/O error")
            error.sqlite_errorcode, error.sqlite_errorname = sqlite3.SQLITE_IOERR_FSYNC, "SQLITE_IOERR_FSYNC"
            raise error

    monkeypatch.setattr(FileConnection, "cursor", lambda self, factory=Cursor: sqlite3.Connection.cursor(self, factory))
    repository: TransportRepository[str] = TransportRepository(transport.engine, event_type=str)
    futures = transport.at_once([partial(repository.publish, "g", str(number)) for number in range(THREADS)])
    assert {str(future.exception()) for future in futures} == {"disk I/O error"}
    assert transport.sql("SELECT count(*) FROM messages") == [(THREADS if is_done else 0,)]
    assert repository.publish("g", "after")


def test_write_that_waits_too_long_is_busy_and_does_not_happen_later(
    kv: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(StoreFile, "busy_timeout", 0.3)
    repository = LocalKvRepository(kv.engine)
    with ThreadPoolExecutor(2) as threads, lock_held(kv.path):
        for future in [threads.submit(repository.put, key, b"v") for key in ("first", "second")]:
            with pytest.raises(StoreBusy, match="localkv"):
                future.result()
    assert repository.put("third", b"v")
    assert kv.sql("SELECT key FROM kv ORDER BY key") == [("third",)]


def test_single_thread_commits_each_write_without_a_savepoint(kv: Store) -> None:
    repository = LocalKvRepository(kv.engine)
    for number in range(3):
        repository.put(f"k{number}", b"v")
    assert kv.statements.count("COMMIT") == 3
    assert not [statement for statement in kv.statements if "SAVEPOINT" in statement]


def test_one_of_many_racing_threads_wins_each_key(kv: Store) -> None:
    repository = LocalKvRepository(kv.engine)
    wins: list[str] = []

    def race() -> None:
        for number in range(100):
            if repository.put(f"k{number}", b"v", if_not_exists=True):
                wins.append(f"k{number}")

    threads = [threading.Thread(target=race) for _ in range(16)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(wins) == sorted(f"k{number}" for number in range(100))


def test_two_repositories_on_one_file_share_the_writer_queue(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path) as one, LocalKvRepository.open(tmp_path) as other:
        assert one._database.writer is other._database.writer  # type: ignore[attr-defined]  # only a database on a file has a writer queue


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
def test_error_of_a_queued_write_does_not_keep_its_connection(tmp_path: Path, is_async: bool) -> None:
    """The error refers to its frames, and these to the connection. So nothing may refer to the error afterwards."""

    failures: list[weakref.ref[Exception]] = []

    class Failure(Exception):
        def __init__(self) -> None:
            failures.append(weakref.ref(self))

    def clock() -> float:
        raise Failure

    async def publish() -> None:
        async with AsyncTransportRepository.open(tmp_path, event_type=str, clock=clock) as repository:
            with pytest.raises(Failure):
                await repository.publish("g", "event")

    gc.disable()
    try:
        if is_async:
            asyncio.run(publish())
        else:
            with TransportRepository.open(tmp_path, event_type=str, clock=clock) as repository:
                repository._database.writer._is_sharing = True  # type: ignore[attr-defined]  # as if others wrote too
                with pytest.raises(Failure):
                    repository.publish("g", "event")
        assert [failure() for failure in failures] == [None]
    finally:
        gc.enable()


def test_publish_many_returns_the_right_seqs_if_a_trigger_of_the_user_adds_messages(tmp_path: Path) -> None:
    path = tmp_path / "transport.sqlite"
    with TransportRepository.open(path, event_type=int) as repository, closing(sqlite3.connect(path)) as connection:
        repository.publish("copies", -1)
        connection.execute("""CREATE TRIGGER copy AFTER INSERT ON messages WHEN NEW.group_id = 'g'
            BEGIN INSERT INTO messages (group_id, event) VALUES ('copies', NEW.event); END""")
        seqs = repository.publish_many(("g", number) for number in range(25))
        stored = connection.execute("SELECT seq FROM messages WHERE group_id = 'g' ORDER BY seq")
        assert seqs == [seq for (seq,) in stored]
