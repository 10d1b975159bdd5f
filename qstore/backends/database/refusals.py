"""Recognizes a database that refuses a write or a new connection, while other calls can still work."""

from __future__ import annotations

import traceback

from sqlalchemy.exc import DBAPIError

from qstore.backends.database.errors import is_of_driver, mysql_code
from qstore.backends.database.outages import is_refused_as_read_only
from qstore.errors import BackendUnsupported, QstoreError, StoreBusy, StoreFull


def is_write_refused(error: QstoreError) -> bool:
    """Whether a store was not written because its database is busy, full or read-only."""
    if not isinstance(error, BackendUnsupported):
        return isinstance(error, (StoreBusy, StoreFull))
    return error.__cause__ is not None and is_refused_as_read_only(error.__cause__)


def has_failed_to_connect(error: BaseException) -> bool:
    """Whether an operation has failed because its pool could not open a connection. It has then sent no statement.

    The error itself does not tell: psycopg reports no SQLSTATE for a refused login, and asyncpg can raise an OSError.
    """
    cause = (error.__cause__ or error) if isinstance(error, QstoreError) else error
    is_of_database = isinstance(cause, (OSError, DBAPIError)) or is_of_driver(cause) or mysql_code(cause) is not None
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(cause.__traceback__))
    return is_of_database and any(module.startswith("sqlalchemy.pool.") for module in modules)
