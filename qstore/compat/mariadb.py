"""The private names of the package `mariadb`, which SQLAlchemy calls `mariadbconnector`."""

from __future__ import annotations

from typing import Any


def is_connection(connection: object) -> bool:
    """Whether a connection is of this driver. Its `open` would send a ping, and its properties raise once closed."""
    return hasattr(connection, "tpc_begin") and hasattr(connection, "dump_debug_info")


def socket_fd(connection: Any) -> int | None:
    """Return the file descriptor of a connection, or -1 if it is closed.

    The public `socket` would close the descriptor a second time. Without `_closed` or `_get_socket`, this returns None.
    """
    try:
        return -1 if connection._closed else int(connection._get_socket())
    except AttributeError:
        return None
