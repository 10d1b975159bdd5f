"""The handler's session: whatever the handler does with it stays inside one transaction, which the worker commits.

The session connects as usual. The worker then takes this connection and its transaction over. The handler's first
`commit()` only flushes, and each later transaction of the session is a savepoint.

For this, the worker edits `SessionTransaction._connections`. It maps a connection and its engine to the connection,
its transaction, whether the session commits it, and whether the session closes the connection. The public way is to
bind the session to a connection. But that takes a connection of the pool before the handler needs one, runs the
listeners of `after_commit` before the real commit, and is ignored by `binds=` and Flask-SQLAlchemy.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any

from sqlalchemy import Connection, Engine, event
from sqlalchemy.orm import Session, SessionTransaction

from qstore.backends.database.errors import ERRORS, translating_errors
from qstore.backends.postgresql.engine import uses_autocommit
from qstore.backends.sqlite.host_transaction import is_in_transaction, rolled_back_if_commit_fails, take_write_lock
from qstore.backends.zope import announce_write, current_transaction, transaction_manager
from qstore.errors import InvalidInput, QstoreError
from qstore.worker.delivery import Delivery
from qstore.worker.write_turns import WriteTurns
from qstore.write_session import lock_new_transaction

ENDED = (
    "the transaction of the handler's session has ended early. SQLite rolls it back after some errors, such as a full"
    " disk, which the handler must not ignore. The handler may commit the session, but not its connection"
)

NO_TRANSACTIONS = (
    "expected sessions with transactions, found AUTOCOMMIT, which commits the changes of a handler also if it fails"
)


class LeaseLost(Exception):
    """The worker no longer has the message, so the changes of the handler are not committed."""


class AtomicSession:
    """The transaction of one attempt.

    `session`: a Session or an AsyncSession. `engine`: its engine for the queue's database. `before_snapshot` is called
    before the first statement of a transaction with snapshot isolation.
    """

    def __init__(
        self, session: Any, engine: Engine, delivery: Delivery, turns: WriteTurns, before_snapshot: Callable[[], None]
    ) -> None:
        self._given, self._engine, self._delivery, self._turns = session, engine, delivery, turns
        self._session: Session = getattr(session, "sync_session", session)
        self._before_snapshot = before_snapshot
        self._zope = transaction_manager(self._session)
        """The transaction manager, if zope.sqlalchemy manages the session. Only it may commit the session."""
        self._connection: Connection | None = None
        self._root: Any = None
        self._handing_over = threading.Lock()
        """Held while the connection is given up, which the thread that abandons the handler can do too."""
        self._has_committed = self._has_returned = self._is_closed = False
        self.holds_write_lock = False
        _open[self._session] = self
        for each in {session, self._session}:
            each.close = partial(self._close_by_handler, each)

    def begin(self) -> None:
        """Prepare for the handler. Call `close` also if this fails."""
        engine = self._engine
        if engine.name == "postgresql" and _has_snapshot(engine):  # a listener can run the first statement
            self._before_snapshot()
        # `around` can have used a scoped session already.
        if (begun := self._session.get_transaction()) is not None and engine in _connections(begun):
            self._after_begin(self._session, begun, _connections(begun)[engine][0])

    @property
    def is_used(self) -> bool:
        """Whether the handler has left anything in its session."""
        return self._connection is not None or self._session.in_transaction()

    def flush(self) -> Connection:
        """Write the changes of a handler that has returned, and return the connection for the ack."""
        self._has_returned, session = True, self._session
        if self._zope is not None and current_transaction(self._zope) is None:
            self._zope.begin()
        if not session.in_transaction():
            session.begin()
        session.flush()
        connection = self._connection
        if connection is None:
            return session.connection(bind_arguments={"bind": self._engine})
        if not self._root.is_active or (self.holds_write_lock and not is_in_transaction(connection)):
            raise QstoreError(ENDED)
        return connection

    def commit(self) -> None:
        """Commit the transaction, with the listeners of the session."""
        transaction = self._session.get_transaction()
        if self._connection is not None and transaction is not None:
            self._join(transaction, _Commit(self._connection, self._root, self._delivery), commits=True)
        (self._session if self._zope is None else self._zope).commit()
        self._delivery.succeed()

    def detach(self) -> None:
        """Make the session an ordinary one again."""
        self._is_closed = True
        del _open[self._session]
        for each in {self._given, self._session}:
            del each.close

    def close(self) -> None:
        """Roll back what is not committed, and return the connection."""
        self.detach()
        try:
            if self._zope is not None and current_transaction(self._zope) is not None:
                self._zope.abort()
            self._session.close()
        finally:
            self._release()

    def abort(self) -> None:
        """From another thread, roll back on SQLite, and make the later writes of the abandoned handler fail.

        They would take the lock again or, with some engines, be committed at once. Do not close the connection: if the
        handler's thread is using it, the process crashes. That thread closes it, because the pool no longer has it.
        """
        with self._handing_over, suppress(*ERRORS):
            if self._connection is None or not self.holds_write_lock:
                return  # a handler that waits for the lock notices by itself that it was abandoned
            self._connection.detach()
            driver = self._connection.connection
            driver.cursor().execute("PRAGMA query_only = ON")
            driver.rollback()
        self._turns.release(self._delivery)

    def _after_begin(self, session: Session, transaction: SessionTransaction, connection: Connection) -> None:
        if self._zope is not None and not transaction.nested:
            # zope.sqlalchemy discards changes by closing the session, which here would keep them.
            announce_write(session)
            self._zope.get().addBeforeAbortHook(session.rollback)
        if transaction.nested or connection is self._connection:
            return
        _, root, _, is_own = _connections(transaction)[connection]
        if connection.engine is not self._engine or not is_own:  # another database of `binds=`
            lock_new_transaction(session, transaction, connection)
            return
        self._connection, self._root = connection, root
        self._join(transaction, root, commits=False)
        if connection.dialect.name == "sqlite":
            if self._turns.take(self._delivery):
                with translating_errors(connection.engine):
                    take_write_lock(connection)
            self.holds_write_lock = True
            if self._delivery.is_abandoned:  # it must not block other writers if it hangs
                self.abort()
                raise LeaseLost
        elif uses_autocommit(connection):
            raise InvalidInput("session", NO_TRANSACTIONS)
        elif not self._has_returned and _has_snapshot(connection):
            self._before_snapshot()

    def _after_end(self, session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is not None or self._connection is None or self._has_committed or self._has_returned:
            return
        if self._root.is_active:
            self._has_committed = True
            event.listen(session, "after_transaction_create", self._after_create)
        else:  # a rollback before the first commit
            self._release()

    def _after_create(self, _session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is None and not self._is_closed:
            # No statement can run here: an AsyncSession also begins a transaction in `add`, which is not awaited.
            # The docstring of the module says why this uses a private attribute.
            transaction._connections = _JoinedAtFirstUse(self._engine, lambda: self._go_on(transaction))

    def _go_on(self, transaction: SessionTransaction) -> None:
        """Let a transaction after the handler's first commit use the connection."""
        if (connection := self._connection) is not None:
            inner = self._root if self._has_returned else connection.begin_nested()
            self._join(transaction, inner, commits=not self._has_returned)
            self._session.dispatch.after_begin(self._session, transaction, connection)

    def _join(self, transaction: SessionTransaction, inner: Any, *, commits: bool) -> None:
        entries = _connections(transaction)
        entries[self._connection] = entries[self._engine] = self._connection, inner, commits, False

    def _release(self) -> None:
        with self._handing_over:
            connection, self._connection, self.holds_write_lock = self._connection, None, False
        try:
            if connection is not None:
                connection.close()
        finally:
            self._turns.release(self._delivery)

    def _close_by_handler(self, session: Any) -> Any:
        """In place of `session.close()`, which would drop changes. It keeps them, except during an exception."""
        has_failed = sys.exception() is not None
        if session is self._session:
            return self._end_transaction(session, has_failed=has_failed)
        return session.run_sync(self._end_transaction, has_failed=has_failed)

    def _end_transaction(self, session: Session, *, has_failed: bool) -> None:
        if has_failed or not session.is_active:
            session.expunge_all()  # as after `close`, the objects keep their values
            session.rollback()
        elif session.in_transaction():
            expires, session.expire_on_commit = session.expire_on_commit, False
            try:
                session.commit()
            finally:
                session.expire_on_commit = expires
        session.expunge_all()


