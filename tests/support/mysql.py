"""MySQL and MariaDB for the tests. QSTORE_TEST_MYSQL_URL names the server, and `--db mysql` selects its cases."""

import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from itertools import count

import pymysql
import pytest
from sqlalchemy import URL, NullPool, create_engine, make_url

from qstore import migrate
from tests.support.servers import require_marker

GIVEN_URL = os.environ.get("QSTORE_TEST_MYSQL_URL")

_numbers = count(1)
_there: set[str] = set()
"""Databases that the tests created and have not dropped yet."""
_emptied: defaultdict[str, list[URL]] = defaultdict(list)
"""Databases that the next tests can use, by the format of their localkv."""


def server() -> URL:
    """Return the URL of the server, without a database."""
    assert GIVEN_URL
    return with_driver(make_url(GIVEN_URL), "pymysql")


COMPILED = {"mariadbconnector": "mariadb", "mysqldb": "MySQLdb"}
"""The modules of the drivers that have no wheels."""


def with_driver(url: URL, driver: str) -> URL:
    """Return a URL with another driver. PyMySQL gets no TLS, which takes it 80 ms for each connection."""
    if driver in COMPILED:
        pytest.importorskip(COMPILED[driver], reason="no extra contains it, because it needs a compiler")
    query = {"ssl_disabled": "true"} if driver == "pymysql" else {}
    return url.set(drivername=f"{url.get_backend_name()}+{driver}", query=query)


def connect(url: URL) -> pymysql.Connection:
    """Open a plain connection in autocommit mode. It takes names in double quotes, as the other databases do."""
    arguments = url.translate_connect_args(username="user")
    return pymysql.connect(**arguments, autocommit=True, ssl_disabled=True, sql_mode="ANSI_QUOTES,STRICT_ALL_TABLES")


def rows(url: URL, statement: str, *values: object) -> list[tuple]:
    """Run one statement on a connection of its own."""
    with connect(url) as connection, connection.cursor() as cursor:
        cursor.execute(statement, values or None)
        return list(cursor.fetchall())


def empty_database() -> URL:
    """Create an empty database. Its collation ignores the case, as that of most applications does."""
    require_marker("mysql")
    name = f"test_{os.getpid()}_{next(_numbers)}"
    rows(server(), f"CREATE DATABASE {name} COLLATE utf8mb4_general_ci")
    _there.add(name)
    return server().set(database=name)


def database(kv_format: str = "localkv.v1") -> URL:
    """Return a database with the three empty stores under `qstore_`. It can be one that another test used before."""
    require_marker("mysql")
    if _emptied[kv_format]:
        return _emptied[kv_format].pop()
    url = empty_database()
    migrate.upgrade(create_engine(url, poolclass=NullPool), formats=[kv_format])
    return url


@contextmanager
def temporary(url: URL) -> Iterator[URL]:
    """Drop a database at the end of a block."""
    try:
        yield url
    finally:
        drop(url)


def reuse(url: URL, kv_format: str = "localkv.v1") -> None:
    """Empty the stores of a database for the next test."""
    end_sessions(url)
    empty_tables(url)
    _emptied[kv_format].append(url)


def tables(url: URL) -> set[str]:
    return {table for (table,) in rows(url, "SHOW TABLES")}


def empty_tables(url: URL) -> None:
    """Delete all rows except the markers of the stores."""
    with connect(url) as connection, connection.cursor() as cursor:
        cursor.execute("SHOW TABLES")
        for (table,) in cursor.fetchall():
            if table.endswith(("_messages", "_attempts")):  # their ids begin again
                cursor.execute(f"TRUNCATE {table}")
            elif not table.endswith(("_meta", "_alembic_version")):
                cursor.execute(f"DELETE FROM {table}")


def drop(url: URL) -> None:
    """Drop a database that the tests created, even if clients are connected to it."""
    end_sessions(url)
    rows(server(), f"DROP DATABASE {url.database}")
    _there.remove(str(url.database))


def stop() -> None:
    """Drop the databases that the tests created."""
    for name in list(_there):
        drop(server().set(database=name))
    _emptied.clear()


def statements_on(url: URL) -> dict[int, bytes]:
    """Return the start of the statement of each session on a database. It can end within a character."""
    with connect(server()) as connection, connection.cursor() as cursor:
        cursor.execute("SET character_set_results = binary")
        cursor.execute("SHOW PROCESSLIST")
        return {row[0]: row[7] or b"" for row in cursor if row[3] == str(url.database).encode()}


def end_sessions(url: URL) -> None:
    """Kill the sessions on a database."""
    for session in statements_on(url):
        with suppress(pymysql.Error):  # it has ended
            rows(server(), f"KILL {session}")


def is_running(url: URL, pattern: str) -> bool:
    """Whether a session on the database runs a statement that matches a regular expression."""
    query = "SELECT 1 FROM information_schema.processlist WHERE db = %s AND info REGEXP %s"
    return bool(rows(server(), query, url.database, pattern))


def at_time(statement: str, now: float) -> str:
    """Return a statement in which a time replaces the server's clock."""
    if "utc_timestamp(6)" not in statement:
        return statement
    return statement.replace("utc_timestamp(6)", f"TIMESTAMP'{datetime.fromtimestamp(now, UTC):%Y-%m-%d %H:%M:%S.%f}'")
