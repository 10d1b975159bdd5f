"""The private names of PyMySQL."""

from __future__ import annotations

from functools import cache
from typing import Any


def socket_fd(connection: Any) -> int | None:
    """Return the file descriptor of a connection, or -1 if it is closed.

    The driver has no public way to its socket. Without `_sock`, this returns None.
    """
    socket = getattr(connection, "_sock", None)
    if socket is not None:
        return int(socket.fileno())
    is_open = getattr(connection, "open", True)  # an open connection of asyncmy also has a `_sock` that is None
    return None if is_open else -1


@cache
def can_end_read_timeout() -> bool:
    """Whether `end_read_timeout` works. If not, set no `read_timeout`: it would also end the application's queries."""
    from pymysql.connections import Connection  # noqa: PLC0415  needs the extra

    unconnected = Connection(read_timeout=1, defer_connect=True, ssl_disabled=True)
    return getattr(unconnected, "_read_timeout", None) == 1


def end_read_timeout(connection: Any) -> None:
    """Remove the `read_timeout` of an open connection. PyMySQL has no option that limits only the greeting."""
    connection._read_timeout = None
