"""Finds the effects of a run: the rows, keys, calls and views that it has added, changed or deleted."""

from collections.abc import Iterable
from typing import NamedTuple

from sqlalchemy import Connection, bindparam, select, text

from tests.sessions.application import Row, foreign_rows, idle_tasks, sent, stores
from tests.sessions.steps import Program


class Effect(NamedTuple):
    place: int
    note: str
    part: int = 0


type Effects = frozenset[Effect]

NOTHING: Effects = frozenset()
_ROWS = select(Row.place, Row.note, Row.part).where(Row.run == bindparam("number"))


def prepared_rows(program: Program) -> Effects:
    """Return the rows that exist before the program starts."""
    return frozenset(Effect(place, "old") for place, operation in enumerate(program) if operation.needs_row)


def effects_of(connection: Connection, number: int, program: Program) -> Effects:
    """Return the effects of a run that a connection sees. A prepared row counts if it is changed or gone."""
    found = {Effect(*row) for row in connection.execute(_ROWS, {"number": number})} ^ prepared_rows(program)
    for store, read_places in READERS.items():
        places = [place for place, operation in enumerate(program) if operation.stores_in == store]
        if places:
            found.update(Effect(place, store) for place in read_places(connection, number, places))
    return frozenset(found)


def _keys(connection: Connection, number: int, places: list[int]) -> Iterable[int]:
    keys = {f"{number}:{place}": place for place in places}
    return [keys[key] for key in connection.scalars(select(stores.KvEntry.key).where(stores.KvEntry.key.in_(keys)))]


def _calls(connection: Connection, number: int, places: list[int]) -> Iterable[int]:
    calls = idle_tasks.find(connection, task=sent, arguments={"run": number})
    return [call.arguments["place"] for call in calls if call.arguments]


def _views(connection: Connection, number: int, places: list[int]) -> Iterable[int]:
    names = {f"made_{number}_{place}": place for place in places}
    catalog, name = ("pg_class", "relname") if connection.dialect.name == "postgresql" else ("sqlite_master", "name")
    query = text(f"SELECT {name} FROM {catalog} WHERE {name} IN ({', '.join(map(repr, names))})")
    return [names[view] for view in connection.scalars(query)]


def _foreign_rows(connection: Connection, number: int, places: list[int]) -> Iterable[int]:
    return connection.scalars(select(foreign_rows.c.place).where(foreign_rows.c.run == number)).all()


READERS = {"keys": _keys, "calls": _calls, "views": _views, "foreign table": _foreign_rows}
"""Each function returns the places that have an effect outside the table of `Row`."""
