"""Recognizes a database that refuses a write or a new connection, while other calls can still work."""

from __future__ import annotations

import sqlite3
import traceback

from sqlalchemy.exc import DBAPIError

from qstore.backends.database.errors import is_of_driver, is_read_only_error, mysql_code, primary_code
from qstore.errors import BackendUnsupported, QstoreError, StoreBusy, StoreFull


def is_write_refused(error: QstoreError) -> bool:
    """Whether a store was not written because its database is busy, full or read-only."""
    if not isinstance(error, BackendUnsupported):
        return isinstance(error, (StoreBusy, StoreFull))
    cause = error.__cause__.orig if isinstance(error.__cause__, DBAPIError) else error.__cause__
    if isinstance(cause, sqlite3.Error):
        return primary_code(cause) == sqlite3.SQLITE_READONLY
    return is_read_only_error(error)


def has_failed_to_connect(error: BaseException) -> bool:
    """Whether an operation has failed because its pool could not open a connection. It has then sent no statement.

    The error itself does not tell: psycopg reports no SQLSTATE for a refused login, and asyncpg can raise an OSError.
    """
    cause = (error.__cause__ or error) if isinstance(error, QstoreError) else error
    is_of_database = isinstance(cause, (OSError, DBAPIError)) or is_of_driver(cause) or mysql_code(cause) is not None
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(cause.__traceback__))
    return is_of_database and any(module.startswith("sqlalchemy.pool.") for module in modules)
