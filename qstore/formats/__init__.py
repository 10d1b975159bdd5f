"""The formats and revisions of the stores. Released ones are never edited."""

from __future__ import annotations

from collections.abc import Iterable

from qstore.formats import activity, localkv, localqueue, transport
from qstore.formats.activity import ACTIVITY
from qstore.formats.format import Format, Schema
from qstore.formats.localkv import LOCALKV
from qstore.formats.localqueue import LOCALQUEUE
from qstore.formats.revision import Revision
from qstore.formats.transport import TRANSPORT

__all__ = [
    "ACTIVITY",
    "ALL_FORMATS",
    "FORMATS",
    "LOCALKV",
    "LOCALQUEUE",
    "REVISIONS",
    "TRANSPORT",
    "Format",
    "Revision",
    "Schema",
    "later_tables",
    "newest",
    "revisions_by_id",
    "revisions_up_to",
    "table_names",
]

REVISIONS: dict[str, tuple[Revision, ...]] = {
    each.REVISIONS[0].store: each.REVISIONS for each in (transport, localkv, localqueue, activity)
}
"""The revisions of each store, from the first to the last."""

ALL_FORMATS = {store: revisions[0].format for store, revisions in REVISIONS.items()}
"""The format in which each store is created."""

FORMATS = {store: fmt for store, fmt in ALL_FORMATS.items() if fmt is not ACTIVITY}
"""The stores with the data of an application. Each can have a file of its own, and they are created by default."""


def revisions_by_id() -> dict[str, Revision]:
    """The revisions of all stores."""
    return {revision.id: revision for revisions in REVISIONS.values() for revision in revisions}


def newest(store: str) -> Revision:
    """The revision to which an upgrade leads. A revision with another format runs only if a user names it."""
    return [revision for revision in REVISIONS[store] if revision.format.marker == ALL_FORMATS[store].marker][-1]


def revisions_up_to(last: Revision | None) -> tuple[Revision, ...]:
    """A revision and those before it, beginning with the first."""
    return () if last is None else REVISIONS[last.store][: REVISIONS[last.store].index(last) + 1]


def later_tables(revisions: Iterable[Revision]) -> list[str]:
    """The names of the tables that revisions add to a format."""
    return [table.name for revision in revisions for table in revision.tables]


def table_names(store: str) -> set[str]:
    """The tables that a store can have, on any dialect and at any revision."""
    return ALL_FORMATS[store].all_tables().union(later_tables(REVISIONS[store]))
