"""Warns if a lock of the localkv ends before the commit of the rows that an atomic task has changed under it."""

from __future__ import annotations

import logging
from collections.abc import Callable

from sqlalchemy import event
from sqlalchemy.orm import ORMExecuteState, Session

from qstore.backends.writes import can_change_rows
from qstore.compat.sqlalchemy import instance_listeners, listeners_of
from qstore.worker.logs import log

ENDS_BEFORE_COMMIT = (
    "%s has changed rows under the lock %r, but it is atomic, so its changes are committed only after the lock has"
    " ended. The next owner can read the old rows. Give it atomic=False and commit inside the lock, or replace the lock"
    " with a Limit. This is logged once for each task"
)

_warned_tasks: set[str] = set()


def watch_lock(task: str, get_session: Callable[[], Session | None], lock: str) -> Callable[[], None] | None:
    """Begin to watch the session of an atomic task that has taken a lock. Returns the function for the lock's end."""
    if task in _warned_tasks:
        return None
    session = get_session()
    if session is None or _may_run_own_listener(session):
        return None
    return _LockedBlock(task, session, lock).end


def _may_run_own_listener(session: Session) -> bool:
    """Whether the application listens to this very session, for an event that `_LockedBlock` needs.

    Such a listener can have taken the lock, and SQLAlchemy fails if the listeners change while it runs them.
    """
    events = listeners_of(session)
    own = instance_listeners(events.after_flush) + instance_listeners(events.do_orm_execute)
    return any(not str(getattr(listener, "__module__", "")).startswith("qstore.") for listener in own)


class _LockedBlock:
    """Notes whether a session changes rows while a lock is held."""

    def __init__(self, task: str, session: Session, lock: str) -> None:
        self._task = task
        self._session = session
        self._lock = lock
        self._changed_before = _changed_objects(session)
        self._has_written = False
        event.listen(session, "after_flush", self._after_flush)
        event.listen(session, "do_orm_execute", self._before_statement)

    def end(self) -> None:
        event.remove(self._session, "after_flush", self._after_flush)
        event.remove(self._session, "do_orm_execute", self._before_statement)
        has_changed_rows = self._has_written or self._has_new_changes()
        if has_changed_rows and self._task not in _warned_tasks:
            _warned_tasks.add(self._task)
            log(logging.WARNING, ENDS_BEFORE_COMMIT, self._task, self._lock)

    def _has_new_changes(self) -> bool:
        return not _changed_objects(self._session).keys() <= self._changed_before.keys()

    def _after_flush(self, *_: object) -> None:
        if self._has_new_changes():  # the session still lists what the flush has written
            self._has_written = True
        self._changed_before = {}

    def _before_statement(self, execution: ORMExecuteState) -> None:
        if can_change_rows(execution.statement):
            self._has_written = True


def _changed_objects(session: Session) -> dict[int, object]:
    """Return the objects that the next flush would write, by their identity."""
    modified = filter(session.is_modified, session.dirty)
    return {id(instance): instance for instance in (*session.new, *session.deleted, *modified)}
