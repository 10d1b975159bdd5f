"""The codes of the drivers, and what kind of error each stands for. `worker/outages.py` decides what follows."""

import re
import sqlite3
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakKeyDictionary

from sqlalchemy import Engine
from sqlalchemy.exc import DBAPIError, SQLAlchemyError, StatementError

from qstore.errors import BackendUnsupported, QstoreError, StoreBusy, StoreFull

# The result codes of SQLite, which have names in `sqlite3`

DISK_FULL_CODES = (
    sqlite3.SQLITE_FULL,
    sqlite3.SQLITE_IOERR_WRITE,
    sqlite3.SQLITE_IOERR_SHMSIZE,
    sqlite3.SQLITE_IOERR_TRUNCATE,
)
"""The result codes if a disk is full, or a limit of the file size is reached."""

# The SQLSTATEs of PostgreSQL, with the names of its manual

UNIQUE_VIOLATION = "23505"
READ_ONLY_SQL_TRANSACTION = "25006"
IDLE_IN_TRANSACTION_SESSION_TIMEOUT = "25P03"
SERIALIZATION_FAILURE = "40001"
DEADLOCK_DETECTED = "40P01"
INSUFFICIENT_PRIVILEGE = "42501"
DUPLICATE_COLUMN = "42701"
UNDEFINED_COLUMN = "42703"
DUPLICATE_OBJECT = "42710"
UNDEFINED_TABLE = "42P01"
DUPLICATE_TABLE = "42P07"
DISK_FULL = "53100"
OUT_OF_MEMORY = "53200"
TOO_MANY_CONNECTIONS = "53300"
LOCK_NOT_AVAILABLE = "55P03"
QUERY_CANCELED = "57014"
ADMIN_SHUTDOWN = "57P01"

CONFLICTS = (SERIALIZATION_FAILURE, DEADLOCK_DETECTED)

ALREADY_EXISTS = (DUPLICATE_TABLE, DUPLICATE_COLUMN, DUPLICATE_OBJECT, UNIQUE_VIOLATION)

SESSION_ENDED = (ADMIN_SHUTDOWN, IDLE_IN_TRANSACTION_SESSION_TIMEOUT)
"""The SQLSTATEs if the server ends a session, on request or after an idle timeout. It has rolled back its work."""

DISCONNECT_PREFIXES = ("08", "57P")
"""How a SQLSTATE begins if a connection has failed, or if the server starts or shuts down."""

STATEMENT_PREFIXES = ("22", "42")
"""How a SQLSTATE begins if a statement has invalid data, syntax or names."""

# The error numbers of MySQL and MariaDB

MYSQL_ROW_CHANGED = 1020
MYSQL_DATABASE_DENIED = 1044
MYSQL_AMBIGUOUS_COLUMN = 1052
MYSQL_UNKNOWN_COLUMN = 1054
MYSQL_DUPLICATE_COLUMN = 1060
MYSQL_DUPLICATE_INDEX = 1061
MYSQL_WRONG_NUMBER_OF_COLUMNS = 1136
MYSQL_TABLE_DENIED = 1142
MYSQL_NO_TABLE = 1146
MYSQL_LOCK_TIMEOUT = 1205
MYSQL_DEADLOCK = 1213
MYSQL_LACKS_PRIVILEGE = 1227
MYSQL_NO_SAVEPOINT = 1305
MYSQL_INVALID_VIEW = 1356
MYSQL_TRANSACTION_IN_PROGRESS = 1568
MYSQL_CANNOT_CONNECT = 2003
MYSQL_STATEMENT_TIMEOUT = 3024
MYSQL_CANNOT_CONVERT = 3854

MYSQL_CONFLICTS = (MYSQL_DEADLOCK, MYSQL_ROW_CHANGED)
"""The error numbers of a deadlock, and of a row that has changed since the snapshot. Both end the transaction."""

MYSQL_ACCESS_DENIED = (MYSQL_DATABASE_DENIED, MYSQL_TABLE_DENIED)

MYSQL_READ_ONLY = (1290, 1792, 1836, 3989)
"""The error numbers for a read-only server, transaction, storage engine and schema."""

