"""SQLAlchemy dialect for turso, `sqlite+qstore_turso`. It raises the errors of `sqlite3`."""

from typing import Any

from sqlalchemy import URL, QueuePool
from sqlalchemy.dialects.sqlite.pysqlite import SQLiteDialect_pysqlite

from qstore.backends.turso.dbapi import Connection
from qstore.formats.naming import TURSO_INTERNAL


class Turso:
    """The differences between turso and `sqlite3`, for the sync and the async dialect."""

    supports_native_datetime = False

    def on_connect(self) -> Any:
        """Return None. SQLAlchemy would register Python functions here, which turso does not support."""

    def get_table_names(self, *args: Any, **named: Any) -> list[str]:
        """Return the tables without turso's internal ones. Otherwise Alembic's autogenerate would drop those."""
        names: list[str] = super().get_table_names(*args, **named)  # type: ignore[misc]  # of the other base
        return [name for name in names if not name.startswith(TURSO_INTERNAL)]

    def set_isolation_level(self, dbapi_connection: Any, level: str) -> None:
        """Switch between AUTOCOMMIT and transactions that SQLAlchemy begins."""
        dbapi_connection.isolation_level = None if level == "AUTOCOMMIT" else ""

    def get_isolation_level(self, dbapi_connection: Any) -> str:
        """Return AUTOCOMMIT or SERIALIZABLE. turso has no other levels."""
        return "AUTOCOMMIT" if dbapi_connection.isolation_level is None else "SERIALIZABLE"

    def do_begin(self, dbapi_connection: Any) -> None:
        """Begin a transaction, because the driver does not do this by itself."""
        driver = getattr(dbapi_connection, "driver_connection", dbapi_connection)
        if driver.isolation_level is not None and not driver.in_transaction:
            cursor = dbapi_connection.cursor()
            cursor.execute("BEGIN")
            cursor.close()


class TursoDialect(Turso, SQLiteDialect_pysqlite):  # type: ignore[misc]  # SQLAlchemy uses literal types
    """The sync dialect. It uses the driver in `qstore.backends.turso.dbapi`."""

    driver = "qstore_turso"
    supports_statement_cache = True

    @classmethod
    def get_pool_class(cls, _url: URL) -> Any:
        """Use a connection pool, also for files. Pooled connections cost nothing: they share one turso connection."""
        return QueuePool

    def create_connect_args(self, url: URL) -> Any:
        """Return the path of the file as the only argument."""
        return [url.database], {}

    def connect(self, *arguments: Any, **_: Any) -> Any:
        """Open a connection."""
        return Connection(*arguments)
