"""The formats and revisions of the stores. Released ones are never edited."""

from collections.abc import Iterable

from qstore.formats import activity, localkv, localqueue, transport
from qstore.formats.activity import ACTIVITY
from qstore.formats.format import Format, Schema
from qstore.formats.localkv import LOCALKV, LOCALKV_V2
from qstore.formats.localqueue import LOCALQUEUE
from qstore.formats.revision import Revision
from qstore.formats.transport import TRANSPORT

__all__ = [
    "ACTIVITY",
    "ALL_FORMATS",
    "FORMATS",
    "LOCALKV",
    "LOCALKV_V2",
    "LOCALQUEUE",
    "REVISIONS",
    "TRANSPORT",
    "Format",
    "Revision",
    "Schema",
    "formats_by_marker",
    "formats_of",
    "later_columns",
    "later_tables",
    "newest",
    "revisions_by_id",
    "revisions_up_to",
    "supported_markers",
    "table_names",
]

REVISIONS: dict[str, tuple[Revision, ...]] = {
    module.REVISIONS[0].store: module.REVISIONS for module in (transport, localkv, localqueue, activity)
}
"""The revisions of each store, from the first to the last."""

ALL_FORMATS = {store: revisions[0].format for store, revisions in REVISIONS.items()}
"""The format in which each store is created by default."""

FORMATS = {store: fmt for store, fmt in ALL_FORMATS.items() if fmt is not ACTIVITY}
"""`ALL_FORMATS` without the activity store. These stores can have files of their own, and are created by default."""


def revisions_by_id() -> dict[str, Revision]:
    """Return the revisions of all stores, by their ids."""
    return {revision.id: revision for revisions in REVISIONS.values() for revision in revisions}


def formats_by_marker() -> dict[str, Format]:
    """Return the formats of all stores, by their markers."""
    return {marker: fmt for store in REVISIONS for marker, fmt in formats_of(store).items()}


def formats_of(store: str) -> dict[str, Format]:
    """The formats that a store can have, by their markers. The default one is the first."""
    return {revision.format.marker: revision.format for revision in REVISIONS[store]}


def supported_markers(store: str) -> str:
    """The markers of a store's formats, for an error."""
    return " or ".join(formats_of(store))


def newest(store: str, format: Format | None = None) -> Revision:
    """Return the last revision of a store that has `format`, by default its first format. An upgrade ends there."""
    marker = (format or ALL_FORMATS[store]).marker
    return [revision for revision in REVISIONS[store] if revision.format.marker == marker][-1]


def revisions_up_to(last: Revision | None) -> tuple[Revision, ...]:
    """Return the revisions of a store from the first one up to and including `last`."""
    return () if last is None else REVISIONS[last.store][: REVISIONS[last.store].index(last) + 1]


def later_tables(revisions: Iterable[Revision]) -> list[str]:
    """The names of the tables that revisions add to a format."""
    return [table.name for revision in revisions for table in revision.tables]


def later_columns(store: str, table: str) -> set[str]:
    """The names of the columns that revisions add to a table of a store."""
    return {column.name for revision in REVISIONS[store] for name, column in revision.columns if name == table}


def table_names(store: str) -> set[str]:
    """The tables that a store can have, on any dialect and at any revision."""
    return ALL_FORMATS[store].all_tables().union(later_tables(REVISIONS[store]))
