"""The private names of asyncmy. Its older versions keep the socket where aiomysql does."""

from __future__ import annotations

from typing import Any


def socket_fd(connection: Any) -> int | None:
    """Return the file descriptor of a connection, or -1 if it is closed.

    The driver has no public way to its socket. Without `_transport`, this returns None.
    """
    try:
        transport = connection._transport
    except AttributeError:
        return None
    socket = None if transport is None else transport.get_extra_info("socket")
    return -1 if socket is None else int(socket.fileno())
