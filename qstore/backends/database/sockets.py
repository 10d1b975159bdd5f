"""Looks at the socket of a connection to a server."""

from __future__ import annotations

import select
from typing import Any

from qstore.compat import aiomysql, asyncmy, mariadb, pymysql


def has_input(number: int) -> bool:
    """Whether a socket has something to read. An idle connection has nothing, unless the server has closed it."""
    if not hasattr(select, "poll"):  # Windows
        return bool(select.select([number], [], [], 0)[0])
    polling = select.poll()
    polling.register(number, select.POLLIN)
    return bool(polling.poll(0))


def is_of_mysql(connection: Any) -> bool:
    """Whether a driver's connection is one to MySQL or MariaDB."""
    return mariadb.is_connection(connection) or hasattr(connection, "thread_id")


def mysql_socket(connection: Any) -> int | None:
    """Return the file descriptor of a driver's connection. -1 if it is closed, and None if the driver does not tell."""
    if mariadb.is_connection(connection):
        return mariadb.socket_fd(connection)
    if hasattr(connection, "fileno"):  # mysqlclient
        return connection.fileno() if connection.open else -1
    for driver in (asyncmy, aiomysql, pymysql):
        number: int | None = driver.socket_fd(connection)
        if number is not None:
            return number
    return None
