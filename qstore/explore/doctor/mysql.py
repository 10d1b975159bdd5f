"""The checks of `doctor` for a database on a MySQL or MariaDB server."""

from collections.abc import Iterator

from sqlalchemy import Connection, text
from sqlalchemy.exc import DBAPIError

from qstore.backends.database.error_kinds import MYSQL_CANNOT_CONVERT, MYSQL_LACKS_PRIVILEGE, mysql_code
from qstore.backends.database.errors import display_name
from qstore.backends.mysql.server import check_tables, server_of
from qstore.discovery import StoreLocation
from qstore.errors import BackendUnsupported
from qstore.explore.doctor.server import LONG, Check
from qstore.explore.durations import format_duration
from qstore.explore.summary import size

HINTS = ("repeatable read", "small packets")

SMALL_PACKET = 16 * 2**20
"""Bytes: `doctor` reports a `max_allowed_packet` below this one, which is MariaDB's default."""


# `trx_started` is in the time zone of the server's machine.
_OPEN_TRANSACTIONS = text("""
    SELECT id, age FROM (
      SELECT p.id, timestampdiff(SECOND, t.trx_started, convert_tz(utc_timestamp(), '+00:00', 'SYSTEM')) AS age
        FROM information_schema.innodb_trx AS t JOIN information_schema.processlist AS p ON p.id = t.trx_mysql_thread_id
       WHERE p.db = database()) AS transactions
     WHERE age > :long""")


def checks() -> Iterator[tuple[str, Check]]:
    """Yield the checks, each with the kind of its findings."""
    yield "unsupported server", _server
    yield "repeatable read", _isolation
    yield "small packets", _packets
    yield "durability", _durability
    yield "old snapshot", _open_transactions


def other_engines(location: StoreLocation) -> Iterator[str]:
    """Find a table of a store that does not use InnoDB."""
    with location.reading() as connection:
        try:
            check_tables(connection, location.names)
        except BackendUnsupported as error:
            yield _sentence(error, connection)


def _server(connection: Connection) -> Iterator[str]:
    try:
        server_of(connection)
    except BackendUnsupported as error:
        yield _sentence(error, connection)


def _sentence(error: BackendUnsupported, connection: Connection) -> str:
    return str(error).removeprefix(f"{display_name(connection.engine)}: ")


def _isolation(connection: Connection) -> Iterator[str]:
    level = connection.get_isolation_level()
    if level in ("REPEATABLE READ", "SERIALIZABLE"):
        yield (
            f"transactions are {level}, unless an engine sets another level. An open write in your session can then"
            ' block others, and a conditional write can raise StoreBusy; pass isolation_level="READ COMMITTED" to'
            " create_engine, or set it on the server"
        )


def _packets(connection: Connection) -> Iterator[str]:
    most = _setting(connection, "max_allowed_packet")
    if most < SMALL_PACKET:
        yield f"max_allowed_packet is {size(most)}, so larger values and payloads are refused; set it to 64M"


def _durability(connection: Connection) -> Iterator[str]:
    if (flush := _setting(connection, "innodb_flush_log_at_trx_commit")) in (0, 2):
        yield (
            f"the setting innodb_flush_log_at_trx_commit is {flush}: if the server's machine crashes, committed"
            " transactions can be lost"
        )


def _open_transactions(connection: Connection) -> Iterator[str]:
    try:
        rows = connection.execute(_OPEN_TRANSACTIONS, {"long": LONG}).all()
    except DBAPIError as error:
        # Only PROCESS shows transactions. MySQL 9 cannot show them while any statement has an emoji.
        if mysql_code(error) in (MYSQL_LACKS_PRIVILEGE, MYSQL_CANNOT_CONVERT):
            return
        raise
    for id, age in rows:
        yield (
            f"a transaction of connection {id} has been open for {format_duration(age)}, so InnoDB cannot remove"
            " deleted rows, which slow down claims, and claims skip the rows that it has locked; end the"
            f" transaction, for example with KILL {id}"
        )


def _setting(connection: Connection, name: str) -> int:
    return int(connection.exec_driver_sql(f"SELECT @@{name}").scalar_one())
