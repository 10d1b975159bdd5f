"""Polls and watches several queues at once, for a worker whose queues share threads."""

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

from qstore.backends.database.transaction import Transaction
from qstore.backends.database.waits import EndableWait, Wait
from qstore.backends.database.watcher import seconds_until_due
from qstore.backends.sql import Statement
from qstore.repository import AsyncRepository, Repository
from qstore.repository.connections import _sync_of

_statement = lru_cache(maxsize=32)(Statement)


def seconds_until_messages(repositories: Sequence[Repository[Any] | AsyncRepository]) -> list[float]:
    """Return the seconds until the next message of each queue is due. One statement covers all queues of a database.

    A time can be too early, but never too late. For async repositories, await the result.
    """
    queues = [_sync_of(repository) for repository in repositories]
    first_dues = [(repository._database.context, repository._operations.FIRST_DUE) for repository in queues]

    def read(tx: Transaction) -> list[float]:
        return seconds_until_due(first_dues, lambda sql: tx.rows(_statement(sql))[0])

    return queues[0]._database.read(read)


def watch(
    repository: Repository[Any] | AsyncRepository,
    wait: EndableWait,
    notify: Callable[[], object],
    pause: float,
    *args: int,
) -> None:
    """Call a function when a queue may have a message, as `Database.watch` does. `args` go to `count_available`."""
    queue = _sync_of(repository)
    operations = queue._operations
    queue._database.watch(Wait(wait, operations.count_available, operations.FIRST_DUE, args, wait), notify, pause)
