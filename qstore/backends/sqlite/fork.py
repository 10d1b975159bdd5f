"""Remembers the SQLite files that a forked child must not use.

A child inherits SQLite's record of the locks that the process holds, but not the locks. So if a connection was open
during the fork, all connections of the child to that file would write without locks, and commits would be lost.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress

FileIdentity = tuple[int, int]
"""Inode and device."""

used_by_parent: set[FileIdentity] = set()
"""Files on which the parent of this process had a connection in use when it forked."""

_short_connections: list[str] = []


@contextmanager
def short_connection(path: str) -> Iterator[None]:
    """Enclose a connection that belongs to no engine, so that a forked child knows about it."""
    _short_connections.append(path)
    try:
        yield
    finally:
        _short_connections.remove(path)


def leave_file_to_parent(path: str) -> None:
    """Do not use the file at this path in this child."""
    with suppress(OSError):
        used_by_parent.add(os.stat(path)[1:3])


def _leave_files_to_parent() -> None:
    for path in _short_connections:
        leave_file_to_parent(path)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_leave_files_to_parent)
