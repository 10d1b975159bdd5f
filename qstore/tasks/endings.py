"""What stays of a call when its message goes. Each function returns the write for the transaction of the ack."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from qstore.activity.records import EndedCall
from qstore.calls.stored import KEPT_FOR, kept_arguments, result_key
from qstore.errors import InvalidInput
from qstore.worker import Reject
from qstore.worker.delivery import Join, Write

if TYPE_CHECKING:
    from qstore.tasks.task import Task


class Ended(NamedTuple):
    """A call that ends. `fields`: the JSON object of its message."""

    queue: str
    id: int
    group: str | None
    fields: dict[str, Any]
    attempts: int
    sent_at: float | None


def expired(call: Ended, queue: Any) -> Write:
    """Remember that a call has expired."""
    return _remember(call, queue, "expired", KEPT_FOR)


def succeeded(call: Ended, queue: Any, keep: float = KEPT_FOR) -> Write:
    """Remember that a call has succeeded, whatever the history keeps."""
    return _remember(call, queue, "succeeded", keep)


def with_result(call: Ended, task: Task[..., Any], value: object, queue: Any, localkv: Any) -> Write:
    """Store the return value of a call. Reject if that is impossible."""
    try:
        stored = getattr(localkv, "_sync", localkv)._value(task.parameters.encode_result(value), "return")
    except InvalidInput as error:
        raise Reject(f"the result of {task.name} cannot be stored: {error}") from error

    def write(join: Join) -> None:
        join(localkv).put(result_key(f"{call.queue}:{call.id}"), stored, ttl=task.keep_result)
        succeeded(call, queue, task.keep_result or 0)(join)

    return write


def _remember(call: Ended, queue: Any, state: str, keep: float) -> Write:
    def write(join: Join) -> None:
        if (activity := join(queue.activity)).has_calls():
            kind, data = call.fields["kind"], kept_arguments(call.fields)
            row = EndedCall(call.queue, call.id, kind, call.group, state, data, call.attempts, call.sent_at, keep)
            activity.note_ended([row])

    return write
