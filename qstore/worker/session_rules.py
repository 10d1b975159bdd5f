"""The rules for the session of a task or handler without `atomic=False`, in a worker and in `tasks.drain`.

It must not close the session with uncommitted changes. SQLAlchemy would drop them, but a task needs no commit, so
qstore cannot know whether the task wants them. And it must not end its transaction without the session, because that
would store changes without the ack. `commit_rules.py` has the further rules for real commits.
"""

import sys
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NoReturn

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session

from qstore.backends import commit_writes
from qstore.backends.tracking import Baseline, tracker_of
from qstore.queues.reasons import with_advice

CLOSED_BY_TASK = (
    "the task has closed its session with uncommitted changes, which were rolled back. Leave out the close(), the"
    " remove() or the `with` block, or call commit() or rollback() first"
)

CLOSED_BY_HANDLER = (
    "the handler has closed its session with uncommitted changes, which were rolled back. To keep them, leave out the"
    " close(), the remove() or the `with` block. To drop them, call rollback() first"
)

ENDED_WITHOUT_SESSION = (
    "the task or handler has ended its transaction without its session, as by connection().commit(), executescript(),"
    " or a `with` block of the connection. Use only the session's commit() and rollback(), or pass atomic=False"
)

CLOSING_METHODS = ("close", "reset")


class Refused(BaseException):
    """Makes a dead letter. `except Exception` does not catch it, so a loop cannot go on without its changes."""

    def __init__(self, reason: str, advice: str | None = None) -> None:
        self.reason = reason
        super().__init__(reason if advice is None else with_advice(reason, advice))


class SessionRules:
    """Applies these rules in one run, and keeps its refusal. `connections` returns those of the session."""

    refusal: Refused | None = None
    """Why the message is dead, even if the task has caught that error."""
    is_in_task = False
    """False while `around`, middleware or the worker has the session."""
    _start = Baseline()
    """Since then, the changes are the task's own and uncommitted."""
    _earlier_deferred = 0
    _objects_of_around: Collection[int] = ()
    """The ids of the objects that `around` or middleware has changed, and not flushed."""
    _flushes_only_those = False
    _is_listening = False

    def __init__(self, session: Session, connections: Callable[[], Collection[Connection]], *, is_task: bool) -> None:
        self._session = session
        self._connections = connections
        self._is_task = is_task

    def refuse(self, reason: str, advice: str | None = None) -> NoReturn:
        """End the task."""
        self.refusal = self.refusal or Refused(reason, advice)
        raise self.refusal

    def repeat_refusal(self) -> None:
        """Raise a refusal again, which the task has caught."""
        if self.refusal is not None:
            raise self.refusal

    def start_task(self, *, is_session_used: bool) -> None:
        """Called just before the task. The changes until now are those of `around` and of middleware."""
        self.is_in_task = True
        if is_session_used:
            self.restart()
            self._objects_of_around = _changed_objects(self._session)
        if self._objects_of_around:
            event.listen(self._session, "before_flush", self._before_flush)
            event.listen(self._session, "after_flush_postexec", self._after_flush)
            self._is_listening = True

    def end_task(self) -> None:
        """Called when the task has returned or failed."""
        self.is_in_task = False
        if self._is_listening:
            self._is_listening = False
            event.remove(self._session, "before_flush", self._before_flush)
            event.remove(self._session, "after_flush_postexec", self._after_flush)

    def restart(self) -> None:
        """Note that the changes until now are committed, rolled back, or not the task's."""
        self._start = Baseline(self._connections())
        self._earlier_deferred = commit_writes.count(self._session)
        self._objects_of_around = ()

    def check_close(self) -> None:
        """Before a `close()` outside of an exception: roll back and refuse if the task has uncommitted changes."""
        if self.is_in_task and self._has_changes():
            self._session.rollback()
            self.refuse(CLOSED_BY_TASK if self._is_task else CLOSED_BY_HANDLER)

    def _has_changes(self) -> bool:
        if _changed_objects(self._session).difference(self._objects_of_around):
            return True
        has_sent = commit_writes.count(self._session) > self._earlier_deferred
        return has_sent or self._start.has_later_changes(self._connections())

    def _before_flush(self, *_: object) -> None:
        self._flushes_only_those = bool(self._objects_of_around) and not self._has_changes()

    def _after_flush(self, *_: object) -> None:
        if self._flushes_only_those:
            self.restart()
        self._objects_of_around = ()

    def guard(self, connection: Connection) -> None:
        """Refuse `commit` and `rollback` of a connection. The session calls those of its transaction instead."""
        vars(connection).update(commit=self._refuse_end, rollback=self._refuse_end)

    def _refuse_end(self) -> NoReturn:
        self.refuse(ENDED_WITHOUT_SESSION)

    def note_end(self) -> None:
        """Serves as `Tracker.on_end`. After the task, the worker must still be able to roll back."""
        if self.is_in_task:
            self._refuse_end()


def unguard(connection: Connection) -> None:
    """Allow each end of a connection's transaction again."""
    tracker_of(connection).on_end = None
    vars(connection).pop("commit", None)
    vars(connection).pop("rollback", None)


def closing_methods(session: Any, close: Callable[[bool], None]) -> dict[str, Callable[[], Any]]:
    """Return replacements for `close` and `reset` of a Session or an AsyncSession.

    `close` gets whether the caller is handling an exception, which the greenlet of an AsyncSession could not see.
    """
    return dict.fromkeys(CLOSING_METHODS, partial(_close, session, close))


def _close(session: Any, close: Callable[[bool], None]) -> Any:
    has_failed = sys.exception() is not None
    return close(has_failed) if isinstance(session, Session) else session.run_sync(lambda _: close(has_failed))


def _changed_objects(session: Session) -> set[int]:
    """Return the ids of the objects that a flush would write."""
    return set(map(id, [*session.new, *session.deleted, *filter(session.is_modified, session.dirty)]))
