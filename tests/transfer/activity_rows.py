"""Read the tables of an activity store."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from typing import Any

from sqlalchemy import MetaData, Table, select

from qstore.discovery.search import open_stores


@contextmanager
def table_of(place: Any, queue: str, name: str) -> Iterator[tuple[Any, Table]]:
    """Yield a transaction, and a table of the activity store of a queue."""
    with ExitStack() as closing:
        [found] = [each for each in open_stores(place, closing, read_only=False) if each.name == queue]
        store = found.activity()
        assert store
        with store.engine.begin() as connection:
            yield connection, Table(store.naming.name(store.store, name), MetaData(), autoload_with=connection)


def read(place: Any, queue: str, name: str, *columns: str) -> list[tuple[Any, ...]]:
    """Return the rows of all queues that share the activity store of this one. Times are in UTC."""
    with table_of(place, queue, name) as (connection, table):
        rows = connection.execute(select(*(table.c[each] for each in columns)).order_by(*table.primary_key))
        return [
            tuple(each.replace(tzinfo=each.tzinfo or UTC) if isinstance(each, datetime) else each for each in row)
            for row in rows
        ]
