"""The PostgreSQL database that the tests of tasks share, because it takes long to create the tables."""

from collections.abc import Callable
from typing import Any

import psycopg
from sqlalchemy import URL

from tests.support import postgres
from tests.support.servers import require_marker

TABLES = "SELECT tablename FROM pg_tables WHERE schemaname = 'public'"

FIRST_OWN_OID = 16384
"""Objects with a lower id belong to PostgreSQL itself."""

DEFINITIONS = f"""
SELECT concat_ws(' ', oid, relname, relnatts, relrowsecurity) FROM pg_class WHERE oid >= {FIRST_OWN_OID}
UNION ALL SELECT concat_ws(' ', oid, tgenabled) FROM pg_trigger
UNION ALL SELECT oid::text FROM pg_proc WHERE oid >= {FIRST_OWN_OID}
UNION ALL SELECT oid::text FROM pg_constraint WHERE oid >= {FIRST_OWN_OID}
UNION ALL SELECT nspname FROM pg_namespace
UNION ALL SELECT unnest(setconfig) FROM pg_db_role_setting JOIN pg_database ON oid = setdatabase
  WHERE datname = current_database()
"""
"""One text for each table, index, trigger, function, constraint, schema and setting of the database."""


class SharedDatabase:
    """Gives each test the database as `create_tables` has left it, with a manual clock."""

    def __init__(self, create_tables: Callable[[URL], None]) -> None:
        self._create_tables = create_tables
        self._create()

    def clean(self) -> URL:
        """Delete the rows of earlier tests. If one has changed more than these rows, replace the database."""
        require_marker("postgresql")
        with postgres.connect(self._url) as connection:
            if self._has_first_state(connection):
                deletions = "".join(f"DELETE FROM {table};" for table in self._empty)
                restart = "SELECT setval(oid, 1, false) FROM pg_class WHERE relkind = 'S'"
                # The role `replica` turns off triggers and foreign keys, so that the order does not matter.
                connection.execute(f"SET session_replication_role = replica; {deletions} {restart}".encode())
                return self._url
        self.drop()
        self._create()
        return self._url

    def drop(self) -> None:
        postgres.drop(self._url)

    def _create(self) -> None:
        self._url = postgres.empty_database()
        postgres.use_manual_clock(self._url)
        self._create_tables(self._url)
        with postgres.connect(self._url) as connection:
            rows = {table: _select(connection, f"TABLE {table}") for (table,) in _select(connection, TABLES)}
            self._definitions = _select(connection, DEFINITIONS)
        self._empty = [table for table, found in rows.items() if not found]
        self._markers = {table: found for table, found in rows.items() if found}  # formats and revisions

    def _has_first_state(self, connection: psycopg.Connection) -> bool:
        return _select(connection, DEFINITIONS) == self._definitions and all(
            _select(connection, f"TABLE {table}") == rows for table, rows in self._markers.items()
        )


def _select(connection: psycopg.Connection, statement: str) -> set[tuple[Any, ...]]:
    return set(connection.execute(statement.encode()))
