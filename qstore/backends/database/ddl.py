"""Runs the statements that create a store, so that they can run again after an interruption."""

from collections.abc import Iterable

from sqlalchemy import Connection, Dialect
from sqlalchemy.exc import DBAPIError

from qstore.backends.database.error_kinds import MYSQL_DUPLICATE_COLUMN, MYSQL_DUPLICATE_INDEX, mysql_code
from qstore.formats.naming import MYSQL

_EXISTS_ALREADY = (MYSQL_DUPLICATE_COLUMN, MYSQL_DUPLICATE_INDEX)
"""MySQL's errors for a column and for an index. It has no IF NOT EXISTS for them."""


def commits_ddl(dialect: Dialect) -> bool:
    """Whether each CREATE, ALTER and DROP commits the transaction. A migration can then end after any statement."""
    return dialect.name in MYSQL


def is_mock(connection: object) -> bool:
    """Whether `create_all` or `drop_all` runs on `create_mock_engine`, which takes DDL and answers no query."""
    return not isinstance(connection, Connection)


def create_unless_existing(connection: Connection, statements: Iterable[str]) -> None:
    """Run statements that create tables, columns and indexes. Those that exist stay as they are."""
    for statement in statements:
        try:
            connection.exec_driver_sql(statement)
        except DBAPIError as error:
            if mysql_code(error) not in _EXISTS_ALREADY:
                raise
