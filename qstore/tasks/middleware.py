"""Code of the application, or of a library, that surrounds all sends and all runs of tasks."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any

from qstore.errors import InvalidType
from qstore.tasks.current import CurrentMessage
from qstore.tasks.sent import Sent
from qstore.worker.runtime import Surrounding


@dataclass(frozen=True, slots=True)
class Sending:
    """One `send`, `send_many`, `send_on_commit` or tick, as `Middleware.around_send` gets it."""

    kind: str
    """The name of the task."""
    queue: str
    is_delayed: bool
    """Whether the send has `delay` or `at`."""
    headers: dict[str, Any]
    """A copy of the headers in `options`. Change it before the write, with JSON values."""
    sent: list[Sent] = field(default_factory=list)
    """The calls, after the write. It stays empty with `send_on_commit`, which writes later."""


class Middleware:
    """Surrounds all sends and runs of tasks. Override some methods, and pass an instance to `Tasks.add_middleware`."""

    def around_send(self, sending: Sending) -> AbstractContextManager[object]:  # noqa: ARG002  for subclasses
        """Return a context manager for a send. It runs with the context variables of the sender.

        An exception before the write refuses the send.
        """
        return nullcontext()

    def around_run(
        self,
        message: CurrentMessage,  # noqa: ARG002  for subclasses
    ) -> AbstractContextManager[object] | AbstractAsyncContextManager[object]:
        """Return a context manager for the worker's `around`, the task and its commit. It suppresses no exception.

        It can use `current_session()`, and can be async in an async worker. Not each exception that it sees is a
        failure: a sleep or a wait also ends the run with one.
        """
        return nullcontext()

    def on_failure(self, message: CurrentMessage, error: BaseException, *, is_dead: bool) -> object:
        """Called when a worker has stored a failed attempt or a dead letter. It can be async, and must be quick.

        If the task has run, this has the context variables of `around_run`. Its own exception is only logged.
        """


def entered(name: str, manager: Any, *, is_async: bool) -> Surrounding:
    """Check that the application's function `name` has returned a context manager, and wrap it for `with`."""
    surrounding = Surrounding(manager, is_async=is_async)
    if not surrounding.is_awaited and not hasattr(manager, "__enter__"):
        advice = "It cannot be async" if name == "around_send" else "An async one needs async sessions"
        raise InvalidType.of(name, manager, f"a context manager as its result. {advice}")
    return surrounding
