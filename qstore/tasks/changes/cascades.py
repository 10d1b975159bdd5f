"""Finds out whether the `ON DELETE` of a deletion would reach a watched row. The database would send no call for it."""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import batched
from typing import Any, NamedTuple

from sqlalchemy import (
    ColumnElement,
    Connection,
    ForeignKeyConstraint,
    FromClause,
    Table,
    or_,
    select,
    true,
    tuple_,
)
from sqlalchemy.exc import NoReferenceError
from sqlalchemy.orm import Mapper
from sqlalchemy.orm.attributes import instance_state

from qstore.tasks.changes.watch import BATCH, Watch

_CONDITIONS_IN_QUERY = 50


class Link(NamedTuple):
    """A foreign key whose `ON DELETE` acts on the rows of `model`, or with None deletes rows that lead to such rows."""

    key: ForeignKeyConstraint
    watch: Watch
    model: Mapper[Any] | None


type Links = Mapping[FromClause, Sequence[Link]]
"""The links by the table that their keys refer to."""


def links_of(watches: Iterable[Watch]) -> Links:
    """Return the foreign keys through which a deletion can delete or change the rows of watches."""
    links = defaultdict[FromClause, list[Link]](list)
    for watch in watches:
        found = list(_links_to_rows(watch))
        for link in found:  # the list grows
            for key in _keys_of(link.key.referred_table):
                further = Link(key, watch, None)
                if _action(key) == "CASCADE" and further not in found:
                    found.append(further)
            links[link.key.referred_table].append(link)
    return dict(links)


def _links_to_rows(watch: Watch) -> Iterator[Link]:
    models: dict[Any, Mapper[Any]] = dict.fromkeys(watch.mapper.tables, watch.mapper)
    for model in watch.mapper.self_and_descendants:
        models.setdefault(model.local_table, model)
    for table, model in models.items():
        for key in _keys_of(table) if isinstance(table, Table) else ():
            columns = set(key.columns)
            if _action(key) == "CASCADE":
                is_of_inheritance = key.referred_table in models and columns == set(table.primary_key)
                is_watched = watch.deleted and not is_of_inheritance
            else:
                is_watched = _action(key).startswith("SET") and (
                    watch.any_column or bool(columns & watch.changed_columns)
                )
            if is_watched:
                yield Link(key, watch, model)


def _keys_of(table: Table) -> Iterator[ForeignKeyConstraint]:
    """Yield the foreign keys of a table to the tables that this process has declared."""
    for key in table.foreign_key_constraints:
        with suppress(NoReferenceError):
            if key.referred_table is not None:
                yield key


def _action(key: ForeignKeyConstraint) -> str:
    return (key.ondelete or "").upper()


def reached_link(
    connection: Connection,
    links: Links,
    table: FromClause,
    target: FromClause,
    deleted: Iterable[ColumnElement[bool]],
    objects: Sequence[object],
) -> Link | None:
    """Return a link through which a DELETE would reach a watched row that exists, or None.

    `target`: the table, or the alias that the statement names. `deleted`: its condition for each set of parameters.
    `objects`: those that the same flush deletes. Their calls are sent, whichever statement deletes their rows.
    """
    conditions = [or_(*some) for some in batched(deleted, _CONDITIONS_IN_QUERY, strict=False)]
    left = deque((table, target, condition) for condition in conditions)
    seen = defaultdict[Link, set[Any]](set)

    @cache
    def deleted_anyway(link: Link, model: Mapper[Any]) -> set[Any]:
        """Return the keys of the watched rows that the statement or its flush deletes."""
        is_own_table = link.key.table is table
        keys = _values(connection, list(target.primary_key), conditions) if is_own_table else set()
        return keys | {instance_state(row).identity for row in objects if isinstance(row, model.class_)}

    while left:
        parent, source, condition = left.popleft()
        for link in links.get(parent, ()):
            referred = [source.c[element.column.key] for element in link.key.elements]
            keys = _values(connection, referred, [condition]) - seen[link]
            seen[link] |= keys
            columns = [element.parent for element in link.key.elements]
            batches = [_is_among(columns, batch) for batch in batched(keys, BATCH, strict=False)]
            if link.model is None:
                left.extend((link.key.table, link.key.table, children) for children in batches)
            elif batches:
                own = deleted_anyway(link, link.model)
                if any(_has_watched_row(connection, link, link.model, children, own) for children in batches):
                    return link
    return None


def _has_watched_row(
    connection: Connection, link: Link, model: Mapper[Any], children: ColumnElement[bool], but: set[Any]
) -> bool:
    where = link.watch.where if _action(link.key) == "CASCADE" else None  # a change can make a row meet it
    columns = list(link.key.table.primary_key) if but else [true()]
    query = select(*columns).select_from(model).where(children, true() if where is None else where)
    return any(tuple(row) not in but for row in connection.execute(query.limit(len(but) + 1)).all())


def _values(connection: Connection, columns: Sequence[Any], conditions: Iterable[ColumnElement[bool]]) -> set[Any]:
    return {tuple(row) for condition in conditions for row in connection.execute(select(*columns).where(condition))}


def _is_among(columns: Sequence[Any], rows: Sequence[Any]) -> ColumnElement[bool]:
    if len(columns) > 1:
        return tuple_(*columns).in_(rows)
    is_among: ColumnElement[bool] = columns[0].in_([value for (value,) in rows])
    return is_among
