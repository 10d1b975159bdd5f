"""A task: a registered function, and the ways to send a call of it."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine, Iterable, Mapping
from datetime import datetime
from functools import update_wrapper
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypedDict, TypeVar, overload

from qstore.backends.aio.binds import AsyncBind
from qstore.backends.binds import Bind
from qstore.errors import InvalidInput
from qstore.tasks.parameters import Parameters
from qstore.tasks.sending import Outgoing, SendOptions, Sent, check_bind, in_transaction
from qstore.validation import Seconds, check_list, check_text
from qstore.worker import MessageOptions
from qstore.worker.rules import check_max_attempts, check_retry_delay, check_retry_on, check_timeout

if TYPE_CHECKING:
    from qstore.tasks.registry import Tasks

P = ParamSpec("P")
F = TypeVar("F", bound=Callable[..., Any])

LONGEST_NAME = 200


class TaskOptions(TypedDict, total=False):
    """The arguments of `@tasks.task`."""

    name: str
    queue: str
    group: str
    max_attempts: int | None
    retry_delay: Seconds | Callable[[int], Seconds]
    retry_on: type[BaseException] | tuple[type[BaseException], ...]
    timeout: Seconds
    cron: str
    every: Seconds
    timezone: str


class Sender(Generic[P]):
    """Sends calls of a task. With a session or connection, they are part of your transaction."""

    def __init__(self, task: Task[P, Any], options: SendOptions) -> None:
        self._task, self._options = task, options

    @overload
    def send(self, bind: Bind, /, *args: P.args, **kwargs: P.kwargs) -> Sent: ...
    @overload
    def send(self, bind: AsyncBind, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, Sent]: ...
    def send(self, bind: Any = None, /, *args: Any, **kwargs: Any) -> Any:
        """Let a worker call the task with these arguments. With an async bind, await the result.

        With an engine or sessionmaker, this is a transaction of its own. InvalidInput if the arguments do not fit the
        function, or would not arrive as they are.
        """
        check_bind(bind)
        return in_transaction(bind, self.message(self._task.parameters.named(args, kwargs)).send)

    @overload
    def send_many(self, bind: Bind, calls: Iterable[Mapping[str, Any]], /) -> list[Sent]: ...
    @overload
    def send_many(self, bind: AsyncBind, calls: Iterable[Mapping[str, Any]], /) -> Coroutine[Any, Any, list[Sent]]: ...
    def send_many(self, bind: Any, calls: Iterable[Mapping[str, Any]], /) -> Any:
        """Send several calls, all or none. Each is a dict of arguments."""
        check_bind(bind)
        if self._options.unique is not None:
            raise InvalidInput("unique", "expected none with send_many, because a key is for one message. Use send")
        encoded = [self._encode(arguments) for arguments in check_list("calls", calls, "dicts of arguments")]
        return in_transaction(bind, Outgoing(self._task.tasks, self._task.name, self._options, encoded).send_all)

    def message(self, arguments: Mapping[str, Any], *, scheduled_for: datetime | None = None) -> Outgoing:
        """Check and encode a call, without sending it."""
        group, message = self._encode(arguments)
        if scheduled_for is not None:
            message["scheduled_for"] = scheduled_for.isoformat()
        return Outgoing(self._task.tasks, self._task.name, self._options, [(group, message)])

    def _encode(self, arguments: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
        task = self._task
        message = {"kind": task.name, "data": task.parameters.encode(arguments)}
        if self._options.group is not None:
            return self._options.group, message
        if task.group is None:
            return task.name, message
        return str(arguments.get(task.group, task.parameters.all[task.group].default)), message


class Task(Sender[P], Generic[P, F]):
    """A function that `@tasks.task` has registered. Calling it calls the function, now."""

    def __init__(self, tasks: Tasks, function: F, options: TaskOptions) -> None:
        parameters = Parameters(function)
        update_wrapper(self, function, updated=())
        self.tasks, self.function, self.parameters = tasks, function, parameters
        self.name: str = check_text("name", options.get("name", function.__name__), at_most=LONGEST_NAME)
        if self.name == "<lambda>":
            raise InvalidInput("name", "a lambda has no name: pass name=")
        self.queue: str = tasks.check_queue(options.get("queue"))
        self.group = options.get("group")
        self.is_async = any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function))))
        self.message_options = _message_options(options)
        super().__init__(self, SendOptions(queue=self.queue, is_ordered=self.queue in tasks.ordered_queues))
        if self.group is not None:
            names = list(parameters.all)[parameters.begins_with_session() :]
            if not self._options.is_ordered:
                raise InvalidInput("group", f"expected none, because {self.queue!r} is not one of the ordered_queues")
            if self.group not in names:
                expected = f"a parameter of {self.name} ({', '.join(names) or 'it has none'})"
                raise InvalidInput("group", f"expected {expected}, found {self.group!r}")

    if TYPE_CHECKING:

        @property
        def __call__(self) -> F:
            """For type checkers, the task has the signature of its function."""

    else:

        def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
            """Call the function."""
            return self.function(*args, **kwargs)

        def __getattr__(self, name: str) -> Any:
            """Help with the names that other task queues have for `send`."""
            is_send = name in ("delay", "apply_async", "defer", "enqueue")
            advice = ". Use send(session, …), or options(delay=…).send(session, …)" if is_send else ""
            raise AttributeError(f"a task has no attribute {name!r}{advice}")

    def options(
        self,
        *,
        delay: Seconds | None = None,
        at: datetime | None = None,
        queue: str | None = None,
        group: str | None = None,
        unique: str | None = None,
        unique_for: Seconds | None = None,
        headers: Mapping[str, Any] | None = None,
    ) -> Sender[P]:
        """Return a sender with options.

        `delay` or `at`: when the call is due; not on ordered queues. `queue`, `group`: in place of those of the task.
        `unique`: send nothing if a message of this task with this key still waits for its first delivery. With
        `unique_for`: if one was sent within these seconds. `headers`: JSON values for `current_message()`.
        """
        queue = self.queue if queue is None else self.tasks.check_queue(queue)
        options = SendOptions(
            queue=queue,
            is_ordered=queue in self.tasks.ordered_queues,
            delay=delay,
            at=at,
            group=None if group is None else check_text("group", group),
            unique=unique,
            unique_for=unique_for,
            headers={} if headers is None else headers,
        )
        return Sender(self, options)

    def why_unfit(self, *, is_async: bool) -> str | None:
        """Return why a worker with sync or async sessions cannot run the task, or None."""
        if self.is_async and not is_async:
            return f"the task {self.name} is async, so it needs an AsyncSession: use an async_sessionmaker"
        if is_async and not self.is_async and self.parameters.takes_session:
            return f"the task {self.name} is not async, so it cannot use an AsyncSession: use a sessionmaker"
        return None

    def __repr__(self) -> str:
        return f"<task {self.name} of the queue {self.queue}>"


def _message_options(options: TaskOptions) -> MessageOptions:
    """Check the options that replace the settings of the worker."""
    checked = MessageOptions()
    if "max_attempts" in options:
        checked["max_attempts"] = check_max_attempts(options["max_attempts"])
    if (timeout := options.get("timeout")) is not None:
        checked["timeout"] = check_timeout(timeout)
    if (delay := options.get("retry_delay")) is not None:
        checked["retry_delay"] = check_retry_delay(delay)
    if (kinds := options.get("retry_on")) is not None:
        checked["retry_on"] = check_retry_on(kinds)
    return checked
