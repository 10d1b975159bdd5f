"""Exported files of 0.1.0 (commit 02f065f).

Their first line lists the stores, but does not count the rows. Each table of messages begins with a line that has its
highest id. Rows have nothing about earlier deliveries.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from qstore.stores import STORES, TRANSPORT
from qstore.transfer.contents import Line, Summary
from qstore.transfer.tables import TABLES

_ADDED = {(store, table.name): table.added.name for store in TABLES for table in TABLES[store] if table.added}


@dataclass(frozen=True, slots=True)
class Highest:
    """A line with the highest id that a store has ever generated."""

    store: str
    table: str
    highest: int

    def __post_init__(self) -> None:
        if self.table != "messages" or type(self.highest) is not int or not 0 <= self.highest < 2**63:
            raise ValueError(self)


def parse(fields: dict[str, Any]) -> Line | Highest:
    """Convert the fields of a line, with 0 for the count of deliveries. TypeError or ValueError if it is damaged."""
    if "highest" in fields:
        return Highest(**fields)
    line = Line(**fields)
    added = _ADDED.get((line.store, line.table))
    return line if added is None else line._replace(row={**line.row, added: 0})


def summarize(stores: Iterable[str], lines: Iterable[Line | Highest]) -> tuple[dict[str, Summary], set[str]]:
    """Return the stores that a file contains, and the groups that have messages.

    A store with messages is left out if its highest id is missing: the export was interrupted before it.
    """
    rows = dict.fromkeys(stores, 0)
    last_ids = {name: 0 for name, store in STORES.items() if not store.is_queue}
    groups: set[str] = set()
    with_messages: set[str] = set()
    for line in lines:
        if isinstance(line, Highest):
            last_ids[line.store] = line.highest
        elif line.table == "groups":
            groups.add(str(line.row["group_id"]))
        else:
            rows[line.store] += 1
            if line.store == TRANSPORT.name:
                with_messages.add(str(line.row["group_id"]))
    if TRANSPORT.name in rows:
        rows[TRANSPORT.name] += len(groups & with_messages)
    summaries = {store: Summary(rows=rows[store], last_id=last_ids[store]) for store in rows if store in last_ids}
    return summaries, with_messages


def rows_of(lines: Iterable[Line | Highest], with_messages: set[str]) -> Iterator[Line]:
    """Yield the rows. Groups without messages are left out, as `export` does."""
    for line in lines:
        if isinstance(line, Line) and (line.table != "groups" or str(line.row["group_id"]) in with_messages):
            yield line
