"""Finds the `Dialect` of a database."""

import sqlalchemy

from qstore.backends.database.dialect import Dialect
from qstore.backends.mysql.dialect import MySQLDialect
from qstore.backends.postgresql.dialect import PostgreSQLDialect
from qstore.backends.sqlite.dialect import SQLiteDialect
from qstore.formats.naming import MYSQL

DIALECTS: dict[str, Dialect] = {
    "sqlite": SQLiteDialect(),
    "postgresql": PostgreSQLDialect(),
    **dict.fromkeys(MYSQL, MySQLDialect()),
}
"""By the name of SQLAlchemy's dialect."""


def sql_of(dialect: sqlalchemy.Dialect) -> Dialect:
    """Return the SQL for an engine's dialect. `str(query)` has no engine, and gets SQLite's SQL."""
    return DIALECTS.get(dialect.name, DIALECTS["sqlite"])
