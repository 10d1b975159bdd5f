"""What a worker tells about its work: log records and events."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal

from qstore.worker.delivery import Delivery

logger = logging.getLogger("qstore.worker")

Name = Literal["started", "succeeded", "failed", "dead-lettered", "lost"]


@dataclass(frozen=True, slots=True)
class WorkerEvent:
    """What happened to a message.

    `on_event` gets it in the thread or task of the handler. If a message is taken from a handler, because it runs too
    long or has lost its lease, `on_event` is called in another thread or task, while the handler may still run.

    `lost`: the worker no longer has the message, so the result of the handler does not count. Another worker has it, or
    gets it soon. `duration`: seconds since the handler was started. `retry_delay`: only after a failure.
    """

    name: Name
    message: Any
    """The `Lease` or `ReceivedMessage`."""
    worker_id: str
    duration: float = 0.0
    error: BaseException | None = None
    retry_delay: float | None = None


TEXTS = {
    "failed": (logging.WARNING, "%s failed at attempt %d, next one in %.1f s: %s"),
    "dead-lettered": (logging.ERROR, "%s is a dead letter after attempt %d: %s"),
    "lost": (logging.WARNING, "%s was lost at attempt %d, so its result does not count: %s"),
}


def report(
    name: Name,
    delivery: Delivery,
    worker_id: str,
    on_event: Callable[[WorkerEvent], object] | None,
    *,
    error: BaseException | None = None,
    reason: str = "",
    retry_delay: float | None = None,
) -> None:
    """Log failures, dead letters and lost messages in one line each, and call `on_event`."""
    message = delivery.message
    duration = 0.0 if name == "started" else delivery.duration
    if name in TEXTS:
        level, text = TEXTS[name]
        values = [delivery, message.attempt, *([] if retry_delay is None else [retry_delay]), reason]
        extra = {
            "worker_id": worker_id,
            "message_id": delivery.id,
            "group_id": getattr(message, "group_id", None),
            "attempt": message.attempt,
            "duration": duration,
            "retry_delay": retry_delay,
        }
        has_traceback = error is not None and error.__traceback__ is not None
        logger.log(level, text, *values, extra=extra, exc_info=error if has_traceback else None)
    if on_event is not None:
        try:
            on_event(WorkerEvent(name, message, worker_id, duration, error, retry_delay))
        except (Exception, SystemExit):
            logger.exception("on_event raised an exception for %r", name)
