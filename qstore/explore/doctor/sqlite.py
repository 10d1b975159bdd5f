"""The checks of `doctor` for a SQLite file, and for an application's engine on it."""

import os
import sqlite3
import time
from collections.abc import Callable, Iterator
from shutil import disk_usage

from sqlalchemy import Connection, Engine, inspect
from sqlalchemy.exc import DBAPIError

from qstore.backends.database.errors import in_one_line
from qstore.backends.engines import log_size
from qstore.backends.sqlite.file import CHECKPOINT
from qstore.backends.sqlite.host_transaction import is_in_transaction, savepoint_can_commit
from qstore.backends.sqlite.probe import OLDEST_SQLITE, on_turso

Check = Callable[[Connection], Iterator[str]]

IN_MEMORY = (
    "the database is in memory: either each connection has its own database, or all threads share one connection, and"
    " the data is lost when the process ends; use a file, for tests in a temporary directory"
)

HINTS = ("not in WAL", "SQLite bug", "savepoints")
"""The kinds of findings that are only hints, because the stores work in spite of them."""

NETWORK = {
    "nfs",
    "nfs4",
    "cifs",
    "smb3",
    "smbfs",
    "9p",
    "afs",
    "ceph",
    "glusterfs",
    "lustre",
    "fuse.sshfs",
    "fuse.s3fs",
}

LARGE_LOG = 2 * max(CHECKPOINT.values())
"""Bytes: twice the size that the write-ahead log of a healthy store reaches between two checkpoints."""

LITTLE_SPACE = 10_000_000
"""Bytes: with less space on the disk, `doctor` reports a problem."""

READ_LOCKS = range(123, 128)
"""The bytes of the `-shm` file on which SQLite holds a lock during a read transaction."""

WRITE_LOCK = range(120, 121)
"""The byte of the `-shm` file on which SQLite holds a lock during a write transaction."""

WRITE_LOCK_WITHOUT_WAL = range(0x40000000, 0x40000002)
"""The bytes of the database file on which SQLite holds a lock during a write transaction without WAL."""

CORRECTED = ((3, 44, 6), (3, 50, 7), (3, 51, 3))
"""The SQLite versions that fix the WAL-reset bug: two patches of older series, and then the first regular release."""


def checks(engine: Engine, *, own: bool) -> Iterator[tuple[str, Check]]:
    """Yield the checks, each with the kind of its findings. `own`: the caller created the engine, and not qstore."""
    path = os.path.realpath(engine.url.database) if engine.url.database else ""
    yield "old SQLite", lambda _: _version()
    yield "write lock", lambda connection: _held_write_lock(path, connection)
    yield "not in WAL", _journal
    yield "network", lambda _: _network(path)
    yield "full disk", lambda _: _full_disk(path)
    yield "pinned log", lambda _: _blocked_checkpoint(path, engine)
    if on_turso(engine.url):
        yield "unreadable", _texts
    else:
        yield "SQLite bug", _wal_reset_bug
    if own:
        yield "no busy timeout", _busy_timeout
        yield "deferred", lambda _: _deferred_begin(engine)
        yield "savepoints", lambda _: _committing_savepoints(engine)


def _version() -> Iterator[str]:
    if sqlite3.sqlite_version_info < OLDEST_SQLITE:
        floor = ".".join(map(str, OLDEST_SQLITE))
        yield f"SQLite {sqlite3.sqlite_version} is too old: qstore needs {floor} or newer; use a newer Python"


def _wal_reset_bug(connection: Connection) -> Iterator[str]:
    if _has_wal_reset_bug() and _journal_mode(connection) == "wal":
        yield (
            f"SQLite {sqlite3.sqlite_version} can corrupt a database in WAL mode in rare cases"
            " (https://sqlite.org/wal.html#walresetbug); use SQLite 3.51.3 or newer, or 3.50.7 or 3.44.6"
        )


def _has_wal_reset_bug() -> bool:
    version = sqlite3.sqlite_version_info
    return version < CORRECTED[-1] and not any(
        version[:2] == corrected[:2] and version >= corrected for corrected in CORRECTED
    )


def _journal_mode(connection: Connection) -> str:
    return str(connection.exec_driver_sql("PRAGMA journal_mode").scalar())


def _held_write_lock(path: str, connection: Connection) -> Iterator[str]:
    """Find a process that holds the write lock for a second without a commit."""

    def commits() -> object:
        return connection.exec_driver_sql("PRAGMA data_version").scalar()

    holders = _writers(path)
    before = commits()
    for _ in range(10):
        if not holders:
            return
        time.sleep(0.1)
        holders &= _writers(path)
    if commits() == before:
        yield from _describe_writers(holders)


def writers(path: str) -> Iterator[str]:
    """Name the processes that hold the write lock now. This does not open the file."""
    yield from _describe_writers(_writers(os.path.realpath(path)))


def _describe_writers(processes: set[int]) -> Iterator[str]:
    for process in sorted(processes):
        yield (
            f"process {process}{_name(process)} holds the write lock, so every write fails after 5 seconds, and"
            " workers send no heartbeats; end its transaction. If it runs a task, let it commit before slow work"
        )


def _writers(path: str) -> set[int]:
    return _lock_holders(f"{path}-shm", WRITE_LOCK, "WRITE") | _lock_holders(path, WRITE_LOCK_WITHOUT_WAL, "WRITE")


def _journal(connection: Connection) -> Iterator[str]:
    if _journal_mode(connection) != "wal":
        first = (
            f"First update SQLite to 3.51.3 or newer ({sqlite3.sqlite_version} has a rare bug in WAL mode). Then run"
            if _has_wal_reset_bug()
            else "Run"
        )
        yield (
            "readers and writers wait for each other, because the file is not in WAL mode."
            f" {first} `PRAGMA journal_mode = WAL` once"
        )


