"""The base classes of both queues. A method that is the same for both is written here, once."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar, TypeVarTuple

from qstore.backends.database.first_due import FirstDue
from qstore.backends.database.transaction import Transaction
from qstore.backends.database.watcher import CountAvailable, EndableWait, Wait
from qstore.repository import AsyncRepository, OperationsT, Repository
from qstore.validation import Seconds, seconds

Ts = TypeVarTuple("Ts")
T = TypeVar("T")


class QueueRepository(Repository[OperationsT]):
    """The repository of a queue."""

    @property
    def name(self) -> str:
        """The name of the queue. A queue without one is called like its store: `transport` or `localqueue`."""
        return self._context.naming.queue or self._context.names.store

    def _take(
        self,
        wait: Seconds,
        messages: tuple[CountAvailable, FirstDue, *tuple[Any, ...]],
        operation: Callable[[Transaction, *Ts], T],
        *args: *Ts,
        undo: Callable[[Transaction, T], object],
    ) -> T:
        """Run an operation that takes messages. If there are none, wait.

        `messages`: the operation that counts the available messages, when the next one is due, and the arguments of
        the operation.
        """
        if (type(wait) is int and wait == 0) or not (duration := seconds("wait", wait)):
            return self._database.write(operation, *args, undo=undo)
        waiting = Wait(duration, messages[0], messages[1], messages[2:], wait if type(wait) is EndableWait else None)
        return self._database.take(waiting, operation, *args, undo=undo)


class AsyncQueueRepository(AsyncRepository):
    """The async twin of a queue's repository."""

    _sync: QueueRepository[Any]

    @property
    def name(self) -> str:
        """The name of the queue. A queue without one is called like its store: `transport` or `localqueue`."""
        return self._sync.name