MYSQL_TOO_MANY_CONNECTIONS = (1040, 1203, 1226)

MYSQL_DISK_FULL = (1021, 1114)

MYSQL_OUT_OF_MEMORY = (1037, 1041)

MYSQL_CANCELLED = (1317, 1969, MYSQL_STATEMENT_TIMEOUT)
"""The error numbers after `KILL QUERY`, and after the statement timeouts of MariaDB and of MySQL."""

MYSQL_DISCONNECTS = (1047, 1053, 1927, 2002, MYSQL_CANNOT_CONNECT, 2006, 2013, 4031)
"""The error numbers if a Galera node is not ready, or a server shuts down, is unreachable or ends the connection."""

# All databases

ERRORS = (sqlite3.Error, SQLAlchemyError)
"""The errors that a statement, a transaction or the connection pool can raise."""

_STORE_ERRORS = WeakKeyDictionary[BaseException, Engine]()

_ASKS_NOT_TO_WAIT = re.compile(r"\b(NOWAIT|WAIT\s+\d)", re.IGNORECASE)

_NOWAIT_ON_POSTGRESQL = "could not obtain lock"

_WRITES_TO_ATTACHED_FILE = re.compile(r'\b(INTO|UPDATE|DELETE\s+FROM)\s+"?+(?!main\b)\w+"?\.', re.IGNORECASE)


def is_kind_of_outage(error: BaseException) -> bool:
    """Whether an error of SQLAlchemy or of a driver says that a database cannot serve a correct statement now."""
    return (
        is_unreachable(error)  # a connection is lost or refused, or the pool has none
        or mysql_code(error) in MYSQL_TOO_MANY_CONNECTIONS
        or is_server_conflict(error)
        or _is_lock_timeout_without_nowait(error)
        or _is_disk_full(error)
        or _is_out_of_memory(error)
        or _is_cancelled_in_store(error)
        or is_refused_as_read_only(error)
    )


def is_disconnect(error: BaseException) -> bool:
    """Whether a database has ended a connection or refused a new one, as PostgreSQL does during a restart."""
    if getattr(error, "connection_invalidated", False) or (sqlstate(error) or "").startswith(DISCONNECT_PREFIXES):
        return True
    if mysql_code(error) is not None:
        return mysql_code(error) in MYSQL_DISCONNECTS
    if is_of_driver(error) and type(error).__name__ == "OperationalError" and sqlstate(error) is None:
        return True
    frames = traceback.walk_tb(error.__traceback__)  # a refused connection is an OSError with asyncpg
    return any(str(frame.f_globals.get("__name__")).startswith("sqlalchemy.pool.") for frame, _ in frames)


def has_lost_connection(error: BaseException) -> bool:
    """Whether a connection was open, and has broken. qstore's own error counts too, but no failure to connect."""
    is_broken = any(
        getattr(raised, "connection_invalidated", False) or mysql_code(raised) in MYSQL_DISCONNECTS
        for raised in (error, error.__cause__ or error)
    )
    return is_broken and not has_failed_to_connect(error)


def is_unreachable(error: BaseException) -> bool:
    """As `is_disconnect`, but not if a listener of the pool has failed, for example because it has found no tenant."""
    if mysql_code(error) is not None:
        return is_disconnect(error)
    is_of_database = isinstance(error, (OSError, *ERRORS)) or is_of_driver(error)
    is_of_statement = (sqlstate(error) or "").startswith(STATEMENT_PREFIXES)
    return is_of_database and not is_of_statement and is_disconnect(error)


def has_failed_to_connect(error: BaseException) -> bool:
    """Whether an operation has failed because its pool could not open a connection. It has then sent no statement.

    The error itself does not tell: psycopg reports no SQLSTATE for a refused login, and asyncpg can raise an OSError.
    """
    cause = (error.__cause__ or error) if isinstance(error, QstoreError) else error
    is_of_database = isinstance(cause, (OSError, DBAPIError)) or is_of_driver(cause) or mysql_code(cause) is not None
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(cause.__traceback__))
    return is_of_database and any(module.startswith("sqlalchemy.pool.") for module in modules)


