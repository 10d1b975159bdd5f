"""Applies a worker's rules for real commits to a task in `tasks.drain` that has not chosen `atomic`."""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import cast, override

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

from qstore.backends import commit_writes
from qstore.backends.identity import Identity
from qstore.backends.writes import SavepointWrites, count_writes
from qstore.tasks.current import CurrentMessage, set_last_attempt
from qstore.tasks.testing.savepoints import Savepoints
from qstore.worker.commit_rules import CommitRefused, CommitRules, TransactionOfAround
from qstore.worker.sessions.base import has_unwritten_changes
from qstore.worker.sessions.kept_locks import KeptLocks


class _Commit(Enum):
    """What the task's `commit()` would be in a worker."""

    HELD = auto()
    OF_READS = auto()
    OF_WRITES = auto()


class CommittingSavepoints(Savepoints):
    """Savepoints in which a later error does not undo the task's `commit()`."""

    def __init__(self, session: Session, connection: Connection, message: CurrentMessage, locks: KeptLocks) -> None:
        super().__init__(session, connection, atomic=True, has_watches=False)
        self._message = message
        self._locks = locks
        self.has_committed = False
        """Whether the task has committed a write."""
        self._commit_kind = _Commit.HELD
        self._rules: CommitRules | None = None
        self._writes: dict[Connection, SavepointWrites] = {}
        """The connections that a worker's session would have now."""
        self._closed: SessionTransaction | None = None
        """The savepoint with the changes that `close()` has kept. It stays open, because they are not committed."""

    @property
    def refusal(self) -> CommitRefused | None:
        """Why the call is dead, even if the task has caught that error."""
        return None if self._rules is None else self._rules.refusal

    @override
    @contextmanager
    def in_place_of_commits(self) -> Iterator[None]:
        event.listen(self._session, "after_begin", self._track)
        try:
            with super().in_place_of_commits():
                try:
                    yield
                finally:
                    self._end_rules()
        finally:
            event.remove(self._session, "after_begin", self._track)
            self._forget_connections()

    @override
    def start_task(self) -> None:
        of_around = TransactionOfAround(self._session, lambda: list(self._writes)) if self._writes else None
        self._rules = CommitRules(self._session, lambda: cast("Identity", self._identity), of_around)

    @override
    def commit_after_task(self) -> None:
        if self._rules is not None:
            self._rules.repeat_refusal()
        if not has_unwritten_changes(self._session):  # a worker would not use the session again
            self._end_rules()
        super().commit_after_task()
        self._end_rules()

    def keep_commits(self) -> None:
        """After an error, undo only what has followed the task's last commit."""
        self._end_rules()
        if self._closed is not None:
            self._transaction_savepoint = self._closed
            self._closed = None
        self.rollback()
        self._is_kept = True

    @override
    def commit(self) -> None:
        rules = self._rules
        if rules is None:  # a commit of `around` or of middleware
            super().commit()
            return
        self._commit_kind = _Commit.HELD
        with commit_writes.last_before_commit(self._session, lambda _: self._examine(rules)):
            listener_error = self._release_transaction()
        if self._commit_kind is not _Commit.HELD:
            if self._commit_kind is _Commit.OF_WRITES:
                self.has_committed = True
                self._is_kept = True
                set_last_attempt(self._message, is_last=True)
            rules.note_commit()
            self._end_real_transaction()
            self._locks.release_kept()
            if self._session.expire_on_commit:  # the end of a savepoint expires nothing
                self._session.expire_all()
        self._begin_next()
        if listener_error is not None:
            raise listener_error

    def _examine(self, rules: CommitRules) -> None:
        """After the listeners of `before_commit`, find the kind of the commit. It can release several savepoints."""
        if self._commit_kind is _Commit.HELD:
            if rules.holds_commit():
                return
            self._commit_kind = _Commit.OF_READS
        commit_writes.write_pending(self._session)
        for connection, writes in self._writes.items():
            has_written = rules.examine(writes).has_written if connection is self._connection else writes.exist()
            if has_written:
                self._commit_kind = _Commit.OF_WRITES

    @override
    def rollback(self) -> None:
        if self._closed is None:
            self._forget_connections()
        super().rollback()

    @override
    def _close(self) -> None:
        if self._rules is None or not self._session.is_active:
            super()._close()
            return
        self._session.flush()
        if self._rules.of_around is not None:
            self._rules.of_around.note_close()
        if self._closed is None:
            self._closed = self._transaction_savepoint
        else:
            self._transaction_savepoint.commit()
        self._begin_next()

    @override
    def _release_transaction(self) -> Exception | None:
        listener_error = super()._release_transaction()
        closed = self._closed
        if closed is None:
            return listener_error
        self._closed = None
        self._transaction_savepoint = closed
        return self._release(closed) or listener_error

    @override
    def _end_real_transaction(self) -> None:
        super()._end_real_transaction()
        self._forget_connections()

    @override
    def _begin_next(self) -> None:
        super()._begin_next()
        if self._rules is not None and self._rules.of_around is not None:
            self._rules.of_around.note_end()

    def _track(self, _session: Session, _transaction: SessionTransaction, connection: Connection) -> None:
        if connection not in self._writes:
            self._writes[connection] = SavepointWrites(connection)
            count_writes(connection)

    def _forget_connections(self) -> None:
        while self._writes:
            _, writes = self._writes.popitem()
            writes.end()

    def _end_rules(self) -> None:
        if self._rules is not None:
            self._rules.end()
