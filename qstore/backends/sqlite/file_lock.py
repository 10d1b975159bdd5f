"""Locks that prevent a file from being open in SQLite and turso at the same time.

SQLite and turso have separate indexes of the write-ahead log (`-shm` and `-tshm`). If both had a file open, commits
would be lost silently. So each process that uses turso holds a shared lock (flock) on an empty file beside the store,
`<store>.lock`. A process that opens the store with SQLite takes this lock exclusively while it opens the file. It does
so only if the lock file exists. A store that was never open in turso has no lock file.
"""

import os
import sqlite3
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any
from urllib.parse import quote

from qstore.backends.database.error_kinds import is_busy
from qstore.backends.database.errors import BUSY_TIMEOUT, translating_errors
from qstore.errors import FormatError, StoreBusy

try:
    import fcntl
except ImportError:  # Windows, which the turso backend does not support
    fcntl = None  # type: ignore[assignment]  # a module has no other type


IN_USE = "a file in use with turso"
"""`FormatError.found` if a file cannot be opened with SQLite because it is open with turso."""

OPEN_LOCK_TIMEOUT = 1.0
"""Seconds to wait until the other backend closes the file. It may have opened the file only for a short read."""

RETRY_INTERVAL = 0.002
"""Seconds between two attempts to take the lock."""

NEW_LOCK_DELAY = 0.05
"""Seconds to wait after the lock file was created. A process that saw no lock file has opened the store by then."""


class FileLock:
    """The lock that a process holds while it has a file open with turso."""

    def __init__(self, path: str) -> None:
        self._path = path
        with _os_errors_as_format_error(path, "the lock file beside the database cannot be opened"):
            self._file, self._is_new = _open_lock_file(path)

    def close(self) -> None:
        """Release the lock. In a forked child, this does not release the lock of the parent."""
        os.close(self._file)

    def open(self, opening: Callable[[], Any]) -> Any:
        """Open the file with turso. Returns the result of `opening`.

        If no other process has the file open, this process takes the lock exclusively, removes the `-tshm` that a
        killed process left, and creates the file if it does not exist. So two processes never do this at the same time.
        """
        if self._is_new:
            time.sleep(NEW_LOCK_DELAY)
        opened: Any = None
        deadline = time.monotonic() + BUSY_TIMEOUT
        while time.monotonic() < deadline:
            alone = opened is None and _try_lock(self._file, fcntl.LOCK_EX)
            if alone:
                if not is_open_in_turso(self._path):  # a program without qstore does not take the lock
                    _prepare(self._path)
                opened = opening()
            if _try_lock(self._file, fcntl.LOCK_SH):
                return opening() if opened is None else opened
            time.sleep(RETRY_INTERVAL)
        if opened is not None:
            opened.close()
        raise StoreBusy(
            f"{self._path}: other processes were opening the file for {BUSY_TIMEOUT:.0f} seconds. Repeat the call"
        )


@contextmanager
def _os_errors_as_format_error(path: str, sentence: str) -> Iterator[None]:
    """Raise an OSError inside as a FormatError that begins with `sentence`."""
    try:
        yield
    except OSError as error:
        raise FormatError(
            sentence, found=str(error), supported="a file in a writable directory on a local disk", target=path
        ) from error


