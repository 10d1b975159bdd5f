"""Deletes the keys with a prefix, or the expired keys, in batches."""

import asyncio
import math
import time
from collections.abc import Callable
from inspect import isawaitable
from typing import Any

from qstore.backends.database.database import Database
from qstore.backends.database.transaction import Transaction
from qstore.localkv.arguments import OWN_PREFIX
from qstore.localkv.interface import LocalKvOperations, PurgedBatch
from qstore.repository.sequences import Operations, in_sequence

BATCH = 1000

TURN = 0.5
"""On SQLite, the seconds of deleting after which other writers get their turn."""

PAUSE = 0.12
"""Longer than the 0.1 s after which a waiting writer of SQLite tries again."""


def delete_prefix(database: Database, operations: LocalKvOperations, prefix: str, spared: tuple[str, ...] = ()) -> int:
    """Return the number of live keys. qstore's own keys stay, and so do those with one of the `spared` prefixes."""
    spared = (OWN_PREFIX, *spared)
    if database.is_callers:
        return database.write(_delete_in_one_transaction, operations, prefix, spared)
    turn = _turn_on(database)
    return in_sequence(_delete_in_batches(database.read, database.write, operations, prefix, spared, turn))


def purge_expired(database: Database, operations: LocalKvOperations) -> int:
    """Return the number of deleted keys."""
    if database.is_callers:
        return database.write(operations.purge_expired)
    return in_sequence(_purge_in_batches(database, operations))


class _Turn:
    """The time for which batches follow each other without a pause."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._ends_at = time.monotonic() + seconds

    def pause_if_over(self, *, is_async: bool) -> Operations[None]:
        if time.monotonic() >= self._ends_at:
            sleep = asyncio.sleep if is_async else time.sleep
            yield sleep(PAUSE)
            self._ends_at = time.monotonic() + self._seconds


def _turn_on(database: Database) -> _Turn:
    return _Turn(TURN if database.dialect == "sqlite" else math.inf)


def _delete_in_one_transaction(
    tx: Transaction, operations: LocalKvOperations, prefix: str, spared: tuple[str, ...]
) -> int:
    def run(operation: Callable[..., Any], *args: object) -> Any:
        return operation(tx, *args)

    return in_sequence(_delete_in_batches(run, run, operations, prefix, spared, _Turn(math.inf)))


def _delete_in_batches(
    read: Callable[..., Any],
    write: Callable[..., Any],
    operations: LocalKvOperations,
    prefix: str,
    spared: tuple[str, ...],
    turn: _Turn,
) -> Operations[int]:
    count = 0
    start = prefix.encode()
    while True:
        reading = read(operations.keys_from, prefix, start, BATCH + 1)
        found = yield reading
        keys = [key.decode(errors="surrogateescape") for key in found[:BATCH]]
        deleted: int = yield write(operations.delete_many, [key for key in keys if not key.startswith(spared)])
        count += deleted
        if len(found) <= BATCH:
            return count
        start = found[BATCH]
        yield from turn.pause_if_over(is_async=isawaitable(reading))


def _purge_in_batches(database: Database, operations: LocalKvOperations) -> Operations[int]:
    count = 0
    after = 0
    turn = _turn_on(database)
    while True:
        writing = database.write(operations.purge_batch, after, BATCH)
        batch: PurgedBatch = yield writing
        count += batch.deleted
        if not batch.is_full:
            return count
        after = batch.last_rowid
        yield from turn.pause_if_over(is_async=isawaitable(writing))