_open: dict[Session, AtomicSession] = {}
"""The sessions of running handlers. Listeners on each of them would add a tenth to the time of a quick handler."""


@cache
def listen_to_sessions() -> None:
    """Let `AtomicSession` follow its session. Not at import: a process without a worker needs no listeners."""
    event.listen(Session, "after_begin", _after_begin)
    event.listen(Session, "after_transaction_end", _after_end)


def _after_begin(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    if session in _open:
        _open[session]._after_begin(session, transaction, connection)


def _after_end(session: Session, transaction: SessionTransaction) -> None:
    if session in _open:
        _open[session]._after_end(session, transaction)


def _connections(transaction: SessionTransaction) -> dict[Any, Any]:
    return transaction._connections  # there is no public way: see the docstring of the module


def _has_snapshot(bind: Engine | Connection) -> bool:
    default = getattr(bind.dialect, "default_isolation_level", None)  # it is known after the first connection
    level = bind.get_execution_options().get("isolation_level") or default
    return str(level).upper().replace("_", " ") in ("REPEATABLE READ", "SERIALIZABLE")


class _JoinedAtFirstUse(dict[Any, Any]):
    """The connections of a session's transaction. Before it connects to an engine, the session looks it up here."""

    def __init__(self, engine: Engine, join: Callable[[], None]) -> None:
        self._engine, self._join = engine, join

    def __contains__(self, bind: object) -> bool:
        if bind is self._engine and not super().__contains__(bind):
            self._join()
        return super().__contains__(bind)


class _Commit:
    """The worker's transaction. It notes its commit, because a listener can raise an exception afterwards."""

    def __init__(self, connection: Connection, transaction: Any, delivery: Delivery) -> None:
        self._connection, self._transaction, self._delivery = connection, transaction, delivery

    def commit(self) -> None:
        with translating_errors(self._connection.engine), rolled_back_if_commit_fails(self._connection):
            self._transaction.commit()
        self._delivery.succeed()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transaction, name)
