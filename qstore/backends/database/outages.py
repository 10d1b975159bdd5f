"""The kinds of outages, as each driver reports them. `worker/outages.py` also asks which database has failed."""

from __future__ import annotations

import re
import sqlite3

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DBAPIError

from qstore.backends.database import errors

_ASKS_NOT_TO_WAIT = re.compile(r"\b(NOWAIT|WAIT\s+\d)", re.IGNORECASE)
_NOWAIT_ON_POSTGRESQL = "could not obtain lock"
_WRITES_TO_ATTACHED_FILE = re.compile(r'\b(INTO|UPDATE|DELETE\s+FROM)\s+"?+(?!main\b)\w+"?\.', re.IGNORECASE)


def is_kind_of_outage(error: BaseException) -> bool:
    """Whether an error of SQLAlchemy or of a driver says that a database cannot serve a correct statement now."""
    return (
        errors.is_outage(error)  # a connection is lost or refused, or the pool has none
        or errors.mysql_code(error) in errors.MYSQL_TOO_MANY_CONNECTIONS
        or errors.is_conflict_error(error)
        or _is_lock_timeout(error)
        or _is_disk_full(error)
        or _is_out_of_memory(error)
        or _is_cancelled_in_store(error)
        or is_refused_as_read_only(error)
    )


def _is_lock_timeout(error: BaseException) -> bool:
    if errors.sqlstate(error) == "55P03" or errors.mysql_code(error) == errors.MYSQL_LOCK_TIMEOUT:
        return not _has_refused_to_wait(error)
    return errors.is_busy(_of_driver(error))


def _has_refused_to_wait(error: BaseException) -> bool:
    """Whether the application has asked for an error in place of a lock. It has the code of a lock timeout."""
    statement = getattr(error, "statement", None) or ""  # it is missing or another one for a cursor or a function
    return bool(_ASKS_NOT_TO_WAIT.search(statement)) or _NOWAIT_ON_POSTGRESQL in str(_of_driver(error))


def _is_disk_full(error: BaseException) -> bool:
    return (
        _sqlite_code(error) in errors.DISK_FULL_CODES
        or errors.sqlstate(error) == "53100"
        or errors.mysql_code(error) in errors.MYSQL_DISK_FULL
    )


def _is_out_of_memory(error: BaseException) -> bool:
    return errors.sqlstate(error) == "53200" or errors.mysql_code(error) in errors.MYSQL_OUT_OF_MEMORY


def _is_cancelled_in_store(error: BaseException) -> bool:
    """Whether the server has cancelled a statement of qstore. The application's statement can just be too slow."""
    return errors.is_cancelled_statement(error) and errors.engine_of_store_error(error) is not None


def is_refused_as_read_only(error: BaseException) -> bool:
    """Whether a database has refused a write, because it or the connection is read-only."""
    if errors.mysql_code(error) in errors.MYSQL_READ_ONLY:
        return "secure-file-priv" not in str(_of_driver(error))  # this option refuses LOAD DATA with the same number
    return _sqlite_code(error) == sqlite3.SQLITE_READONLY or errors.sqlstate(error) == "25006"


def is_of_attached_file(error: BaseException) -> bool:
    """Whether SQLite has refused a write to a table whose name has the schema of an attached file."""
    statement = getattr(error, "statement", None) or ""
    return _sqlite_code(error) is not None and bool(_WRITES_TO_ATTACHED_FILE.search(statement))


def is_meant_for_reading(source: Connection | Engine) -> bool:
    """Whether the application has made a connection, an engine or a store read-only."""
    return bool(source.get_execution_options().get("postgresql_readonly")) or errors.is_read_only(source.engine)


def _sqlite_code(error: BaseException) -> int | None:
    return getattr(_of_driver(error), "sqlite_errorcode", None)


def _of_driver(error: BaseException) -> BaseException:
    return (error.orig if isinstance(error, DBAPIError) else None) or error
