"""Splits calls into batches. A batch is limited in bytes too, because a call can have several megabytes.

The database says how large each call is, before any of them is read.
"""

from collections.abc import Iterator, Mapping, Sequence

from sqlalchemy import literal_column, select, union_all

from qstore.calls.locations import Location, connected, rows_in
from qstore.calls.rows import Part
from qstore.calls.stored import StoredCall
from qstore.calls.stores import Table, in_batches
from qstore.orm.call_functions import size_of
from qstore.orm.functions import undecoded
from qstore.queues.ids import is_transport

BATCH = 500
"""The most calls that one statement reads by their ids, or that an action changes in one transaction of its own."""

BATCH_BYTES = 8 * 1024 * 1024
"""The most bytes of JSON in a batch. A larger call is a batch of its own."""


def by_size(ids: Sequence[int], sizes: Mapping[int, int]) -> Iterator[list[int]]:
    """Split ids into consecutive parts of at most `BATCH_BYTES`. An id without a size counts as 0."""
    batch: list[int] = []
    total = 0
    for id in ids:
        size = sizes.get(id) or 0
        if batch and total + size > BATCH_BYTES:
            yield batch
            batch = []
            total = 0
        batch.append(id)
        total += size
    if batch:
        yield batch


def batches_in(queue: Location, ids: Sequence[int]) -> Iterator[Sequence[int]]:
    """Split the ids of messages and dead letters into batches, and keep their order."""
    if len(ids) == 1:
        yield ids
        return
    messages, dead_letters, *_ = rows_in(queue, None).parts
    for some in in_batches(ids, BATCH):
        queries = [select(part.id, size_of(part.json)).where(part.id.in_(some)) for part in (messages, dead_letters)]
        with connected(queue) as connection:
            sizes = {row[0]: row[1] for row in connection.execute(union_all(*queries))}
        yield from by_size(some, sizes)


def read_calls(queue: Location, part: Part, ids: Sequence[int]) -> list[StoredCall]:
    """Return the calls of a batch that are in the table of a part: that of the messages, or of the dead letters."""
    query = select(part.id, undecoded(part.json)).where(part.id.in_(ids)).order_by(part.id)
    with connected(queue) as connection:
        calls = [StoredCall.parse(queue.name, id, text) for id, text in connection.execute(query)]
    return [call for call in calls if call is not None]


def calls_in(queue: Location, part: Part, sizes: Mapping[int, int]) -> Iterator[StoredCall]:
    """As `read_calls`, for any number of calls. `sizes`: the bytes of each call, by its id."""
    for some in in_batches(list(sizes), BATCH):
        for ids in by_size(some, sizes):
            yield from read_calls(queue, part, ids)


class Batches(Table):
    """As `batches_in`, for the queues of a `CallStores`."""

    def of(self, queue: str, ids: Sequence[int]) -> Iterator[Sequence[int]]:
        """Split the ids of messages and dead letters into batches, and keep their order."""
        if len(ids) == 1:
            yield ids
            return
        key, tables = self._stores.tables_of(queue, "messages", "dead_letters")
        size = size_of(literal_column("event" if is_transport(key) else "payload_data")).compile(self._stores.engine)
        queries = [f"SELECT {key}, {size} FROM {table} WHERE {key} {self._sql.in_ids}" for table in tables]
        for some in in_batches(ids, BATCH):
            sizes = {row[0]: row[1] for row in self._read(" UNION ALL ".join(queries), ids=some)}
            yield from by_size(some, sizes)
