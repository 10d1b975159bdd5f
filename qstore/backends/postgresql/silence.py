"""Ends statements to which the server does not answer, as after a failover or when a firewall drops a connection."""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import Any

from qstore.backends.database.fork import socket_fd


def shut_down(driver_connection: Any) -> None:
    """Shut down the socket of a connection, from any thread. A statement that waits for an answer fails at once.

    The file descriptor stays open until the driver closes it.
    """
    with suppress(Exception):  # the connection has just been closed: each driver has its own error for that
        borrowed = socket.socket(fileno=socket_fd(driver_connection))
        try:
            borrowed.shutdown(socket.SHUT_RDWR)
        finally:
            borrowed.detach()
