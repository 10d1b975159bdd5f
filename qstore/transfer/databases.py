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


def read_last_id(place: StoreLocation) -> int:
    """Return the highest id that a queue has ever generated, also if its message was deleted."""
    with place.reading() as connection:
        last_id = IdSequence(place.naming, place.store, "messages", place.kind.key).last(connection)
    if last_id is None and backend_of(place.engine).has_roles_and_schemas:
        grant = f"GRANT SELECT ON SEQUENCE {_sequence(place)} TO this role"
        raise InvalidInput("source", f"this role may not read the sequence of {place.name}. Run {grant}")
    return last_id or 0


def _lock_file(place: StoreLocation) -> None:
    with place.reading() as connection:  # `write_session` has taken the write lock
        read_any_text(connection)


def _finish_file(place: StoreLocation, last_id: int) -> None:
    if last_id:
        values = {"name": place.naming.name(place.store, "messages"), "last_id": last_id}
        run(place, "DELETE FROM sqlite_sequence WHERE name = :name", values)
        run(place, "INSERT INTO sqlite_sequence VALUES (:name, :last_id)", values)


def _sequence(place: StoreLocation) -> str:
    return str(run(place, f"SELECT pg_get_serial_sequence('{{messages}}', '{place.kind.key}')").scalar_one())


def _lock_on_postgresql(place: StoreLocation) -> None:
    tables = (*place.kind.format.tables, *later_tables(place.kind.revisions))
    run(place, f"LOCK TABLE {{{'}, {'.join(tables)}}} IN EXCLUSIVE MODE")
    if place.kind.has_groups:
        run(place, "DELETE FROM {groups} AS g WHERE NOT EXISTS (SELECT FROM {messages} WHERE group_id = g.group_id)")


def _finish_on_postgresql(place: StoreLocation, last_id: int) -> None:
    if last_id:
        run(place, f"SELECT setval('{_sequence(place)}', {last_id})")
    _continue_later_ids(place)
    if place.kind is TRANSPORT:
        migrate.repair(place.bind, naming=place.naming, stores=(place.store,))
    elif place.kind is LOCALQUEUE:
        run(place, "UPDATE {messages} SET ready = false WHERE visible_at > date_part('epoch', now()) * 1000")


def _continue_later_ids(place: StoreLocation) -> None:
    """Let the sequences of later tables continue after the highest id, as the other databases do by themselves."""
    for table in tables_of(place.store):
        if table.later is not None and (key := table.later.autoincrement_column) is not None:
            sequence = f"pg_get_serial_sequence('{{{table.name}}}', '{key.name}')"
            run(place, f'SELECT setval({sequence}, max("{key.name}")) FROM {{{table.name}}} WHERE "{key.name}" > 0')


_SQL_BYTES = 4096
"""More than an INSERT of one row needs besides its texts and bytes."""


def _lock_on_mysql(place: StoreLocation) -> None:
    """LOCK TABLES would commit. Under REPEATABLE READ, a locking read of all rows also keeps new rows out."""
    for table in tables_of(place.store):
        run(place, f"SELECT count(*) FROM {{{table.name}}} FORCE INDEX (PRIMARY) FOR UPDATE")
    if place.kind.has_groups:
        run(place, "DELETE FROM {groups} WHERE group_id NOT IN (SELECT group_id FROM {messages})")


def _check_size(place: StoreLocation, line: Line) -> None:
    """Refuse a row that can exceed `max_allowed_packet`. The server would drop the connection, or hang."""
    values = (each.encode(errors="replace") if isinstance(each, str) else each for each in line.row.values())
    needed = 2 * sum(len(each) for each in values if isinstance(each, bytes)) + _SQL_BYTES  # each byte can be escaped
    with place.reading() as connection:
        most = server_of(connection).max_packet
    if needed > most:
        reason = f"the target needs a max_allowed_packet of {needed:,}, and has {most:,}"
        raise InvalidInput("source", f"cannot store the row {line}: {reason}")


def _finish_on_mysql(place: StoreLocation, last_id: int) -> None:
    if last_id and last_id > read_last_id(place):
        # ALTER TABLE … AUTO_INCREMENT would commit. InnoDB also remembers the id of a row that is deleted at once.
        [messages] = [each for each in tables_of(place.store) if each.name == "messages"]
        key, *others = messages.columns
        run(place, f"INSERT INTO {{messages}} ({key}, {', '.join(others)}) VALUES ({last_id}{', 0' * len(others)})")
        run(place, f"DELETE FROM {{messages}} WHERE {key} = {last_id}")
    for statement in place.kind.format.schemas[place.engine.name].backfill:
        run(place, statement)
    if place.kind is LOCALQUEUE:
        run(place, f"UPDATE {{messages}} SET ready = false WHERE visible_at > {MYSQL_MILLISECONDS}")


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
