"""Remembers the SQLite files that a forked child must not use.

A child inherits SQLite's record of the locks that the process holds, but not the locks. So if a connection was open
during the fork, all connections of the child to that file would write without locks, and commits would be lost.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress

FileIdentity = tuple[int, int]
"""The inode and the device of a file."""

used_by_parent: set[FileIdentity] = set()
"""Files on which the parent of this process had a connection in use when it forked."""

_short_connections: list[str] = []


@contextmanager
def short_connection(path: str) -> Iterator[None]:
    """Register a connection without an engine during a block, so that a child forked meanwhile avoids the file."""
    _short_connections.append(path)
    try:
        yield
    finally:
        _short_connections.remove(path)


def leave_file_to_parent(path: str) -> None:
    """Mark the file at this path as unusable in this forked child."""
    with suppress(OSError):
        used_by_parent.add(os.stat(path)[1:3])


def _leave_files_to_parent() -> None:
    for path in _short_connections:
        leave_file_to_parent(path)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_leave_files_to_parent)
