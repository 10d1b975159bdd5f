"""Create what is missing of a store, and rebuild its side tables from its messages."""

from __future__ import annotations

import logging

from sqlalchemy import Connection

from qstore.database.errors import display_name
from qstore.formats import FORMATS
from qstore.inspection import inspect_store
from qstore.naming import Naming

__all__ = ["count_differences", "create_missing", "repair_store"]

_log = logging.getLogger("qstore.migrate")


def create_missing(connection: Connection, naming: Naming, store: str) -> frozenset[str]:
    """Create all tables, indexes, triggers and columns of a store that are missing. Returns their names."""
    state = inspect_store(connection, naming, store)
    if state.is_complete:
        return frozenset()
    names, schema = naming.of(store), FORMATS[store].schemas[connection.dialect.name]
    if connection.dialect.name == "sqlite" and state.exists:  # They can belong to a table that was renamed.
        for statement in schema.drop_extras(names, kinds=("TRIGGER", "INDEX")):
            connection.exec_driver_sql(statement)
    side_tables = schema.extra_columns.keys() - FORMATS[store].columns.keys()
    existing = {table for table in side_tables if naming.name(store, table).lower() not in state.missing_extras}
    for statement in schema.create(names, existing=state.tables | existing):
        connection.exec_driver_sql(statement)
    _rebuild(connection, naming, store)
    return state.missing | state.missing_extras


def repair_store(connection: Connection, naming: Naming, store: str) -> list[str]:
    """Create what is missing, and rebuild the side tables if they differ from the messages. Returns what was done.

    Also correct what another program or an incomplete restore has left out.
    """
    done = []
    if inspect_store(connection, naming, store).exists:
        if created := create_missing(connection, naming, store):
            done.append(f"{store}: created {', '.join(sorted(created))}")
        if restore := FORMATS[store].schemas[connection.dialect.name].restore:
            what, statement = restore
            if connection.exec_driver_sql(naming.of(store).render(statement)).all():
                done.append(f"{store}: {what}")
        if differences := count_differences(connection, naming, store):
            _rebuild(connection, naming, store)
            done.append(f"{store}: rebuilt the side tables, which differed from the messages in {differences}")
    return done


def count_differences(connection: Connection, naming: Naming, store: str) -> str | None:
    """In how many groups or messages the side tables differ from the messages, or None. This reads all messages."""
    query = FORMATS[store].schemas[connection.dialect.name].differences
    if query is None:
        return None
    counted = f"SELECT count(*) FROM ({naming.of(store).render(query)}) AS d"  # noqa: S608  the format's own text
    count = connection.exec_driver_sql(counted).scalar_one()
    return f"{count:,} {'groups' if store == 'transport' else 'messages'}" if count else None


def _rebuild(connection: Connection, naming: Naming, store: str) -> None:
    """Fill the side tables and added columns from the messages. This reads all messages."""
    if statements := FORMATS[store].schemas[connection.dialect.name].backfill:
        _log.info("%s: filling the side tables of the %s", display_name(connection.engine), store)
    for statement in statements:
        connection.exec_driver_sql(naming.of(store).render(statement))
