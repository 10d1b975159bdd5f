"""Sends the calls of a task: in the caller's transaction, at its commit, or in a transaction of their own."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlalchemy.util import greenlet_spawn

from qstore import commit_writes
from qstore.backends.aio.binds import is_async, is_scoped_session, sync_bind
from qstore.errors import InvalidType
from qstore.tasks.sending import unique
from qstore.tasks.sending.from_thread import loop_to_send_on, send_on
from qstore.tasks.sending.message import Message, SendOptions, Sent
from qstore.tasks.sending.writing import write
from qstore.write_session import async_write_session, write_session

if TYPE_CHECKING:
    from qstore.tasks.registry import Tasks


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
        if not isinstance(transaction, Connection):
            commit_writes.refuse_after_commit(sync_session(transaction))
        headers = dict(self.options.headers)
        with self.tasks.tracer.sending(self.options.queue, self.name, headers, is_delayed=self._is_delayed) as sent:
            sent.extend(write(transaction, self._messages(headers)))
        return sent

    def send_on_commit(self, session: Session) -> None:
        """Let the next commit of a session send the calls."""
        headers = dict(self.options.headers)
        with self.tasks.tracer.sending(self.options.queue, self.name, headers, is_delayed=self._is_delayed):
            for message in self._messages(headers):
                message.check()
                message.fields = deepcopy(message.fields)  # the caller can change its objects before the commit
                commit_writes.add(session, write, message)

    @property
    def _is_delayed(self) -> bool:
        return bool(self.options.delay or self.options.at)

    def _messages(self, headers: dict[str, Any]) -> list[Message]:
        options, key = self.options, ""
        more: dict[str, Any] = {"headers": headers} if headers else {}
        if options.unique is not None:
            scope = self.tasks.all_queues[0]  # not the queue of the task, which a deployment can change within a period
            key = unique.key_of(scope, self.name, options.unique, has_period=options.unique_for is not None)
            if options.unique_for is None:
                more["unique"] = key
        return [Message(self.tasks, options, group, fields | more, key) for group, fields in self.calls]


def in_transaction(bind: Any, work: Callable[[Any], Any]) -> Any:
    """Call a function with the caller's sync session or connection, or with a new session that is committed.

    For an async bind, this returns a coroutine, except in a sync task of an async worker.
    """
    if isinstance(bind, (Session, Connection, scoped_session)):
        return work(bind)
    if isinstance(bind, (Engine, sessionmaker)):
        with write_session(bind) as session:
            return work(session)
    sending = _in_async_transaction(bind, work)
    if (loop := loop_to_send_on()) is not None and isinstance(sync_bind(bind), Engine):
        return send_on(loop, sending)
    return sending


def check_bind(bind: object) -> None:
    """Refuse what is no bind. A caller has usually forgotten it."""
    if not isinstance(bind, (Session, Connection, scoped_session, Engine, sessionmaker)) and not is_async(bind):
        raise InvalidType.of("bind", bind, "a session, connection or engine first, and then the arguments of the task")


def sync_session(given: Any) -> Session:
    """Return the `Session` of any kind of session. InvalidType for other binds."""
    session = given() if isinstance(given, scoped_session) or is_scoped_session(given) else given
    session = getattr(session, "sync_session", session)
    if not isinstance(session, Session):
        raise InvalidType.of("session", given, "a session first, and then the arguments. With other binds, use send")
    return session


async def _in_async_transaction(bind: Any, work: Callable[[Any], Any]) -> Any:
    if not isinstance(inner := sync_bind(bind), Engine):
        return await greenlet_spawn(work, inner)
    async with async_write_session(bind) as session:
        return await session.run_sync(work)
