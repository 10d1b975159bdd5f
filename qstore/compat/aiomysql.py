"""The private names of aiomysql."""

from __future__ import annotations

from typing import Any


def socket_fd(connection: Any) -> int | None:
    """Return the file descriptor of a connection, or -1 if it is closed.

    The driver has no public way to its socket. Without `_writer`, this returns None.
    """
    try:
        writer = connection._writer
    except AttributeError:
        return None
    socket = None if writer is None else writer.get_extra_info("socket")
    return -1 if socket is None else int(socket.fileno())