def is_server_conflict(error: BaseException) -> bool:
    """Whether a server reported a deadlock or a serialization failure. The transaction can then be repeated."""
    return sqlstate(error) in CONFLICTS or mysql_code(error) in MYSQL_CONFLICTS


def is_busy(error: BaseException) -> bool:
    """Whether the error is SQLITE_BUSY: another connection has a lock."""
    return isinstance(error, sqlite3.Error) and primary_code(error) == sqlite3.SQLITE_BUSY


def is_lock_timeout_or_nowait(error: Exception) -> bool:
    """Whether the wait for one lock has timed out, so that writes to other rows can still succeed.

    Only for servers. `NOWAIT` counts, and so does an error that was raised from such an error.
    """
    cause = error.__cause__ or error
    return sqlstate(cause) == LOCK_NOT_AVAILABLE or mysql_code(cause) == MYSQL_LOCK_TIMEOUT


def _is_lock_timeout_without_nowait(error: BaseException) -> bool:
    """Whether a statement has waited for a lock in vain, also on SQLite. The cause of the error does not count."""
    if sqlstate(error) == LOCK_NOT_AVAILABLE or mysql_code(error) == MYSQL_LOCK_TIMEOUT:
        return not _has_refused_to_wait(error)
    return is_busy(_of_driver(error))


def _has_refused_to_wait(error: BaseException) -> bool:
    """Whether the application has asked for an error in place of a lock. It has the code of a lock timeout."""
    statement = getattr(error, "statement", None) or ""  # it is missing or another one for a cursor or a function
    return bool(_ASKS_NOT_TO_WAIT.search(statement)) or _NOWAIT_ON_POSTGRESQL in str(_of_driver(error))


def _is_disk_full(error: BaseException) -> bool:
    return (
        _sqlite_code(error) in DISK_FULL_CODES or sqlstate(error) == DISK_FULL or mysql_code(error) in MYSQL_DISK_FULL
    )


def _is_out_of_memory(error: BaseException) -> bool:
    return sqlstate(error) == OUT_OF_MEMORY or mysql_code(error) in MYSQL_OUT_OF_MEMORY


def is_cancelled_statement(error: BaseException) -> bool:
    """Whether a server has cancelled a statement, on request or after a statement timeout."""
    return sqlstate(error) == QUERY_CANCELED or mysql_code(error) in MYSQL_CANCELLED


def _is_cancelled_in_store(error: BaseException) -> bool:
    """Whether the server has cancelled a statement of qstore. The application's statement can just be too slow."""
    return is_cancelled_statement(error) and engine_of_store_error(error) is not None


def is_caused_by_read_only_server(error: BaseException) -> bool:
    """Whether a server has refused a write because the session is read-only. qstore's own error counts too.

    After a failover, a connection to a replica stays read-only, although a new connection would reach the primary.
    """
    errors = error, error.__cause__ or error
    return any(
        sqlstate(raised) == READ_ONLY_SQL_TRANSACTION or mysql_code(raised) in MYSQL_READ_ONLY for raised in errors
    )


def is_refused_as_read_only(error: BaseException) -> bool:
    """Whether a database has refused a write, because it or the connection is read-only.

    Unlike `is_caused_by_read_only_server`, this knows SQLite, and does not look at the cause of the error.
    """
    if mysql_code(error) in MYSQL_READ_ONLY:
        return "secure-file-priv" not in str(_of_driver(error))  # this option refuses LOAD DATA with the same number
    return _sqlite_code(error) == sqlite3.SQLITE_READONLY or sqlstate(error) == READ_ONLY_SQL_TRANSACTION


def is_write_refused(error: QstoreError) -> bool:
    """Whether a store was not written because its database is busy, full or read-only."""
    if not isinstance(error, BackendUnsupported):
        return isinstance(error, (StoreBusy, StoreFull))
    return error.__cause__ is not None and is_refused_as_read_only(error.__cause__)


def is_missing_table(error: BaseException) -> bool:
    """Whether a statement has failed because one of its tables does not exist."""
    is_missing_on_server = sqlstate(error) == UNDEFINED_TABLE or mysql_code(error) == MYSQL_NO_TABLE
    return is_missing_on_server or "no such table" in str(_of_driver(error))