def _network(path: str) -> Iterator[str]:
    kind = _file_system(path)
    if kind in NETWORK:
        yield f"the file is on a network file system ({kind}), where WAL does not work; move it to a local disk"


def _file_system(path: str) -> str | None:
    """Return the type of the file system that contains a path. Only Linux has this information."""
    found = None
    longest = -1
    try:
        with open("/proc/mounts", encoding="utf-8", errors="replace") as mounts:
            for line in mounts:
                _, point, kind, *_ = line.split(" ")
                point = point.replace("\\040", " ")
                inside = os.path.realpath(path).startswith(point.rstrip("/") + "/")
                if inside and len(point) >= longest:
                    found = kind
                    longest = len(point)
    except OSError:
        return None
    return found


def _full_disk(path: str) -> Iterator[str]:
    disk = disk_usage(os.path.dirname(os.path.abspath(path)))
    if disk.total and disk.free < LITTLE_SPACE:
        yield f"the disk has only {disk.free / 1_000_000:.1f} MB left, so writes fail with StoreFull; free some space"


def _texts(connection: Connection) -> Iterator[str]:
    """Find texts that turso cannot read, although SQLite can."""
    for table in inspect(connection).get_table_names():
        for column in inspect(connection).get_columns(table):
            try:
                connection.exec_driver_sql(f'SELECT max(length("{column["name"]}")) FROM "{table}"')
            except DBAPIError as error:
                yield (
                    f"the column {table}.{column['name']} contains a text that turso cannot read"
                    f" ({in_one_line(error)}), so a claim or receive of its row fails; open the file with SQLite, and"
                    " correct or delete the text"
                )


def _blocked_checkpoint(path: str, engine: Engine) -> Iterator[str]:
    size = log_size(engine)
    if size < LARGE_LOG:
        return
    readers = _lock_holders(f"{path}-shm", READ_LOCKS, "READ")
    for _ in range(5):
        time.sleep(0.1)
        readers &= _lock_holders(f"{path}-shm", READ_LOCKS, "READ")
    megabytes = f"{size / 1_000_000:,.0f} MB"
    if not readers:
        yield (
            f"the write-ahead log has grown to {megabytes}, and no process was found that reads from it; call"
            " qstore.checkpoint(engine) to truncate it"
        )
    for process in sorted(readers):
        yield (
            f"the write-ahead log has grown to {megabytes}, because process {process}{_name(process)} has a read"
            " transaction open; fetch all rows of its cursor, or end the transaction"
        )


def _lock_holders(path: str, locks: range, mode: str) -> set[int]:
    """Return the processes that hold one of SQLite's locks on a file, from the lock table of Linux.

    This must not open the file: when a process closes any descriptor of a file, it loses all its locks on it.
    """
    found = set[int]()
    try:
        inode = os.stat(path).st_ino
        with open("/proc/locks", encoding="utf-8") as table:
            for line in table:
                _, kind, _, held_mode, process, file, start, _ = line.replace("-> ", "").split()
                held = kind == "POSIX" and held_mode == mode and file.rpartition(":")[2] == str(inode)
                if held and int(start) in locks:
                    found.add(int(process))
    except OSError, ValueError:
        return set()
    return found


def _name(process: int) -> str:
    try:
        with open(f"/proc/{process}/cmdline", encoding="utf-8", errors="replace") as command:
            words = command.read().replace("\0", " ").strip()
    except OSError:
        return ""
    return f" ({words if len(words) <= 60 else words[:59] + '…'})" if words else ""


def _busy_timeout(connection: Connection) -> Iterator[str]:
    wait = connection.exec_driver_sql("PRAGMA busy_timeout").scalar() or 0
    if wait < 1000:
        yield (
            f"the engine's connections wait only {wait} ms for the write lock, so concurrent writes fail; use"
            ' create_engine(…, connect_args={"timeout": 5})'
        )


def _committing_savepoints(engine: Engine) -> Iterator[str]:
    with engine.connect() as connection:
        if not savepoint_can_commit(connection):
            return
        with connection.begin():
            if is_in_transaction(connection):  # a listener of the application has begun it
                return
    yield (
        "if your first write of a transaction is in begin_nested(), Python's sqlite3 driver commits at the end of this"
        " savepoint, and a later rollback undoes neither your rows nor the sends. If you use savepoints, add the"
        " BEGIN recipe from SQLAlchemy's documentation of SQLite to the engine, or create it with qstore.open_engine."
        " The sessions of a process that mounts the stores need neither"
    )


def _deferred_begin(engine: Engine) -> Iterator[str]:
    """Check with which statement the engine begins a transaction. This uses a connection of its own."""
    with engine.connect() as connection:
        driver = connection.connection.driver_connection
        connection.detach()
        if not isinstance(driver, sqlite3.Connection):
            return
        begun: list[str] = []
        driver.set_trace_callback(begun.append)
        with connection.begin():
            pass
        driver.set_trace_callback(None)
    words = [statement.upper().split() for statement in begun]
    if any(
        statement_words[0] == "BEGIN"
        and statement_words[1:2] != ["IMMEDIATE"]
        and statement_words[1:2] != ["EXCLUSIVE"]
        for statement_words in words
    ):
        yield (
            "the engine begins deferred transactions (BEGIN): if another connection writes after such a transaction has"
            " read, the transaction can no longer write; take the write lock first, with qstore.write_session or BEGIN"
            " IMMEDIATE"
        )
