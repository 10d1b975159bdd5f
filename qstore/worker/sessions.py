"""The sessions of handlers. An attempt gets one only if it needs one, and the ack joins it only if it was used."""

from __future__ import annotations

from functools import partial
from typing import Any

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session

from qstore.backends.zope import transaction_manager
from qstore.repository import engine_behind
from qstore.worker.atomic_session import AtomicSession, LeaseLost
from qstore.worker.consumer import STALE, Consumer
from qstore.worker.delivery import Delivery
from qstore.worker.journal import Journal
from qstore.worker.leases import Leases
from qstore.worker.ordinary_session import commit_for_listeners
from qstore.worker.runtime import Runtime
from qstore.worker.settings import Settings
from qstore.worker.write_turns import WriteTurns

COMMIT_EVENTS = ("before_commit", "after_commit", "after_transaction_create", "after_transaction_end")
"""The events of a commit without changes."""


class Sessions:
    """What the sessions of one queue's handlers share."""

    def __init__(
        self,
        settings: Settings,
        runtime: Runtime,
        consumer: Consumer,
        turns: WriteTurns,
        leases: Leases,
        journal: Journal,
    ) -> None:
        self.runtime, self.turns, self.leases = runtime, turns, leases
        self._consumer, self._journal = consumer, journal
        self.factory = settings.session
        self.is_scoped = hasattr(self.factory, "remove")
        self._sample = None if self.is_scoped else _sync_session(self.factory())
        """A session that is never used. It also has the listeners that are added to its class later."""

    @property
    def is_always_needed(self) -> bool:
        """Whether an attempt needs a session although its handler has not asked for one."""
        return self._sample is None or _watches_commits(self._sample)

    def engine_of(self, session: Any) -> Engine:
        """Return the session's engine for the queue. InvalidInput if that is on another database."""
        return engine_behind(self._consumer.queue.repository.within(session))

    def ack(self, delivery: Delivery, connection: Connection) -> None:
        """Ack a message in the transaction of its handler, and record its success there."""
        if not delivery.decide():
            raise LeaseLost
        try:
            self._journal.ack_in_session(self._consumer, delivery, connection)
        except STALE as error:
            raise LeaseLost from error


class AttemptSession:
    """The session of one run of a handler."""

    def __init__(self, sessions: Sessions, delivery: Delivery) -> None:
        self._sessions, self._delivery = sessions, delivery
        self._session: Any = None
        self._atomic: AtomicSession | None = None
        self._cancel = delivery.interrupt

    @property
    def holds_write_lock(self) -> bool:
        """Whether the session has SQLite's write lock."""
        return self._atomic is not None and self._atomic.holds_write_lock

    def begin(self) -> None:
        """Prepare for the handler. It can use a scoped session without asking for it."""
        if self._sessions.is_scoped:
            self.get()

    def get(self) -> Any:
        """Return the session."""
        if self._session is None:
            sessions, delivery = self._sessions, self._delivery
            session = self._session = sessions.factory()
            before_snapshot = partial(sessions.leases.hold_until_timeout, delivery)
            self._atomic = AtomicSession(
                session, sessions.engine_of(session), delivery, sessions.turns, before_snapshot
            )
            delivery.interrupt = self._cancel or self._atomic.abort  # Python cannot stop a thread
            self._atomic.begin()
        return self._session

    def commit(self) -> None:
        """After the handler, commit. If this includes the ack, the delivery has succeeded."""
        sessions, atomic = self._sessions, self._atomic
        if atomic is not None and atomic.is_used:
            connection = atomic.flush()  # it can wait for locks, so `timeout` and `grace` still apply
            sessions.ack(self._delivery, connection)
            atomic.commit()
        elif self._session is not None or sessions.is_always_needed:
            self._commit_unused()

    def close(self) -> None:
        """Roll back what is not committed, and return the connection."""
        if self._session is None:
            return
        self._delivery.interrupt = self._cancel
        try:
            _sync_session(self._session).close() if self._atomic is None else self._atomic.close()
        finally:
            if self._sessions.is_scoped:
                self._sessions.runtime.finish(self._sessions.factory.remove())

    def _commit_unused(self) -> None:
        sessions, delivery = self._sessions, self._delivery
        atomic, self._atomic = self._atomic, None
        if atomic is None:
            self._session = sessions.factory()
        else:
            atomic.detach()
        if _watches_commits(session := _sync_session(self._session)):
            if delivery.is_abandoned:
                raise LeaseLost
            commit_for_listeners(session, sessions.engine_of(self._session), delivery, partial(sessions.ack, delivery))


def _sync_session(session: Any) -> Session:
    found: Session = getattr(session, "sync_session", session)
    return found


def _watches_commits(session: Session) -> bool:
    """Whether code of the application runs at a commit without changes."""
    for name in COMMIT_EVENTS:
        for listener in getattr(session.dispatch, name):
            if not getattr(listener, "__module__", "").startswith("qstore."):
                return True
    return type(session).commit is not Session.commit or transaction_manager(session) is not None
