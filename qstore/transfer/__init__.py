"""Copy stores between databases, export them to a file, and import them from it.

Rows are committed at the end, and a file gets its name at the end. So an interrupted call can simply be repeated.
"""

from __future__ import annotations

import os
from contextlib import ExitStack

from qstore.backends.urls import Target
from qstore.discovery import open_stores
from qstore.naming import Naming
from qstore.transfer.jsonl import new_file, read_file, write_file
from qstore.transfer.rows import Track, read_stores, write_stores

__all__ = ["copy", "export", "import_"]


def copy(
    source: Target, target: Target, *, naming: Naming | None = None, track: Track = lambda rows, _: rows
) -> dict[str, int]:
    """Copy all stores of a file, data directory or server to another one. Returns the number of rows of each store.

    Ids, order, leases, attempts and expiries do not change, and the target never reuses an id of the source. Stop the
    processes that write to the source first. InvalidInput, and nothing is copied, if one of them adds or removes rows
    during the copy, or if the target has rows. `naming`: how the source's tables are named, if its database has stores
    with several prefixes. `track` may show progress, like `rich.progress.track`.
    """
    with ExitStack() as closing:
        places = open_stores(source, closing, naming=naming)
        return write_stores(target, lambda: read_stores(places), track)


def export(
    source: Target,
    file: str | os.PathLike[str],
    *,
    overwrite: bool = False,
    naming: Naming | None = None,
    track: Track = lambda rows, _: rows,
) -> dict[str, int]:
    """Write all rows of the stores to a new file of JSON lines. Returns the number of rows of each store.

    Each store is read from one snapshot, and other processes can write to it during the export. The file appears when
    it is complete. InvalidInput if the file exists. `overwrite=True` replaces an earlier export, but no other file.
    `naming` and `track`: as for `copy`.
    """
    with new_file(file, overwrite=overwrite) as lines, ExitStack() as closing:
        return write_file(lines, lambda: read_stores(open_stores(source, closing, naming=naming)), track)


def import_(
    file: str | os.PathLike[str],
    target: Target,
    *,
    naming: Naming | None = None,
    track: Track = lambda rows, _: rows,
) -> dict[str, int]:
    """Create stores from an exported file. Returns the number of rows of each store.

    InvalidInput if the target has rows, or if the file is damaged or incomplete. Nothing is imported then. `naming`:
    how the tables are named in the database of an application.
    """
    return write_stores(target, lambda: read_file(file), track, naming)
