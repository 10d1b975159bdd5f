"""The call that is running: its task, its arguments, and the message that the task can ask for."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from qstore.calls.stored import progress_key
from qstore.deprecated import old_pickles
from qstore.errors import InvalidInput, InvalidType, short_repr
from qstore.worker.delivery import Delivery
from qstore.worker.outcomes import Interrupted, storable

LONGEST_NOTE = 1000
"""Characters that the note of a progress keeps."""


class _Running:
    """Has the delivery in a slot that is no field. So `asdict`, copies and pickles of a message hold only its data."""

    __slots__ = ("_delivery",)

    def _follow(self, delivery: Delivery) -> None:
        """Called by the worker."""
        object.__setattr__(self, "_delivery", delivery)

    def _followed(self) -> Delivery | None:
        return getattr(self, "_delivery", None)


@old_pickles(sent_at=None)
@dataclass(frozen=True, slots=True)
class CurrentMessage(_Running):
    """The message that a task is handling. `group` is None in a queue without order.

    `scheduled_for`: the tick, if a schedule has sent the message. `sent_at`: None for an old message of an ordered
    queue.
    """

    id: int
    queue: str
    kind: str
    group: str | None
    attempt: int
    is_last_attempt: bool
    scheduled_for: datetime | None
    headers: Mapping[str, Any]
    sent_at: datetime | None = None

    @property
    def ref(self) -> str:
        """The name of the call: `QUEUE:ID`."""
        return f"{self.queue}:{self.id}"

    @property
    def should_stop(self) -> bool:
        """Whether the call was cancelled, its timeout is over, or its worker shuts down."""
        delivery = self._followed()
        return delivery is not None and (delivery.is_abandoned or delivery.is_stopping)

    def raise_if_stopped(self) -> None:
        """End the task if `should_stop` is true. After a shutdown, the call goes on elsewhere, without an attempt."""
        if self.should_stop:
            raise Interrupted("the task has stopped early")

    def report_progress(self, done: float, of: float | None = None, note: str | None = None) -> None:
        """Let `tasks.status` show how far the task is. This runs no statement: do not await it."""
        _check_number("done", done)
        if of is not None:
            _check_number("of", of)
        if note is not None and not isinstance(note, str):
            raise InvalidType.of("note", note, "str or None")
        if (delivery := self._followed()) is not None:
            value = {"attempt": self.attempt, "done": done, "of": of, "note": note and storable(note[:LONGEST_NOTE])}
            delivery.progress = progress_key(self.ref), json.dumps(value).encode()


def _check_number(name: str, value: float) -> None:
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise InvalidType.of(name, value, "a number")
    if not 0 <= value < math.inf:
        raise InvalidInput(name, f"expected a finite number of 0 or more, found {value!r}")


if TYPE_CHECKING:
    from qstore.tasks.parking import Stores
    from qstore.tasks.registry import Tasks
    from qstore.tasks.task import Task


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
    """Its `StepLog`, from its first step on."""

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
