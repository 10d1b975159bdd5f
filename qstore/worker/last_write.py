"""The rule for a task or handler that has not chosen `atomic`: its commit is its last write, and survives its error.

The commit is held back until the task ends. Code that goes on writing, or is retried, expects a real commit: it shows a
status to others, or marks each mail that it has sent.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Engine, event
from sqlalchemy.orm import Session

from qstore.backends.writes import is_write_of_application
from qstore.queues.reasons import with_advice
from qstore.worker.outages import is_conflict, is_outage
from qstore.worker.outcomes import LeaseLost, describe


class WriteAfterCommit(BaseException):
    """Ends the task. `except Exception` does not catch it, so a loop cannot go on without its marks."""

    def __init__(self) -> None:
        super().__init__("by default, a task's commit must be its last write, but this task has changed rows after it")


class LastWrite:
    """Refuses the application's writes in one run of a task, from a committed write until the task ends."""

    is_committed = False
    """Whether the task has called `commit()` after a write."""
    _has_ended = False
    _has_refused = False

    def note_commit(self) -> None:
        """Note that the task has committed a write."""
        self.is_committed = True

    def watch(self, connection: Connection) -> None:
        """After the commit, check the statements of a connection."""
        if not self.is_committed:
            return
        if connection not in _watched:  # in `before_cursor_execute`, the refusal would invalidate the connection
            event.listen(connection, "before_execute", _check_statement)
        _watched[connection] = self

    def check(self, statement: object) -> None:
        """Raise WriteAfterCommit for an INSERT, UPDATE or DELETE of the application."""
        if not self._has_ended and is_write_of_application(statement):
            self._has_refused = True
            raise WriteAfterCommit

    def check_return(self, session: Session) -> None:
        """When the task has returned, refuse the changes that it has left, and repeat a refusal that it has caught."""
        if self._has_ended or not self.is_committed:
            return
        if self._has_refused:
            raise WriteAfterCommit
        session.flush()
        self.end()

    @contextmanager
    def closing(self, session: Session) -> Iterator[None]:
        """Check the task's own changes, and allow those of listeners in the commit that stands for its `close()`."""
        session.flush()
        has_ended = self._has_ended
        self._has_ended = True
        try:
            yield
        finally:
            self._has_ended = has_ended

    def end(self) -> None:
        """Allow writes again. The application's listeners can write at the worker's commit."""
        self._has_ended = True


_watched: WeakKeyDictionary[Connection, LastWrite] = WeakKeyDictionary()
"""In `tasks.drain`, many runs share a connection, and so its listener."""


def _check_statement(connection: Connection, statement: object, *_: object) -> None:
    _watched[connection].check(statement)


def is_own_error(error: BaseException, engine: Engine) -> bool:
    """Whether an error, or any member of a group, is the task's own, and no interruption. `engine` has the queue."""
    if isinstance(error, BaseExceptionGroup):
        return any(is_own_error(member, engine) for member in error.exceptions)
    if isinstance(error, LeaseLost) or not isinstance(error, (Exception, SystemExit, WriteAfterCommit)):
        return False
    return not (is_conflict(error) or is_outage(error, engine, follows_causes=True))


def reason_for(error: BaseException, advice: str) -> str:
    """Return the reason of the dead letter. `advice` says what has become of the commits."""
    return with_advice(describe(error), advice)
