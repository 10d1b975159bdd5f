"""Copy stores between databases, export them to a file, and import them from it.

The target commits only at the end, and an exported file gets its name only then. So an interrupted call can simply be
repeated. A queue takes its attempts, totals, ended and parked calls, steps and pause along, and the pauses of tasks.
The returned numbers do not include these rows.
"""

import logging
import os
from collections.abc import Callable
from contextlib import ExitStack

from qstore.backends.urls import Target
from qstore.discovery.location import choose_queue
from qstore.discovery.search import open_stores
from qstore.formats.naming import Naming
from qstore.transfer.activity import has_signals
from qstore.transfer.cancelled_ids import blocks_in, blocks_of, with_records
from qstore.transfer.contents import Source, Track, filter_by_prefix, prefixes_of
from qstore.transfer.files import File, open_output, open_text
from qstore.transfer.jsonl import read_file, write_file
from qstore.transfer.one_queue import (
    PAUSES_STAY,
    SCHEDULES_STAY,
    SIGNALS_STAY,
    filter_by_queue,
    has_paused_schedules,
    has_schedules,
)
from qstore.transfer.rows import read_stores, write_stores
from qstore.transfer.target import is_data_directory

__all__ = ["copy", "export", "import_"]

_log = logging.getLogger("qstore.transfer")

_WRITTEN_MEANWHILE = (
    "a process wrote to one of them during the copy (stop the processes that write, or use export and import)"
)
_REORDERED = "the lines of the file are not in the order in which export has written them"


def copy(
    source: Target,
    target: Target,
    *,
    naming: Naming | None = None,
    queue: str | None = None,
    track: Track = lambda rows, _: rows,
    warn: Callable[[str], None] = _log.warning,
) -> dict[str, int]:
    """Copy all stores of a file, data directory or server to another one. Returns the number of rows of each store.

    Ids, order, leases, attempts and expiries do not change, and the target never reuses an id of the source. Stop the
    processes that write to the source first. InvalidInput, and nothing is copied, if one of them adds or removes rows
    during the copy, or if the target has rows. `naming`: copy only the stores with this prefix and schema. `queue`:
    copy only the queue with this name. `track` may show progress, like `rich.progress.track`.

    A new store gets the format of its source, and an existing one keeps its own. If the versions of keys are left out
    for that reason, `warn` is called with a sentence, which it logs by default. It is also called if `queue` leaves
    behind signals, schedules or their pauses, or calls of other queues that are listed in `after=`.
    """
    with ExitStack() as closing:
        rows = _source(source, closing, naming, queue, warn)
        return write_stores(target, rows, track, warn, cause_of_difference=_WRITTEN_MEANWHILE)


def export(
    source: Target,
    file: File,
    *,
    overwrite: bool = False,
    naming: Naming | None = None,
    queue: str | None = None,
    track: Track = lambda rows, _: rows,
    warn: Callable[[str], None] = _log.warning,
) -> dict[str, int]:
    """Write all rows of the stores to a new file of JSON lines. Returns the number of rows of each store.

    Each database is read from one snapshot, and other processes can write to it meanwhile. The file appears when
    it is complete. InvalidInput if the file exists. `overwrite=True` replaces an earlier export, but no other file.
    A name that ends with `.gz` is compressed. `file` can also be a binary stream, which stays open. It gets only
    ASCII, with JSON's escapes, so that no shell can change a character. `naming`, `queue`, `track` and `warn`: as for
    `copy`.
    """
    with open_output(file, overwrite=overwrite) as lines, ExitStack() as closing:
        rows = _source(source, closing, naming, queue, warn)
        return write_file(lines, rows, track, only_ascii=not isinstance(file, (str, os.PathLike)))


def import_(
    file: File,
    target: Target,
    *,
    naming: Naming | None = None,
    queue: str | None = None,
    track: Track = lambda rows, _: rows,
    warn: Callable[[str], None] = _log.warning,
) -> dict[str, int]:
    """Create stores from an exported file. Returns the number of rows of each store.

    `file` is a path or a binary stream. It must be in UTF-8, and can be compressed with gzip.
    InvalidInput if the target has rows, or if the file is damaged or incomplete. Nothing is imported then. `naming`:
    how the tables are named in the database of an application. If the file has several prefixes, it chooses one of
    them. `queue`: import only the queue with this name. Formats and `warn`: as for `copy`.
    """
    with open_text(file) as text:
        in_target = naming
        if naming is not None and queue is None and is_data_directory(target):
            with read_file(text) as (stores, _):
                if len(prefixes_of(stores)) > 1:  # then the naming only chooses
                    in_target = None
        source = filter_by_queue(
            lambda: filter_by_prefix(lambda: read_file(text), naming if queue is None else None), queue, warn
        )
        if queue is not None:
            source = with_records(source, blocks_in(lambda: read_file(text), queue))
        return write_stores(target, source, track, warn, in_target, cause_of_difference=_REORDERED)


def _source(
    source: Target, closing: ExitStack, naming: Naming | None, queue: str | None, warn: Callable[[str], None]
) -> Source:
    locations = open_stores(source, closing, naming=naming)
    if queue is not None:
        locations = [choose_queue(locations, queue)]
        if has_signals(locations[0]):
            warn(SIGNALS_STAY)
        if has_schedules(locations[0]):
            warn(SCHEDULES_STAY)
        if has_paused_schedules(locations[0]):
            warn(PAUSES_STAY)
    rows = filter_by_queue(lambda: read_stores(locations, with_signals=queue is None), queue, warn)
    return rows if queue is None else with_records(rows, blocks_of(locations[0]))
