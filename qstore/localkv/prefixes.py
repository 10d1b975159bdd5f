"""Deletes the keys with a prefix, in batches."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from qstore.backends.database.database import Database
from qstore.backends.database.transaction import Transaction
from qstore.localkv.arguments import OWN_PREFIX
from qstore.localkv.interface import LocalKvOperations
from qstore.repository.sequences import Operations, in_sequence

BATCH = 1000


def delete_prefix(database: Database, operations: LocalKvOperations, prefix: str) -> int:
    """Return the number of live keys. On an engine, other writers get their turn while the next batch is read."""
    if database.is_callers:
        return database.write(_in_one_transaction, operations, prefix)
    return in_sequence(_in_batches(database.read, database.write, operations, prefix))


def _in_one_transaction(tx: Transaction, operations: LocalKvOperations, prefix: str) -> int:
    def run(operation: Callable[..., Any], *args: object) -> Any:
        return operation(tx, *args)

    return in_sequence(_in_batches(run, run, operations, prefix))


def _in_batches(
    read: Callable[..., Any], write: Callable[..., Any], operations: LocalKvOperations, prefix: str
) -> Operations[int]:
    count = 0
    start = prefix.encode()
    while True:
        found = yield read(operations.keys_from, prefix, start, BATCH + 1)
        keys = [key.decode(errors="surrogateescape") for key in found[:BATCH]]
        deleted: int = yield write(operations.delete_many, [key for key in keys if not key.startswith(OWN_PREFIX)])
        count += deleted
        if len(found) <= BATCH:
            return count
        start = found[BATCH]
