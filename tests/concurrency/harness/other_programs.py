"""Other programs that use the stores during a round: long reads, locks, checkpoints and migrations.

`check_after_kill` checks a store after a process was killed.
"""

import sqlite3
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import psycopg
from sqlalchemy import Engine, event, make_url
from sqlalchemy.exc import OperationalError

from qstore import BackendUnsupported, FormatError, StoreBusy, StoreFull, migrate, write_session
from tests.concurrency.harness import broken
from tests.concurrency.harness.kill_points import kill_at
from tests.support import postgres
from tests.support.backends import MOUNTED
from tests.support.opening import qstore_engine
from tests.support.processes import Ready

__all__ = [
    "check_after_kill",
    "checkpoint",
    "downgrade_and_upgrade",
    "lock_on_a_server",
    "lock_write",
    "pin",
    "pin_on_a_server",
]

NOT_NOW = (StoreBusy, StoreFull, FormatError, BackendUnsupported, OperationalError)
"""Errors of a file that is locked or read-only, or on a full disk. The program gives up."""

Point = tuple[str, int]


def pin(ready: Ready, path: Path, seconds: float) -> None:
    """Keep a read transaction open, so that the WAL cannot be checkpointed completely."""
    with closing(sqlite3.connect(path, timeout=5, isolation_level=None)) as connection:
        connection.execute("BEGIN")
        with suppress(sqlite3.OperationalError):  # another fault, such as a read-only disk
            connection.execute("SELECT count(*) FROM sqlite_master").fetchall()
        ready()
        time.sleep(seconds)


def lock_write(ready: Ready, path: Path, seconds: float) -> None:
    """Hold the write lock."""
    with closing(sqlite3.connect(path, timeout=5, isolation_level=None)) as connection:
        ready()
        with suppress(sqlite3.OperationalError):  # the lock was not free in time
            connection.execute("BEGIN IMMEDIATE")
            time.sleep(seconds)
            connection.execute("ROLLBACK")


def checkpoint(ready: Ready, path: Path, how: str) -> None:
    """Run a checkpoint."""
    ready()
    with (
        suppress(sqlite3.OperationalError),  # another process holds a lock
        closing(sqlite3.connect(path, timeout=5, isolation_level=None)) as connection,
    ):
        connection.execute(f"PRAGMA wal_checkpoint({how})").fetchall()


def downgrade_and_upgrade(
    ready: Ready, path: Path, seconds: float, point: Point | None = None, variant: str | None = None
) -> None:
    """Downgrade and upgrade a store repeatedly, each time in one transaction.

    With a point, the process is killed there.
    """
    if variant is not None:
        broken.VARIANTS[variant].apply(True)
    ready()
    ends = time.monotonic() + seconds
    trace = None if point is None else kill_at(*point)
    while time.monotonic() < ends:
        with suppress(*NOT_NOW), qstore_engine(path) as engine:
            if trace is not None:
                event.listen(engine, "connect", partial(_trace, trace))
            _downgrade_and_upgrade(engine, path.stem, ends)


def _trace(callback: Callable[[str], None], driver: sqlite3.Connection, _: object) -> None:
    driver.set_trace_callback(callback)


def _downgrade_and_upgrade(engine: Engine, store: str, ends: float) -> None:
    while time.monotonic() < ends:
        with write_session(engine) as session:
            migrate.downgrade(session, stores=[store])
            migrate.upgrade(session, stores=[store])
            session.commit()


def check_after_kill(ready: Ready, path: Path) -> list[str] | None:
    """Upgrade a store in which a process was killed. Return what is wrong before and after the upgrade.

    Returns None if the store cannot be opened now.
    """
    ready()
    with suppress(*NOT_NOW), qstore_engine(path) as engine:
        with engine.connect() as connection:
            [whole] = connection.exec_driver_sql("PRAGMA integrity_check(1)").scalars()
        wrong = [*([] if whole == "ok" else [whole]), *migrate.check(engine)]
        migrate.upgrade(engine)
        return [f"incomplete migration: {path.name}, {what}" for what in (*wrong, *migrate.check(engine))]
    return None


def pin_on_a_server(ready: Ready, url: str, seconds: float) -> None:
    """Keep a transaction with an old snapshot open, so that dead rows are not removed."""
    with suppress(psycopg.Error), postgres.connect(make_url(url)) as connection:
        connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        connection.execute("SELECT count(*) FROM pg_class")
        ready()
        time.sleep(seconds)


def lock_on_a_server(ready: Ready, url: str, seconds: float) -> None:
    """Block all writes to the messages."""
    with suppress(psycopg.Error), postgres.connect(make_url(url)) as connection:
        connection.execute("BEGIN")
        connection.execute(MOUNTED.of("transport").render("LOCK TABLE {messages} IN EXCLUSIVE MODE").encode())
        ready()
        time.sleep(seconds)
