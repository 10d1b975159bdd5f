"""The steps of a transfer that differ between the databases."""

from collections.abc import Callable
from typing import NamedTuple

from sqlalchemy import Engine

from qstore import migrate
from qstore.backends.backend import backend_of
from qstore.backends.mysql.server import server_of
from qstore.backends.sql import MYSQL_MILLISECONDS
from qstore.discovery import StoreLocation
from qstore.errors import InvalidInput
from qstore.formats import later_tables
from qstore.formats.naming import MYSQL
from qstore.migrate.id_sequences import IdSequence
from qstore.stores import LOCALQUEUE, TRANSPORT
from qstore.transfer.contents import Line
from qstore.transfer.statements import read_any_text, run
from qstore.transfer.tables import tables_of


class Steps(NamedTuple):
    """How a transfer treats one kind of database. The stores are bound to the connection of the transfer."""

    lock: Callable[[StoreLocation], None]
    """Prepares a store of the target, and locks out other writers."""
    finish: Callable[[StoreLocation, int], None]
    """Lets new ids begin after the last one, and updates the columns that find the next message."""
    isolation_level: str | None = None
    """That of the target's transaction."""
    check_row: Callable[[StoreLocation, Line], None] = lambda _, __: None
    """Raises InvalidInput for a row that must not be sent to the database."""
    ddl_commits: bool = False
    """Whether tables must be created and upgraded before the transaction begins."""
    can_stream_several: bool = True
    """Whether a connection can have several results that are not fetched yet."""


def read_last_id(location: StoreLocation) -> int:
    """Return the highest id that a queue has ever generated, also if its message was deleted."""
    with location.reading() as connection:
        last_id = IdSequence(location.naming, location.store, "messages", location.kind.key).last(connection)
    if last_id is None and backend_of(location.engine).has_roles_and_schemas:
        grant = f"GRANT SELECT ON SEQUENCE {_sequence(location)} TO this role"
        raise InvalidInput("source", f"this role may not read the sequence of {location.name}. Run {grant}")
    return last_id or 0


def _lock_file(location: StoreLocation) -> None:
    with location.reading() as connection:  # `write_session` has taken the write lock
        read_any_text(connection)


def _finish_file(location: StoreLocation, last_id: int) -> None:
    if last_id:
        values = {"name": location.naming.name(location.store, "messages"), "last_id": last_id}
        run(location, "DELETE FROM sqlite_sequence WHERE name = :name", values)
        run(location, "INSERT INTO sqlite_sequence VALUES (:name, :last_id)", values)


def _sequence(location: StoreLocation) -> str:
    return str(run(location, f"SELECT pg_get_serial_sequence('{{messages}}', '{location.kind.key}')").scalar_one())


def _lock_on_postgresql(location: StoreLocation) -> None:
    tables = (*location.kind.format.tables, *later_tables(location.kind.revisions))
    run(location, f"LOCK TABLE {{{'}, {'.join(tables)}}} IN EXCLUSIVE MODE")
    if location.kind.has_groups:
        run(location, "DELETE FROM {groups} AS g WHERE NOT EXISTS (SELECT FROM {messages} WHERE group_id = g.group_id)")


def _finish_on_postgresql(location: StoreLocation, last_id: int) -> None:
    if last_id:
        run(location, f"SELECT setval('{_sequence(location)}', {last_id})")
    _continue_later_ids(location)
    if location.kind is TRANSPORT:
        migrate.repair(location.bind, naming=location.naming, stores=(location.store,))
    elif location.kind is LOCALQUEUE:
        run(location, "UPDATE {messages} SET ready = false WHERE visible_at > date_part('epoch', now()) * 1000")


def _continue_later_ids(location: StoreLocation) -> None:
    """Let the sequences of later tables continue after the highest id, as the other databases do by themselves."""
    for table in tables_of(location.store):
        if table.later is not None and (key := table.later.autoincrement_column) is not None:
            sequence = f"pg_get_serial_sequence('{{{table.name}}}', '{key.name}')"
            run(location, f'SELECT setval({sequence}, max("{key.name}")) FROM {{{table.name}}} WHERE "{key.name}" > 0')


_SQL_BYTES = 4096
"""More than an INSERT of one row needs besides its texts and bytes."""


def _lock_on_mysql(location: StoreLocation) -> None:
    """LOCK TABLES would commit. Under REPEATABLE READ, a locking read of all rows also keeps new rows out."""
    for table in tables_of(location.store):
        run(location, f"SELECT count(*) FROM {{{table.name}}} FORCE INDEX (PRIMARY) FOR UPDATE")
    if location.kind.has_groups:
        run(location, "DELETE FROM {groups} WHERE group_id NOT IN (SELECT group_id FROM {messages})")


def _check_size(location: StoreLocation, line: Line) -> None:
    """Refuse a row that can exceed `max_allowed_packet`. The server would drop the connection, or hang."""
    values = (value.encode(errors="replace") if isinstance(value, str) else value for value in line.row.values())
    # Each byte can be escaped.
    needed = 2 * sum(len(value) for value in values if isinstance(value, bytes)) + _SQL_BYTES
    with location.reading() as connection:
        most = server_of(connection).max_packet
    if needed > most:
        reason = f"the target needs a max_allowed_packet of {needed:,}, and has {most:,}"
        raise InvalidInput("source", f"cannot store the row {line}: {reason}")


def _finish_on_mysql(location: StoreLocation, last_id: int) -> None:
    if last_id and last_id > read_last_id(location):
        # ALTER TABLE … AUTO_INCREMENT would commit. InnoDB also remembers the id of a row that is deleted at once.
        [messages] = [table for table in tables_of(location.store) if table.name == "messages"]
        key, *others = messages.columns
        run(location, f"INSERT INTO {{messages}} ({key}, {', '.join(others)}) VALUES ({last_id}{', 0' * len(others)})")
        run(location, f"DELETE FROM {{messages}} WHERE {key} = {last_id}")
    for statement in location.kind.format.schemas[location.engine.name].backfill:
        run(location, statement)
    if location.kind is LOCALQUEUE:
        run(location, f"UPDATE {{messages}} SET ready = false WHERE visible_at > {MYSQL_MILLISECONDS}")


_MYSQL = Steps(
    _lock_on_mysql,
    _finish_on_mysql,
    isolation_level="REPEATABLE READ",
    check_row=_check_size,
    ddl_commits=True,
    can_stream_several=False,
)

_STEPS = {
    "sqlite": Steps(_lock_file, _finish_file),
    # Under READ COMMITTED, each statement sees what was committed before the tables were locked.
    "postgresql": Steps(_lock_on_postgresql, _finish_on_postgresql, "READ COMMITTED"),
    **dict.fromkeys(MYSQL, _MYSQL),
}


def steps_of(engine: Engine) -> Steps:
    """Return the steps for the database of an engine."""
    return _STEPS[engine.name]
