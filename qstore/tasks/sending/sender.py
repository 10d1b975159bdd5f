"""The ways to send a call of a task."""

from __future__ import annotations

from collections.abc import Coroutine, Iterable, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Protocol, overload

from qstore import commit_writes
from qstore.backends.aio.binds import AsyncBind
from qstore.backends.binds import Bind
from qstore.errors import InvalidInput
from qstore.tasks.sending.message import SendOptions, Sent
from qstore.tasks.sending.outgoing import Outgoing, check_bind, in_transaction, sync_session
from qstore.tasks.waiting.after import check_calls
from qstore.validation import Seconds, check_list, check_text

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session
    from sqlalchemy.orm import Session, scoped_session

    from qstore.tasks.registry import Tasks

P = ParamSpec("P")


class Definition(Protocol):
    """What a sender needs to know of its task."""

    tasks: Tasks
    name: str
    queue: str
    expires: float | None

    def named(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments of a call by name."""

    def encode(self, arguments: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
        """Check the arguments of a call. Returns its group, and the JSON object of its message."""


class Sender(Generic[P]):
    """Sends calls of a task. With a session or connection, they are part of your transaction."""

    def __init__(self, task: Definition, options: SendOptions) -> None:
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
        return in_transaction(bind, self.message(self._task.named(args, kwargs)).send)

    def send_on_commit(
        self,
        session: Session | AsyncSession | scoped_session[Any] | async_scoped_session[Any],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> None:
        """Send the call at the session's next commit, in this transaction. A rollback drops it.

        It checks the arguments now, and runs no statement. Do not await it.
        """
        found = sync_session(session)
        self.message(self._task.named(args, kwargs)).send_on_commit(found)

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
        group, message = self._task.encode(arguments)
        return self._options.group or group, message


class DefaultSender(Sender[P]):
    """Sends calls without options, and creates the senders that have some. It is the base class of `Task`."""

    def __init__(self, task: Definition) -> None:
        is_ordered = task.queue in task.tasks.ordered_queues
        super().__init__(task, SendOptions(queue=task.queue, is_ordered=is_ordered, expires=task.expires))
        commit_writes.listen()

    def options(
        self,
        *,
        delay: Seconds | None = None,
        at: datetime | None = None,
        queue: str | None = None,
        group: str | None = None,
        unique: str | None = None,
        unique_for: Seconds | None = None,
        replace: bool = False,
        headers: Mapping[str, Any] | None = None,
        expires: Seconds | datetime | None = None,
        after: Sent | str | Iterable[Sent | str] | None = None,
        despite_dead: bool = False,
    ) -> Sender[P]:
        """Return a sender with options.

        `delay` or `at`: when the call is due; not on ordered queues. `queue`, `group`: in place of those of the task.
        `unique`: send nothing if a message of this task with this key still waits for its first delivery. With
        `unique_for`: if one was sent within these seconds. `replace`: the waiting message gets the new arguments and
        headers. `headers`: JSON values for `current_message()`. `expires`: no attempt starts after this time, or so
        many seconds after the call is due. `after`: one call or several, each a `Sent` or its `ref`. The call starts
        when they are no longer queued or running. A dead letter among them holds it back, unless `despite_dead`.
        """
        queue = self._task.queue if queue is None else self._task.tasks.check_queue(queue)
        options = SendOptions(
            queue=queue,
            is_ordered=queue in self._task.tasks.ordered_queues,
            delay=delay,
            at=at,
            group=None if group is None else check_text("group", group),
            unique=unique,
            unique_for=unique_for,
            replace=replace,
            after=None if after is None else check_calls(after, self._task.tasks.all_queues),
            despite_dead=despite_dead,
            expires=self._task.expires if expires is None else expires,
            headers={} if headers is None else headers,
        )
        return Sender(self._task, options)
