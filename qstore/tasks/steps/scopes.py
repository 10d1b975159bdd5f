"""Keeps a step from being stored without the rows that it has changed in another scope of the worker's scoped session.

In a scope that the task opens, such as an application context of Flask, it gets a second session.
"""

from __future__ import annotations

from sqlalchemy.orm import Session

from qstore.tasks.steps import StepMisuse
from qstore.worker.outcomes import Reject
from qstore.worker.sessions.base import has_unwritten_changes, sync_session
from qstore.worker.sessions.scoped import CHANGES, LOST_CHANGES, OWNER, Scopes


def second_session(own: Session) -> Session | None:
    """Return the session of the present scope, if it is not the task's own."""
    scopes: Scopes | None = own.info.get(OWNER)
    if scopes is None or not scopes.scoped.registry.has() or (second := sync_session(scopes.scoped())) is own:
        return None
    return second


def changed_second_session(own: Session) -> Session | None:
    """Return the second session if it has uncommitted changes."""
    if (second := second_session(own)) is None:
        return None
    has_changes = has_unwritten_changes(second) or any(each.exist() for each in second.info.get(CHANGES, ()))
    return second if has_changes else None


def refuse_lost_changes(own: Session) -> None:
    """Raise StepMisuse if a scope has ended with uncommitted changes, although the task has caught that error."""
    scopes: Scopes | None = own.info.get(OWNER)
    if scopes is None or not scopes.is_handling:
        return
    try:
        scopes.refuse_lost_changes()
    except Reject:
        raise StepMisuse(LOST_CHANGES) from None
    finally:
        scopes.is_handling = True  # the task has not returned yet


def is_about_lost_changes(error: BaseException) -> bool:
    """Whether the end of a scope has raised this error, because of uncommitted changes."""
    return isinstance(error, Reject) and str(error) == LOST_CHANGES
