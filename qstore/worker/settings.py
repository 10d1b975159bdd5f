"""The arguments of a worker."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from qstore.errors import InvalidType
from qstore.transport.interface import PARKED
from qstore.validation import Seconds, check_int, check_text, seconds
from qstore.worker.arguments import check_handler, check_queue, check_session, new_worker_id
from qstore.worker.reports import WorkerEvent

LONGEST_ID = 1024
"""Bytes of UTF-8 in a worker id."""


@dataclass(repr=False)
class Settings:
    """The checked arguments of `Worker` or `AsyncWorker`. Durations are in seconds."""

    queue: Any
    handler: Callable[..., Any]
    session: Any
    concurrency: int
    visibility: float
    timeout: float
    max_attempts: int | None
    retry_delay: Callable[[int], Seconds]
    grace: float
    worker_id: str
    on_event: Callable[[WorkerEvent], object] | None

    @classmethod
    def checked(
        cls,
        queue: Any,
        handler: Any,
        *,
        awaited: bool,
        session: Any,
        concurrency: int,
        visibility: Seconds,
        timeout: Seconds,
        max_attempts: int | None,
        retry_delay: Any,
        grace: Seconds,
        worker_id: str | None,
        on_event: Any,
    ) -> Settings:
        """Check the arguments. `awaited`: for an AsyncWorker."""
        check_queue(queue, awaited=awaited)
        check_handler(handler, with_session=session is not None, awaited=awaited)
        if session is not None:
            check_session(queue, session, awaited=awaited)
        if not callable(retry_delay):
            raise InvalidType.of("retry_delay", retry_delay, "a function that takes the attempt and returns seconds")
        if on_event is not None and not callable(on_event):
            raise InvalidType.of("on_event", on_event, "a function that takes a WorkerEvent")
        return cls(
            queue,
            handler,
            session,
            concurrency=check_int("concurrency", concurrency, at_least=1, at_most=1000),
            visibility=seconds("visibility", visibility, above_zero=True),
            timeout=seconds("timeout", timeout, above_zero=True),
            max_attempts=None if max_attempts is None else check_int("max_attempts", max_attempts, at_least=1),
            retry_delay=retry_delay,
            grace=seconds("grace", grace),
            worker_id=new_worker_id()
            if worker_id is None
            else check_text("worker_id", worker_id, at_most=LONGEST_ID, reserved=PARKED),
            on_event=on_event,
        )

    def __str__(self) -> str:
        name = getattr(self.handler, "__qualname__", None) or repr(self.handler)
        return f"{self.worker_id}: {name}, {self.concurrency} at a time"
