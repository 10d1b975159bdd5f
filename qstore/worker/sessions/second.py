"""Lets the commits of a scoped session's second session count as those of a task that has not chosen `atomic`."""

from typing import Any, override

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import SessionTransaction

from qstore.worker.delivery import Delivery
from qstore.worker.sessions.base import LeaseOfSession
from qstore.worker.sessions.ordinary import OrdinarySession
from qstore.worker.store.gaps import Gaps


class SecondSession(OrdinarySession):
    """Tracks a second session until it is removed, and is a member of `tracked` for that long.

    A commit stores the mark only if that cannot disturb the task's other sessions. Otherwise, the worker remembers the
    commit, so that only a crash repeats it.
    """

    def __init__(
        self, session: Any, engine: Engine, delivery: Delivery, lease: LeaseOfSession, gaps: Gaps, tracked: set[Any]
    ) -> None:
        super().__init__(session, engine, delivery, lease, gaps, locks_first=False)
        self._tracked = tracked
        tracked.add(self)

    @override
    def after_begin(self, transaction: SessionTransaction, connection: Connection) -> None:
        has_no_commits = self._reaches_queue(connection) and self._backend.will_autocommit(connection)
        if not has_no_commits:
            super().after_begin(transaction, connection)

    @override
    def _renew_or_ack(self) -> None:
        written = [connection for connection, writes in self._writes.items() if writes.exist()]
        if any(map(self._can_store_mark, written)):
            super()._renew_or_ack()
        else:
            self._is_writing = bool(written)

    def _can_store_mark(self, written: Connection) -> bool:
        """Whether a connection that has written can change the message without a wait or a conflict.

        The main session can hold SQLite's write lock, or a snapshot in which its ack would meet the changed message.
        """
        if not self._reaches_queue(written):
            return False
        return self._backend.has_write_lock or not self._backend.has_snapshot(written)

    @override
    def detach(self) -> None:
        super().detach()
        self._tracked.remove(self)
