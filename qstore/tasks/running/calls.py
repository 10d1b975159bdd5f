"""Turns a message into a call of its task."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from qstore.errors import InvalidInput, short_repr
from qstore.tasks.running.current_message import CurrentMessage

if TYPE_CHECKING:
    from qstore.tasks.defining.task import Task
    from qstore.tasks.registry import Tasks
    from qstore.tasks.waiting.parking import Stores


@dataclass(slots=True)
class Call:
    """A task with its arguments, in one run."""

    task: Task[..., Any]
    arguments: dict[str, Any]
    message: CurrentMessage
    has_session: bool
    """False for a sync task of an async worker."""
    is_atomic: bool = True
    stores: Stores | None = None
    """Those of the worker."""
    memory: Any = None
    """Its `Memory`, from its first step on."""

    def run(self, first: Any) -> Any:
        """Call the function. `first`: its session or its context, if it takes one."""
        args, kwargs = self.task.parameters.for_call(first, self.arguments)
        return self.task.function(*args, **kwargs)

    @contextmanager
    def as_current(self) -> Iterator[None]:
        """Let `current_message` return the message."""
        token = current_call.set(self)
        try:
            with self.task.tasks.tracer.processing(self.message):
                yield
        finally:
            current_call.reset(token)


current_call: ContextVar[Call] = ContextVar("qstore_call")


def current_message() -> CurrentMessage | None:
    """In a task, return its message. None outside of a delivery."""
    call = current_call.get(None)
    return None if call is None else call.message


def read_call(
    tasks: Tasks,
    queue: str,
    fields: dict[str, Any],
    *,
    id: int,
    group: str | None,
    attempt: int,
    max_attempts: int | None,
    sent_at: float | None,
    is_async: bool,
) -> Call:
    """Return the call in a message. InvalidInput if this process cannot run it, but a later version perhaps can."""
    if (task := tasks.lookup(fields["kind"])) is None:
        raise InvalidInput("kind", f"this process knows no task {short_repr(fields['kind'])}. Import its module")
    if reason := task.why_unfit(is_async=is_async):
        raise InvalidInput("kind", reason)
    most, headers = task.message_options.get("max_attempts", max_attempts), fields.get("headers")
    current = CurrentMessage(
        id=id,
        queue=queue,
        kind=task.name,
        group=group,
        attempt=attempt,
        is_last_attempt=most is not None and attempt >= most,
        scheduled_for=_time(fields["scheduled_for"]) if "scheduled_for" in fields else None,
        headers=headers if isinstance(headers, dict) else {},
        sent_at=None if sent_at is None else datetime.fromtimestamp(sent_at, UTC),
    )
    return Call(task, task.parameters.decode(fields), current, has_session=task.is_async or not is_async)


def _time(text: Any) -> datetime | None:
    try:
        found = datetime.fromisoformat(text)
    except (TypeError, ValueError):  # another program has written it
        return None
    return found if found.tzinfo else found.replace(tzinfo=UTC)
