"""The private names of asyncpg."""

from __future__ import annotations

from typing import Any


def socket_fd(connection: Any) -> int | None:
    """Return the file descriptor of a connection, or -1 if it is closed.

    The driver has no public way to its socket. Without `_transport`, this returns None.
    """
    if connection.is_closed():
        return -1
    if not hasattr(connection, "_transport"):
        return None
    try:
        return int(connection._transport.get_extra_info("socket").fileno())
    except AttributeError:  # TLS drops the socket one turn of the event loop before the connection is closed
        return -1
