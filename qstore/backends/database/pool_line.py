"""Gives the connections of a small pool to the operations in their order of arrival.

In SQLAlchemy's pool, a caller that returns a connection can take it again before the woken caller runs. The woken
caller then waits behind all others again.
"""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakSet

from sqlalchemy import QueuePool
from sqlalchemy.exc import TimeoutError as PoolTimeout

from qstore.backends.database.watcher import release

FIXED_POOL = "qstore_fixed_pool"
"""The execution option of a sync engine that only qstore uses, and whose pool has no overflow."""


class PoolLine:
    """The operations that use a pool or wait for it. As many of the oldest may run as the pool has connections.

    It has no mutex, because a signal handler can start an operation. Each step on the list is atomic.
    """

    def __init__(self, pool: QueuePool) -> None:
        self._size = pool.size()
        self._timeout = pool.timeout()
        self._tickets: list[threading.Lock] = []
        """A lock for each operation, which is released to wake it."""
        _lines.add(self)

    def reset(self) -> None:
        """Forget the operations of the parent, in a forked child."""
        self._tickets = []

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Wait until a connection is free for this operation, at most for the timeout of the pool."""
        tickets = self._tickets
        ticket = threading.Lock()
        ticket.acquire()
        try:
            tickets.append(ticket)
            if ticket not in tickets[: self._size]:
                self._wait(ticket)
            yield
        finally:
            tickets.remove(ticket)
            for oldest in tickets[: self._size]:
                release(oldest)

    def _wait(self, ticket: threading.Lock) -> None:
        is_woken = ticket.acquire(timeout=self._timeout)
        if not is_woken:
            raise PoolTimeout(f"All {self._size} connections (pool_size) were in use for {self._timeout:g} s")


_lines = WeakSet[PoolLine]()


def _reset_lines() -> None:
    for line in _lines:
        line.reset()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_lines)
