"""Locks on single bytes of a file, which the operating system releases when their process ends. No call waits."""

import os
import sys
import threading
from contextlib import suppress

if sys.platform == "win32":
    import msvcrt

    _position_lock = threading.Lock()
    """`msvcrt.locking` takes the byte at the position of the file, which the threads share."""

    def open_beside(path: str, _store: str) -> int:
        """Open or create the file for the locks. It inherits the permissions of its directory."""
        return os.open(path, os.O_RDWR | os.O_CREAT)

    def lock(file: int, number: int) -> None:
        """Lock a byte. OSError if it is locked."""
        with _position_lock:
            os.lseek(file, number, os.SEEK_SET)
            msvcrt.locking(file, msvcrt.LK_NBLCK, 1)

    def unlock(file: int, number: int) -> None:
        """Unlock a byte. OSError if this process has not locked it."""
        with _position_lock:
            os.lseek(file, number, os.SEEK_SET)
            msvcrt.locking(file, msvcrt.LK_UNLCK, 1)

else:
    import fcntl

    def open_beside(path: str, store: str) -> int:
        """Open or create the file for the locks, with the permissions of `store`, whatever the umask is."""
        status = os.stat(store)
        mode = status.st_mode & 0o666
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, mode)
        with suppress(OSError):  # the file belongs to another user
            os.fchmod(file, mode)
            os.fchown(file, status.st_uid, status.st_gid)  # as SQLite does with its own files, if root opens the store
        return file

    def lock(file: int, number: int) -> None:
        """Lock a byte. OSError if another process has locked it."""
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, number)

    def unlock(file: int, number: int) -> None:
        """Unlock a byte, if this process has locked it."""
        fcntl.lockf(file, fcntl.LOCK_UN, 1, number)