@contextmanager
def sqlite_open_lock(path: str, timeout: float = OPEN_LOCK_TIMEOUT) -> Iterator[None]:
    """Keep turso from opening a file. Inside, open it with SQLite and run the first statement.

    FormatError if a process has the file open with turso. StoreBusy if the lock file stays locked for another reason.
    """
    real_path = os.path.realpath(path)
    has_lock_file = os.path.exists(real_path + ".lock")
    if fcntl is None or not (has_lock_file or os.path.exists(real_path + "-tshm")):
        yield
        return
    file = -1
    if has_lock_file:
        with suppress(OSError):  # this user may lack the permission to read it
            file = os.open(real_path + ".lock", os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
    try:
        began = time.monotonic()
        while (file >= 0 and not _try_lock(file, fcntl.LOCK_EX)) or is_open_in_turso(path):
            # A process has the file open with turso, or is opening it with SQLite or turso.
            waited = time.monotonic() - began
            if waited > timeout and is_open_in_turso(path):
                raise FormatError(
                    "a process has the file open with turso, so it cannot be opened with SQLite at the same time. Close"
                    " it in turso first, or open it with turso here, too: backend='turso', or the URL sqlite+turso:///",
                    found=IN_USE,
                    supported="a file that is open only with SQLite",
                    target=path,
                )
            if waited > BUSY_TIMEOUT:
                raise StoreBusy(
                    f"{path}: {real_path}.lock was locked for {BUSY_TIMEOUT:.0f} seconds. Repeat the call. If your"
                    " application locks this file, give it another name, because qstore uses this one"
                )
            time.sleep(RETRY_INTERVAL)
        yield
    finally:
        if file >= 0:
            with suppress(OSError):
                fcntl.flock(file, fcntl.LOCK_UN)  # after a fork, the child's descriptor would keep the lock
            os.close(file)


def remove_turso_index(path: str) -> None:
    """Delete the `-tshm` that turso has left beside a file. Call it while the file is open with SQLite.

    After SQLite has written to the file, turso can refuse this index. Programs without qstore do not delete it.
    """
    index = os.path.realpath(path) + "-tshm"
    if os.path.exists(index) and not is_open_in_turso(path):
        with suppress(OSError):  # SQLite works with or without it
            os.remove(index)


def is_open_in_turso(path: str) -> bool:
    """Whether a process has the file open with turso, with or without qstore. turso itself locks the file `-tshm`."""
    if fcntl is None:
        return False
    query = getattr(fcntl, "F_OFD_GETLK", None)
    try:
        file = os.open(os.path.realpath(path) + "-tshm", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        if query is None:  # not Linux
            return not _try_lock_range(file)
        asked = struct.pack("@hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 1, 0)
        [found] = struct.unpack_from("@h", fcntl.fcntl(file, query, asked))
        return bool(found != fcntl.F_UNLCK)
    finally:
        os.close(file)


def _try_lock_range(file: int) -> bool:
    try:
        fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, 0)
    except OSError:
        return False
    return True


def _try_lock(file: int, kind: int) -> bool:
    try:
        fcntl.flock(file, kind | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def _open_lock_file(path: str) -> tuple[int, bool]:
    """Open the lock file, and create it if necessary. Returns its descriptor, and whether it was created."""
    flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
    mode = 0o666
    with suppress(FileNotFoundError):
        mode = os.stat(path).st_mode & 0o666  # the same users as for the store
    try:
        made = os.open(path + ".lock", flags | os.O_EXCL, mode)
    except FileExistsError:
        return os.open(path + ".lock", flags, mode), False
    if os.path.exists(path):
        os.fchmod(made, mode)  # the umask does not apply, as for SQLite's -wal file
    return made, True


def _prepare(path: str) -> None:
    """Prepare a file for turso. FormatError if any process has it open with SQLite.

    SQLite creates the file if it does not exist, and switches it to a write-ahead log. If the file were still empty,
    each process that opens it with turso would create its own database.
    """
    _refuse_journal(path)
    deadline = time.monotonic() + OPEN_LOCK_TIMEOUT
    while True:
        with (
            translating_errors(path),
            closing(sqlite3.connect(uri(path, "mode=rwc"), uri=True, timeout=0, isolation_level=None)) as connection,
        ):
            connection.execute("PRAGMA locking_mode = EXCLUSIVE")
            try:
                connection.execute("PRAGMA journal_mode = WAL")
                connection.execute("BEGIN EXCLUSIVE")
                if connection.execute("PRAGMA schema_version").fetchone() == (0,):
                    connection.execute("CREATE TABLE made (made)")  # this stores the encoding in the file
                    connection.execute("DROP TABLE made")
                connection.execute("COMMIT")
                break
            except sqlite3.OperationalError as error:
                if not is_busy(error):
                    raise
        if time.monotonic() > deadline:
            raise FormatError(
                "a process has the file open with SQLite, so it cannot be opened with turso at the same time. Close it"
                " in SQLite first",
                found="a file in use with SQLite",
                supported="a file that is open only with turso",
                target=path,
            )
        time.sleep(RETRY_INTERVAL)
    # A killed process leaves this file. If SQLite has written to the database since, turso does not accept it.
    with (
        _os_errors_as_format_error(path, "the old file -tshm beside the database cannot be deleted"),
        suppress(FileNotFoundError),
    ):
        os.remove(path + "-tshm")


def _refuse_journal(path: str) -> None:
    with suppress(FileNotFoundError):
        if os.stat(path + "-journal").st_size:
            raise FormatError(
                "there is a rollback journal of an interrupted transaction beside the file. turso would ignore it. Open"
                " the file once with SQLite (sqlite:///), which rolls the transaction back",
                found=f"{path}-journal",
                supported="a file without a journal",
                target=path,
            )


def uri(path: str, mode: str) -> str:
    """Return the SQLite URI of a path. Special characters are escaped."""
    host = "//" if path.startswith("/") else ""  # an empty host: otherwise, a path like //a/b would name the host a
    return f"file:{host}{quote(path)}?{mode}"
