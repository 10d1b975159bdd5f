"""Sends the calls of a task, in the caller's transaction or in one of their own."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlalchemy.util import greenlet_spawn

from qstore.backends.aio.binds import is_async, sync_bind
from qstore.errors import InvalidInput, InvalidType
from qstore.serialization import dump_json
from qstore.tasks.sending import unique
from qstore.validation import HIGHEST_INTEGER, check_text, seconds
from qstore.write_session import async_write_session, write_session

if TYPE_CHECKING:
    from qstore.tasks.registry import Tasks


@dataclass(frozen=True, slots=True)
class Sent:
    """The message of a call. If `is_new` is false, nothing was sent, and this is the earlier unique message."""

    queue: str
    id: int
    is_new: bool = True


@dataclass(kw_only=True)
class SendOptions:
    """The arguments of `Task.options`. Durations are in seconds."""

    queue: str
    is_ordered: bool
    delay: Any = None
    at: datetime | None = None
    group: str | None = None
    unique: str | None = None
    unique_for: Any = None
    headers: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.delay is not None:
            self.delay = seconds("delay", self.delay)
        if self.at is not None and not (isinstance(self.at, datetime) and self.at.utcoffset() is not None):
            raise InvalidType.of("at", self.at, "a datetime with a time zone")
        if self.at is not None and self.delay is not None:
            raise InvalidInput("at", "expected only one of delay and at")
        if self.unique is not None:
            self.unique = check_text("unique", self.unique)
        if self.unique_for is not None:
            self.unique_for = seconds("unique_for", self.unique_for, above_zero=True)
            if self.unique is None:
                raise InvalidInput("unique_for", "expected it together with a key: add unique=")
        if not isinstance(self.headers, Mapping):
            raise InvalidType.of("headers", self.headers, "a dict")
        self.headers = dict(self.headers)
        dump_json("headers", self.headers, at_most=HIGHEST_INTEGER)
        self._check_queue()

    def _check_queue(self) -> None:
        if not self.is_ordered:
            if self.group is not None:
                raise InvalidInput("group", f"expected none, because {self.queue!r} is not one of the ordered_queues")
        elif self.delay is not None or self.at is not None:
            name = "delay" if self.at is None else "at"
            raise InvalidInput(name, f"expected none, because the queue {self.queue!r} is ordered. Use another queue")
        elif self.unique is not None and self.unique_for is None:
            raise InvalidInput("unique", f"on the ordered queue {self.queue!r}, expected it together with unique_for")


@dataclass(frozen=True, slots=True)
class Outgoing:
    """Checked calls of one task. `calls`: the group and the message of each."""

    tasks: Tasks
    name: str
    options: SendOptions
    calls: list[tuple[str, dict[str, Any]]]

    def send(self, transaction: Any) -> Sent:
        """Send the only call, in a sync session or connection."""
        return self.send_all(transaction)[0]

    def send_all(self, transaction: Any) -> list[Sent]:
        """Send the calls, in a sync session or connection."""
        options, headers = self.options, dict(self.options.headers)
        queue = self.tasks.repository(transaction, options.queue)
        delay = (options.delay or 0) if options.at is None else max(0, options.at.timestamp() - queue.now())
        with self.tasks.tracer.sending(options.queue, self.name, headers) as sent:
            fields = {"headers": headers} if headers else {}
            if options.unique is None:
                sent += [Sent(options.queue, id) for id in self._write(queue, delay, fields)]
            else:
                sent.append(self._send_unique(transaction, options.unique, queue, delay, fields))
        return sent

    def _send_unique(self, transaction: Any, given: str, queue: Any, delay: float, fields: dict[str, Any]) -> Sent:
        tasks, period = self.tasks, self.options.unique_for
        scope = tasks.all_queues[0]  # not the queue of the task, which a deployment can change within a period
        key = unique.key_of(scope, self.name, given, has_period=period is not None)

        def send(**more: str) -> unique.Place:
            return self.options.queue, self._write(queue, delay, fields | more)[0]

        if period is None:
            queues = [tasks.repository(transaction, name) for name in tasks.queues]
            place, is_new = unique.unless_waiting(
                tasks.localkv(transaction), key, queues, partial(send, unique=key), delay
            )
        else:
            place, is_new = unique.once_in_period(tasks.localkv(transaction), key, period, send)
        return Sent(*place, is_new)

    def _write(self, queue: Any, delay: float, fields: dict[str, Any]) -> list[int]:
        ids: list[int]
        if self.options.is_ordered:
            ids = queue.publish_many([(group, message | fields) for group, message in self.calls])
        elif len(self.calls) == 1:
            ids = [queue.send(self.calls[0][1] | fields, delay=delay)]
        else:
            ids = queue.send_many([message | fields for _, message in self.calls], delay=delay)
        return ids


def in_transaction(bind: Any, work: Callable[[Any], Any]) -> Any:
    """Call a function with the caller's sync session or connection, or with a new session that is committed.

    For an async bind, this returns a coroutine.
    """
    if isinstance(bind, (Session, Connection, scoped_session)):
        return work(bind)
    if isinstance(bind, (Engine, sessionmaker)):
        with write_session(bind) as session:
            return work(session)
    return _in_async_transaction(bind, work)


def check_bind(bind: object) -> None:
    """Refuse what is no bind. A caller has usually forgotten it."""
    if not isinstance(bind, (Session, Connection, scoped_session, Engine, sessionmaker)) and not is_async(bind):
        raise InvalidType.of("bind", bind, "a session, connection or engine first, and then the arguments of the task")


async def _in_async_transaction(bind: Any, work: Callable[[Any], Any]) -> Any:
    if not isinstance(inner := sync_bind(bind), Engine):
        return await greenlet_spawn(work, inner)
    async with async_write_session(bind) as session:
        return await session.run_sync(work)
