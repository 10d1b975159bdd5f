"""Scenarios in which a single-threaded process forks while a store is open.

Each function runs in a process of its own.
"""

import gc
import multiprocessing
import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

from qstore import BackendUnsupported, LocalKvRepository, TransportRepository, open_engine

TRY_THE_LOCK = """
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1], timeout=0, isolation_level=None)
try:
    connection.execute("BEGIN IMMEDIATE")
    print("free")
    connection.execute("ROLLBACK")
except sqlite3.OperationalError as error:
    print(error.sqlite_errorname)
connection.close()
"""


def lock_of(path: Path) -> str:
    """Try to take the write lock in another process. Return `free` or SQLITE_BUSY."""
    result = subprocess.run(
        [sys.executable, "-c", TRY_THE_LOCK, str(path)], capture_output=True, text=True, check=True, timeout=60
    )
    return result.stdout.strip()


def in_child(work: Callable[[], object], *, end: str) -> None:
    """Fork, and run a function in the child.

    The child ends at once (`_exit`), or after Python's finalization (`exit`).
    """
    sys.stdout.flush()
    child = os.fork()
    if child == 0:
        try:
            work()
        except SystemExit:  # the end of a grandchild
            raise
        except BaseException:  # noqa: BLE001  a child must not go on as its parent
            sys.excepthook(*sys.exc_info())
            os._exit(1)
        if end == "_exit":
            os._exit(0)
        sys.exit(0)
    _, status = os.waitpid(child, 0)
    assert status == 0, "the child failed"


def waiting_child(work: Callable[[], object], end: str) -> Callable[[], None]:
    """Fork a child that waits before it runs a function.

    Return a function that lets it continue and waits for its end.
    """
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(writing)
        os.read(reading, 1)
        work()
        if end == "_exit":
            os._exit(0)
        sys.exit(0)

    def continue_child() -> None:
        os.write(writing, b"x")
        assert os.waitpid(child, 0)[1] == 0

    return continue_child


def refused(*calls: Callable[[], object]) -> None:
    """Check that each call is refused, because the parent was using the connection."""
    for call in calls:
        try:
            call()
        except BackendUnsupported as error:
            assert "forked" in str(error)  # noqa: PT017  there is no pytest in this process
        else:
            raise AssertionError("the child continues in the transaction of its parent")


def parent_and_child_use_one_repository(directory: Path, end: str) -> None:
    with TransportRepository.open(directory / "transport.sqlite", event_type=str) as transport:
        transport.publish("a", "parent's first")

        def child() -> None:
            lease = transport.claim("child", 30)
            assert lease is not None
            assert lease.event == "parent's first"
            transport.ack(lease)
            transport.publish("b", "child's")

        in_child(child, end=end)
        lease = transport.claim("parent", 30)
        assert lease is not None
        assert lease.event == "child's"
        transport.ack(lease)
        assert transport.publish("a", "parent's second") == 3
    _check(directory / "transport.sqlite")


def parent_keeps_its_lock(directory: Path, end: str) -> None:
    """The parent has an open transaction with a write."""
    path = directory / "localkv.sqlite"
    LocalKvRepository.open(directory).close()
    engine = open_engine(path)
    kv = LocalKvRepository(engine)
    kv.put("k", b"before")
    with engine.connect() as connection:
        pooled: Any = connection.connection.driver_connection
        pooled.execute("BEGIN IMMEDIATE")
        pooled.execute("UPDATE kv SET value = x'00'")

        def child() -> None:
            refused(
                lambda: kv.get("k"), lambda: kv.put("k", b"child's"), lambda: LocalKvRepository.open(directory).get("k")
            )
            gc.collect()
            if end == "close":
                kv.close()
                engine.dispose()

        in_child(child, end="exit" if end == "close" else end)
        assert lock_of(path) == "SQLITE_BUSY", "the child has dropped its parent's lock"
        pooled.execute("COMMIT")
    assert lock_of(path) == "free"
    assert kv.get("k") == b"\0"
    in_child(lambda: kv.put("k", b"child's"), end="_exit")
    assert kv.get("k") == b"child's"
    engine.dispose()
    _check(path)


def large_transaction_survives(directory: Path, end: str) -> None:
    """The transaction is larger than the cache, so the WAL already contains uncommitted pages."""
    path = directory / "localkv.sqlite"
    LocalKvRepository.open(directory).close()
    engine = open_engine(path)
    kv = LocalKvRepository(engine)
    with engine.connect() as connection:
        pooled: Any = connection.connection.driver_connection
        pooled.execute("PRAGMA cache_size = 5")
        pooled.execute("BEGIN IMMEDIATE")
        pooled.executemany("INSERT INTO kv VALUES (?, ?, NULL)", [(str(n), bytes(3000)) for n in range(500)])
        in_child(lambda: refused(lambda: kv.get("k")), end=end)
        pooled.executemany("INSERT INTO kv VALUES (?, ?, NULL)", [(str(n), bytes(3000)) for n in range(500, 600)])
        pooled.execute("COMMIT")
    engine.dispose()
    _check(path)
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("SELECT count(*) FROM kv WHERE length(value) = 3000").fetchall() == [(600,)]


