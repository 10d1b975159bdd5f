"""The lock and the checks of migrations on MySQL and MariaDB, where each DDL statement commits."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from sqlalchemy import Connection, Dialect, Table, text
from sqlalchemy.exc import DBAPIError

from qstore.backends.database.error_kinds import MYSQL_TRANSACTION_IN_PROGRESS, mysql_code
from qstore.backends.database.errors import display_name
from qstore.backends.mysql.engine import check_driver
from qstore.backends.mysql.server import check_tables, server_of
from qstore.backends.mysql.settings import limited_waits
from qstore.errors import InvalidInput, StoreBusy
from qstore.formats.naming import Naming

LOCK_WAIT = 60
"""The seconds for which a migration waits for another one."""

# The names of locks are shared by all databases of a server, and have at most 64 characters.
_LOCK_NAME = "concat('qstore:upgrade:', crc32(lower(coalesce(:schema, database(), ''))))"
_LOCK = text(f"SELECT get_lock({_LOCK_NAME}, :seconds)")
_UNLOCK = text(f"DO release_lock({_LOCK_NAME})")


@contextmanager
def migrating(connection: Connection, naming: Naming, *, is_callers: bool) -> Iterator[None]:
    """Run a migration of `qstore.migrate` under the lock. While an ALTER TABLE waits, all others wait behind it."""
    if is_callers and _has_open_transaction(connection):
        raise InvalidInput(
            "bind",
            f"expected an engine, found an open transaction on {display_name(connection.engine)}, which a migration"
            " would commit: MySQL and MariaDB commit with each change of a table. Pass the engine, or end the"
            " transaction first. In a revision of Alembic, use op.create_qstore and op.upgrade_qstore",
        )
    with limited_waits(connection), locked(connection, naming):
        yield


@contextmanager
def locked(connection: Connection, naming: Naming) -> Iterator[None]:
    """Hold the lock for the migrations of a database. It belongs to the session, so it outlasts the commits."""
    check_driver(connection.dialect.driver)
    server_of(connection)
    if not connection.scalar(_LOCK, {"schema": naming.schema, "seconds": LOCK_WAIT}):
        raise StoreBusy(
            f"{display_name(connection.engine)}: another migration has not ended within {LOCK_WAIT} seconds. Nothing"
            " was changed: repeat the call"
        )
    try:
        yield
        connection.exec_driver_sql("COMMIT")  # the next migration must see the marker and the version table
    finally:
        if not connection.invalidated:
            connection.execute(_UNLOCK, {"schema": naming.schema})


def check_stores(connection: Connection, naming: Naming, stores: Iterable[str]) -> None:
    """Raise BackendUnsupported if the driver, the server, or a table that exists does not suit the stores."""
    check_driver(connection.dialect.driver)
    server_of(connection)
    for store in stores:
        check_tables(connection, naming.of(store, connection.dialect.name))


def use_innodb(table: Table, dialect: Dialect) -> None:
    """Let `create_all` give a table the options of `formats.mysql`, whatever the defaults of the server."""
    options = table.dialect_options[dialect.name]
    options["engine"] = "InnoDB"
    options["row_format"] = "DYNAMIC"


def _has_open_transaction(connection: Connection) -> bool:
    """Whether the server has begun a transaction. SQLAlchemy's own one can be empty, as that of a new session is."""
    if connection.in_nested_transaction():
        return True
    try:
        connection.exec_driver_sql("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")  # only for the next transaction
    except DBAPIError as error:
        if mysql_code(error) != MYSQL_TRANSACTION_IN_PROGRESS:
            raise
        return True
    return False
