"""Checks once for each engine that its server and connections suit the stores, and remembers what the server can do."""

import re
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Dialect, text

from qstore.backends.database.error_kinds import MYSQL_CONFLICTS, MYSQL_LOCK_TIMEOUT, mysql_code
from qstore.backends.database.errors import display_name
from qstore.errors import BackendUnsupported
from qstore.formats import table_names
from qstore.formats.naming import Names

OLDEST_MYSQL = (8, 0, 17)
"""The first version with a collation that compares bytes and does not ignore spaces at the end."""

OLDEST_MARIADB = (10, 6, 0)
"""The first version with SKIP LOCKED and JSON_TABLE."""

_SETTINGS = """
    SHOW VARIABLES WHERE variable_name IN
      ('max_allowed_packet', 'innodb_snapshot_isolation', 'innodb_rollback_on_timeout', 'transaction_isolation',
       'innodb_autoinc_lock_mode', 'character_set_client', 'character_set_results')"""

_OTHER_ENGINES = text("""
    SELECT table_name, engine FROM information_schema.tables
     WHERE table_schema = coalesce(:schema, database()) AND engine <> 'InnoDB'""")


@dataclass
class Server:
    """The server of an engine."""

    max_packet: int
    """The most bytes in a statement: `max_allowed_packet`."""
    has_row_alias: bool
    """Whether an upsert can name its new row. MySQL then warns of the older form, which is the only one on MariaDB."""
    refuses_newer_rows: bool
    """Whether REPEATABLE READ ends a transaction that locks a row which has changed since its snapshot (MariaDB)."""
    rolls_back_on_timeout: bool
    """Whether a lock timeout ends the whole transaction, and not only its statement."""
    locks_table_for_ids: bool
    """Whether `INSERT … SELECT` blocks all other inserts into its table until it ends, as by default on MariaDB."""
    isolation_variable: str
    """MariaDB has another name for `transaction_isolation` before version 11.1."""
    checked_stores: set[Names] = field(default_factory=set)


_servers: WeakKeyDictionary[Dialect, Server] = WeakKeyDictionary()


def server_of(connection: Connection) -> Server:
    """Return the server of a connection. BackendUnsupported if it is too old, or the connection is not in utf8mb4."""
    if connection.dialect not in _servers:
        _servers[connection.dialect] = _inspect(connection)
    return _servers[connection.dialect]


def rolls_back(error: BaseException, connection: Connection) -> bool:
    """Whether the server rolls back the whole transaction after this error, and not only the statement."""
    code = mysql_code(error)
    return code in MYSQL_CONFLICTS or (code == MYSQL_LOCK_TIMEOUT and server_of(connection).rolls_back_on_timeout)


def known_server(dialect: Dialect) -> Server | None:
    """Return the server of an engine without a connection. None until a store has been used on that engine."""
    return _servers.get(dialect)


def server_with_store(connection: Connection, names: Names) -> Server:
    """As `server_of`, and check at the first use of a store that its tables have transactions."""
    server = server_of(connection)
    if names not in server.checked_stores:
        check_tables(connection, names)
        server.checked_stores.add(names)
    return server


def check_tables(connection: Connection, names: Names) -> None:
    """Raise BackendUnsupported if a table of a store does not use InnoDB."""
    own = {names.naming.name(names.store, table).lower() for table in table_names(names.store)}
    for table, engine in connection.execute(_OTHER_ENGINES, {"schema": names.naming.schema}).all():
        if table.lower() in own:
            raise BackendUnsupported(
                f"{display_name(connection.engine)}: expected the table {table} to use InnoDB, found {engine}, which"
                f" has no transactions or no row locks. Run: ALTER TABLE {table} ENGINE = InnoDB"
            )


def check_version(version: str, target: str) -> tuple[int, ...]:
    """Return the numbers in the result of `version()`. BackendUnsupported for TiDB and for an old server."""
    expected = "expected MySQL 8.0.17 or later, or MariaDB 10.6 or later"
    if "tidb" in version.lower():
        raise BackendUnsupported(f"{target}: {expected}, found TiDB, whose SKIP LOCKED does not lock rows")
    numbers = tuple(map(int, re.findall(r"\d+", version)[:3]))
    is_mariadb = "mariadb" in version.lower()
    if numbers < (OLDEST_MARIADB if is_mariadb else OLDEST_MYSQL):
        product = "MariaDB" if is_mariadb else "MySQL"
        raise BackendUnsupported(f"{target}: {expected}, found {product} {'.'.join(map(str, numbers))}")
    return numbers


def check_database(name: str | None, target: str) -> None:
    """Raise BackendUnsupported without a default database. JSON_TABLE needs one, also if each table names its own."""
    if not name:
        raise BackendUnsupported(f"{target}: expected the name of a database in the URL, found none")


def _inspect(connection: Connection) -> Server:
    target = display_name(connection.engine)
    # The dialect may not know the database yet: another pool can still be making the first connection.
    version, database = connection.exec_driver_sql("SELECT version(), database()").one()
    numbers = check_version(version, target)
    check_database(database, target)
    settings = {name: value for name, value in connection.exec_driver_sql(_SETTINGS).all()}  # noqa: C416  mypy refuses rows in `dict`
    for name in ("character_set_client", "character_set_results"):
        if settings[name] not in ("utf8mb4", ""):  # without a character set, results are returned as stored
            raise BackendUnsupported(
                f"{target}: expected a connection in utf8mb4, found {settings[name]}, which lacks characters."
                " Add ?charset=utf8mb4 to the URL"
            )
    return Server(
        max_packet=int(settings["max_allowed_packet"]),
        has_row_alias="mariadb" not in version.lower() and numbers >= (8, 0, 19),
        refuses_newer_rows=settings.get("innodb_snapshot_isolation") == "ON",
        rolls_back_on_timeout=settings.get("innodb_rollback_on_timeout") == "ON",
        locks_table_for_ids=settings.get("innodb_autoinc_lock_mode") != "2",
        isolation_variable="transaction_isolation" if "transaction_isolation" in settings else "tx_isolation",
    )
