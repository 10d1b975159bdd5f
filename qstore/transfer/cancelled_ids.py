"""Lets a queue that is transferred without its localkv keep the knowledge of which calls did not succeed.

Each bit of such a call becomes a row of `calls` whose time is over. The workers of the target turn it into a bit again.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from itertools import chain

from qstore.discovery import StoreLocation
from qstore.discovery.location import choose_queue
from qstore.formats.cancelled_ids import block_prefix, ids_in
from qstore.migrate.cancelled_ids import read_blocks
from qstore.stores import LOCALKV
from qstore.transfer.activity_tables import CALLS
from qstore.transfer.contents import Contents, Line, Source

_LONG_AGO = datetime(2000, 1, 1, tzinfo=UTC)


def blocks_of(queue: StoreLocation) -> dict[str, bytes]:
    """Return the keys with the bits of a queue, from the localkv of its mount."""
    with queue.reading() as connection:
        return read_blocks(connection, queue.mount, queue.queue or queue.store)


def blocks_in(source: Source, queue: str) -> dict[str, bytes]:
    """As `blocks_of`, for a queue of an exported file."""
    with source() as (stores, lines):
        content = choose_queue(stores.values(), queue)
        localkvs = {
            name for name, other in stores.items() if other.store == LOCALKV.name and other.prefix == content.prefix
        }
        if not localkvs:
            return {}
        prefix = block_prefix(content.queue or content.store)
        rows = (line.row for line in lines if line.store in localkvs)
        return {row["key"]: row["value"] for row in rows if str(row["key"]).startswith(prefix)}


def with_records(source: Source, blocks: Mapping[str, bytes]) -> Source:
    """Return a source that has one queue, with a further row for each bit in `blocks`."""
    count = sum(int.from_bytes(bits, "little").bit_count() for bits in blocks.values())
    if not count:
        return source

    @contextmanager
    def opened() -> Iterator[Contents]:
        with source() as (stores, lines):
            [(name, content)] = stores.items()
            content = content.model_copy(update={"activity": content.activity + count, "calls": True})
            records = (_record(name, id) for key, bits in blocks.items() for id in ids_in(key, bits))
            yield {name: content}, chain(lines, records)

    return opened


def _record(store: str, id: int) -> Line:
    row = {"message_id": id, "state": "cancelled", "attempts": 0, "was_running": False}
    times = {"finished_at": _LONG_AGO, "kept_until": _LONG_AGO}
    return CALLS.line(store, dict.fromkeys(CALLS.fields) | row | times)