def child_ends_after_parent_closed(directory: Path, end: str) -> None:
    """The parent closes the store. Another process commits to the WAL and is killed. Then the child ends."""
    path = directory / "localkv.sqlite"
    kv = LocalKvRepository.open(directory)
    kv.put("k", b"parent's")
    continue_child = waiting_child(lambda: None, end)
    kv.close()
    killed = f"""
import os, signal, qstore
qstore.LocalKvRepository.open({str(directory)!r}).put("k", b"another's")
os.kill(os.getpid(), signal.SIGKILL)
"""
    assert subprocess.run([sys.executable, "-c", killed], check=False, timeout=60).returncode == -signal.SIGKILL
    assert Path(f"{path}-wal").stat().st_size > 0
    continue_child()
    with LocalKvRepository.open(directory) as kv:
        assert kv.get("k") == b"another's", "what was committed is lost"
    _check(path)


def child_has_its_own_connection(directory: Path, end: str) -> None:
    """Only the connection that created a temporary table can see it."""
    LocalKvRepository.open(directory).close()
    engine = open_engine(directory / "localkv.sqlite")

    def temporary_tables() -> list[Any]:
        with engine.connect() as connection:
            return list(connection.exec_driver_sql("SELECT name FROM sqlite_temp_master").scalars())

    def make_one(name: str) -> None:
        with engine.connect() as connection:
            connection.exec_driver_sql(f"CREATE TEMP TABLE {name} (x)")
            connection.commit()

    make_one("parents")

    def child() -> None:
        assert temporary_tables() == [], "the child has its parent's connection"
        make_one("childs")

    in_child(child, end=end)
    make_one("parents")
    assert temporary_tables() == ["parents"], "the parent has its child's connection"
    engine.dispose()


def child_continues_after_parent_closed(directory: Path, end: str) -> None:
    """SQLite's locks are not inherited. With the parent's connection, the child's WAL would be deleted."""
    transport = TransportRepository.open(directory / "transport.sqlite", event_type=str)
    transport.publish("a", "parent's")
    continue_child = waiting_child(lambda: transport.publish("a", "child's"), end)
    transport.close()
    continue_child()
    with TransportRepository.open(directory / "transport.sqlite", event_type=str) as transport:
        assert transport.publish("a", "last") == 3, "what the child published is lost"
    _check(directory / "transport.sqlite")


def child_continues_beside_others(directory: Path, end: str) -> None:
    """SQLite in the child must not assume that it has the locks that its parent has, or had before the fork.

    Otherwise another process may delete the WAL while the child writes to it, or recreate the index of the WAL.
    """
    path = directory / "transport.sqlite"
    transport = TransportRepository.open(path, event_type=str)
    transport.publish("a", "parent's")
    go_on, (reading, writing) = os.pipe(), os.pipe()
    child = os.fork()
    if child == 0:
        for number in range(3):
            transport.publish("a", f"child's {number}")
            os.write(writing, b"x")
            os.read(go_on[0], 1)
        os._exit(0)
    os.close(writing)
    assert os.read(reading, 1), "the child failed"
    transport.close()
    for _ in range(2):
        os.write(go_on[1], b"x")
        assert os.read(reading, 1), "the child failed"
        another = f"import qstore; qstore.TransportRepository.open({str(path)!r}, event_type=str).publish('a', 'other')"
        subprocess.run([sys.executable, "-c", another], check=True, timeout=60, stderr=subprocess.DEVNULL)
    os.write(go_on[1], b"x")
    assert os.waitpid(child, 0)[1] == 0
    with closing(sqlite3.connect(path)) as connection:
        found = [event for (event,) in connection.execute("SELECT event FROM messages ORDER BY seq")]
    wanted = ["parent's", "child's 0", "child's 1", "other", "child's 2", "other"]
    assert [each.strip('"') for each in found] == wanted, "what was committed is lost"
    _check(path)


def multiprocessing_forks(directory: Path, end: str) -> None:
    with TransportRepository.open(directory / "transport.sqlite", event_type=str) as transport:
        transport.publish("a", "parent's")
        context = multiprocessing.get_context("fork")
        children = [context.Process(target=transport.publish, args=(f"group {n}", "child's")) for n in range(4)]
        for child in children:
            child.start()
        for child in children:
            child.join(60)
            assert child.exitcode == 0
        assert transport.publish("a", "last") == 6
    _check(directory / "transport.sqlite")


def grandchild_uses_the_repository(directory: Path, end: str) -> None:
    with TransportRepository.open(directory / "transport.sqlite", event_type=str) as transport:
        transport.publish("a", "parent's")

        def child() -> None:
            transport.publish("a", "child's")
            in_child(lambda: transport.publish("a", "grandchild's"), end=end)
            transport.publish("a", "child's second")

        in_child(child, end=end)
        assert transport.publish("a", "parent's second") == 5
    _check(directory / "transport.sqlite")


def _check(path: Path) -> None:
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