def is_of_attached_file(error: BaseException) -> bool:
    """Whether SQLite has refused a write to a table whose name has the schema of an attached file."""
    statement = getattr(error, "statement", None) or ""
    return _sqlite_code(error) is not None and bool(_WRITES_TO_ATTACHED_FILE.search(statement))


def is_refused_by_asyncpg(error: BaseException | None) -> bool:
    """Whether asyncpg has refused a statement, because it has read that the server ends the session.

    Nothing was sent, and the error has no SQLSTATE. asyncpg notices a little later that the connection is closed.
    """
    return type(error).__name__ == "InternalClientError" and type(error).__module__.startswith("asyncpg")


def is_commit_outcome_unknown(error: BaseException | None) -> bool:
    """Whether a commit that failed with this error may have taken effect, because data may have reached the disk."""
    if isinstance(error, DBAPIError):
        return error.connection_invalidated or is_commit_outcome_unknown(error.orig)
    return (
        isinstance(error, sqlite3.Error)
        and primary_code(error) == sqlite3.SQLITE_IOERR
        and getattr(error, "sqlite_errorcode", None) not in DISK_FULL_CODES
    )


def note_store_error(error: BaseException, engine: Engine) -> None:
    """Note that a statement of qstore has raised this error of SQLAlchemy or of a driver, and on which engine.

    The error no longer prints its parameters, because they are payloads and values.
    """
    if isinstance(error, StatementError):
        error.hide_parameters = True
    _STORE_ERRORS[error] = engine


@contextmanager
def noting_store_errors(engine: Engine) -> Iterator[None]:
    """Call `note_store_error` if a block fails that runs only statements of qstore."""
    try:
        yield
    except ERRORS as error:
        note_store_error(error, engine)
        raise


def engine_of_store_error(error: BaseException) -> Engine | None:
    """Return the engine that `note_store_error` has noted. None for the errors of the application's statements."""
    return _STORE_ERRORS.get(error) if isinstance(error, ERRORS) else None


def is_of_driver(error: BaseException | None) -> bool:
    """Whether an error is that of a PostgreSQL driver. A `handle_error` listener can raise it without its wrapper."""
    return type(error).__module__.startswith(("psycopg", "asyncpg", "sqlalchemy.dialects.postgresql"))


def mysql_code(error: BaseException) -> int | None:
    """Return the number of an error of MySQL or MariaDB, or None for any other error."""
    orig = error.orig if isinstance(error, DBAPIError) else error
    if type(orig).__module__.partition(".")[0] == "mariadb":
        return getattr(orig, "errno", None) or 0
    if orig is None or not type(orig).__module__.startswith(("pymysql", "MySQLdb", "asyncmy")):
        return None
    return orig.args[0] if orig.args and isinstance(orig.args[0], int) else 0


def severity(error: BaseException) -> str | None:
    """Return the severity that PostgreSQL reports for an error, in English, such as ERROR or PANIC."""
    for raised in (error, error.__cause__):  # with asyncpg, SQLAlchemy wraps the driver's error
        if (found := getattr(raised, "severity_en", None) or getattr(raised, "diag", None)) is not None:
            return str(getattr(found, "severity_nonlocalized", found))
    return None


def sqlstate(error: BaseException) -> str | None:
    """Return the SQLSTATE of an error, or None if it has none."""
    orig = error.orig if isinstance(error, DBAPIError) else error
    found = getattr(orig, "sqlstate", None) or getattr(orig, "pgcode", None)  # psycopg2: pgcode
    return found if isinstance(found, str) else None


def primary_code(error: sqlite3.Error) -> int | None:
    """Return SQLite's primary result code. None if the driver itself raised the error."""
    code: int | None = getattr(error, "sqlite_errorcode", None)
    return None if code is None else code & 0xFF


def _sqlite_code(error: BaseException) -> int | None:
    return getattr(_of_driver(error), "sqlite_errorcode", None)


def _of_driver(error: BaseException) -> BaseException:
    return (error.orig if isinstance(error, DBAPIError) else None) or error
