"""The arguments of a worker."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, TypedDict

from qstore.errors import InvalidType
from qstore.transport.interface import PARKED
from qstore.validation import Seconds, check_int, check_text, seconds
from qstore.worker.arguments import (
    check_callbacks,
    check_handler,
    check_lifespan,
    check_min_priority,
    check_periodic,
    check_queue,
    check_session,
    new_worker_id,
)
from qstore.worker.handler import FunctionHandler, Handler, PeriodicFunction
from qstore.worker.handler_session import listen_to_sessions
from qstore.worker.outcomes import exponential
from qstore.worker.process import Process
from qstore.worker.queue import AnyRepository
from qstore.worker.quota import Quota
from qstore.worker.reports import WorkerEvent
from qstore.worker.rules import MessageOptions, check_atomic, check_max_attempts, check_retry_delay, check_timeout

LONGEST_ID = 1024
"""Bytes of UTF-8 in a worker id."""


class QueueOptions(TypedDict, total=False):
    """The keyword arguments that `Tasks.worker` passes to the worker of each queue."""

    visibility: Seconds
    timeout: Seconds
    max_attempts: int | None
    retry_delay: Seconds | Callable[[int], Seconds]
    grace: Seconds
    worker_id: str | None
    on_event: Callable[[WorkerEvent], object] | None
    around: Callable[[Any], AbstractContextManager[object] | AbstractAsyncContextManager[object]] | None
    lifespan: Callable[[], AbstractContextManager[object] | AbstractAsyncContextManager[object]] | None
    min_priority: int
    handle_signals: bool
    options_for: Callable[[Any], MessageOptions] | None
    periodic: Sequence[PeriodicFunction]
    history: Seconds | None
    atomic: bool


class WorkerOptions(QueueOptions, total=False):
    """The keyword arguments of `Worker` and `AsyncWorker` besides `session`."""

    concurrency: int


@dataclass(repr=False)
class Settings:
    """The arguments of `Worker` or `AsyncWorker`, with their defaults. Durations are in seconds."""

    queue: AnyRepository
    handler: Handler
    session: Any
    _: KW_ONLY
    concurrency: int = 1
    visibility: float = 30
    timeout: float = 3600
    max_attempts: int | None = 12
    retry_delay: Callable[[int], Seconds] = exponential
    grace: float = 25
    worker_id: str = ""
    on_event: Callable[[WorkerEvent], object] | None = None
    around: Callable[[Any], Any] | None = None
    lifespan: Callable[[], object] | None = None
    min_priority: int = 0
    handle_signals: bool = True
    options_for: Callable[[Any], MessageOptions] | None = None
    periodic: Sequence[PeriodicFunction] = ()
    history: float | None = None
    atomic: bool = True
    process: Process = field(default_factory=Process)
    quota: Quota = field(default_factory=Quota)

    @classmethod
    def checked(cls, queue: Any, handler: Any, session: Any, options: WorkerOptions, *, awaited: bool) -> Settings:
        """Check the arguments. `awaited`: for an AsyncWorker."""
        if unknown := options.keys() - WorkerOptions.__annotations__:
            known = ", ".join(WorkerOptions.__annotations__)
            raise InvalidType(min(unknown), f"a worker has no such argument. Expected session, {known}")
        check_queue(queue, awaited=awaited)
        if not isinstance(handler, Handler):
            check_handler(handler, with_session=session is not None, awaited=awaited)
            handler = FunctionHandler(handler)
        if session is not None:
            check_session(queue, session, awaited=awaited)
            listen_to_sessions()
        check_callbacks(options, awaited=awaited)
        given: dict[str, Any] = {**options}
        if given.get("worker_id") is None:
            given["worker_id"] = new_worker_id()
        return cls(queue, handler, session, **given)

    def __post_init__(self) -> None:
        self.retry_delay = check_retry_delay(self.retry_delay)
        if not isinstance(self.handle_signals, bool):
            raise InvalidType.of("handle_signals", self.handle_signals, "bool")
        self.min_priority = check_min_priority(self.queue, self.min_priority)
        self.concurrency = check_int("concurrency", self.concurrency, at_least=1, at_most=1000)
        self.visibility = seconds("visibility", self.visibility, above_zero=True)
        self.timeout = check_timeout(self.timeout)
        self.max_attempts = check_max_attempts(self.max_attempts)
        self.atomic = check_atomic(self.atomic)
        check_lifespan(self.lifespan)
        self.periodic = check_periodic(self.periodic)
        self.history = None if self.history is None else seconds("history", self.history) or None
        self.grace = seconds("grace", self.grace)
        self.worker_id = check_text("worker_id", self.worker_id, at_most=LONGEST_ID, reserved=PARKED)

    def __str__(self) -> str:
        return f"{self.worker_id}: {self.handler.label}, {self.concurrency} at a time"
