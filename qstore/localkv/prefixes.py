"""Deletes the keys with a prefix, in batches."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from inspect import isawaitable
from typing import Any

from qstore.backends.database.database import Database
from qstore.backends.database.transaction import Transaction
from qstore.localkv.arguments import OWN_PREFIX
from qstore.localkv.interface import LocalKvOperations
from qstore.repository.sequences import Operations, in_sequence

BATCH = 1000

TURN = 0.5
"""On SQLite, the seconds of deleting after which other writers get their turn."""

PAUSE = 0.12
"""Longer than the 0.1 s after which a waiting writer of SQLite tries again."""


def delete_prefix(database: Database, operations: LocalKvOperations, prefix: str) -> int:
    """Return the number of live keys."""
    if database.is_callers:
        return database.write(_in_one_transaction, operations, prefix)
    turn = TURN if database.dialect == "sqlite" else math.inf
    return in_sequence(_in_batches(database.read, database.write, operations, prefix, turn))


def _in_one_transaction(tx: Transaction, operations: LocalKvOperations, prefix: str) -> int:
    def run(operation: Callable[..., Any], *args: object) -> Any:
        return operation(tx, *args)

    return in_sequence(_in_batches(run, run, operations, prefix, turn=math.inf))


def _in_batches(
    read: Callable[..., Any], write: Callable[..., Any], operations: LocalKvOperations, prefix: str, turn: float
) -> Operations[int]:
    count = 0
    start = prefix.encode()
    pause_at = time.monotonic() + turn
    while True:
        reading = read(operations.keys_from, prefix, start, BATCH + 1)
        found = yield reading
        keys = [key.decode(errors="surrogateescape") for key in found[:BATCH]]
        deleted: int = yield write(operations.delete_many, [key for key in keys if not key.startswith(OWN_PREFIX)])
        count += deleted
        if len(found) <= BATCH:
            return count
        start = found[BATCH]
        if time.monotonic() >= pause_at:
            sleep = asyncio.sleep if isawaitable(reading) else time.sleep
            yield sleep(PAUSE)
            pause_at = time.monotonic() + turn
