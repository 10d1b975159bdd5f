"""For the tests of an application: lists the calls that were sent, and runs them in the test's transaction."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from sqlalchemy.orm import Session
from sqlalchemy.util import await_only

from qstore.errors import InvalidInput, QstoreError, UndecodablePayload
from qstore.queues.records import QueuedMessage
from qstore.tasks.running.calls import fields_of, read_call
from qstore.worker.settings import Settings

if TYPE_CHECKING:
    from qstore.tasks.registry import Tasks

LONGEST_CHAIN = 100


@dataclass(frozen=True, slots=True)
class SentCall:
    """A message that waits. If no task can read it, `arguments` are its JSON values."""

    name: str
    queue: str
    arguments: dict[str, Any]


def sent(tasks: Tasks, bind: Any) -> list[SentCall]:
    """Return the waiting messages."""
    calls = []
    for queue, message in _waiting(tasks, bind, {}):
        fields = _fields_of(message) or {"kind": ""}
        arguments = fields.get("data", {})
        if (task := tasks.registered.get(fields["kind"])) is not None:
            with suppress(InvalidInput):
                arguments = task.parameters.decode(arguments)
        calls.append(SentCall(fields["kind"], queue, arguments))
    return calls


def drain(tasks: Tasks, session: Session, given: Any) -> int:
    """Run the waiting messages and those that they send. `given`: the session that tasks get. It can be async."""
    count, last_ids = 0, dict[str, int]()
    session.flush()
    pending = deque((each, 1) for each in _waiting(tasks, session, last_ids))
    try:
        while pending:
            (queue, message), length = pending.popleft()
            if length > LONGEST_CHAIN:
                kind = (_fields_of(message) or {}).get("kind")
                raise QstoreError(f"tasks have sent each other more than {LONGEST_CHAIN} times, last {kind!r}")
            session.expire_all()
            count += _run(tasks, session, given, queue, message)
            pending.extend((each, length + 1) for each in _waiting(tasks, session, last_ids))
    finally:
        session.expire_all()
    return count


def _fields_of(message: QueuedMessage) -> dict[str, Any] | None:
    try:
        return fields_of(message.payload)
    except UndecodablePayload:
        return None


def _waiting(tasks: Tasks, bind: Any, last_ids: dict[str, int]) -> Iterator[tuple[str, QueuedMessage]]:
    """Yield the messages after the last id of each queue, and note the new last ids."""
    for name in tasks.all_queues:
        queue = tasks.repository(bind, name)
        while messages := queue.peek(after=last_ids.get(name)):
            last_ids[name] = messages[-1].id
            yield from ((name, message) for message in messages if not message.is_in_flight)


def _run(tasks: Tasks, session: Session, given: Any, queue: str, message: QueuedMessage) -> bool:
    """Run one call in a savepoint. False if a task has deleted its message."""
    if (fields := _fields_of(message)) is None:
        raise QstoreError(f"message {message.id} of the queue {queue} has no kind, so no task can run it")
    call = read_call(
        tasks,
        queue,
        fields,
        id=message.id,
        group=message.group_id,
        attempt=message.attempts + 1,
        max_attempts=Settings.max_attempts,
        is_async=given is not session,
    )
    savepoint = session.begin_nested()
    try:
        if exists := bool(tasks.repository(session, queue).delete(message.id)):
            with call.as_current(), _commits_as_savepoints(session):
                result = call.run(given)
                if call.task.is_async:
                    await_only(result)
        savepoint.commit()
    except BaseException:
        while (nested := session.get_nested_transaction()) is not None and nested is not savepoint.parent:
            nested.rollback()
        raise
    return exists


@contextmanager
def _commits_as_savepoints(session: Session) -> Iterator[None]:
    """Keep what a task does with the test's session inside a savepoint. So this also works for a scoped session."""
    begin = session.begin
    current = begin(nested=True)

    def commit() -> None:
        nonlocal current
        current.commit()
        current = begin(nested=True)

    def rollback() -> None:
        nonlocal current
        current.rollback()
        current = begin(nested=True)

    def close() -> None:
        commit() if session.is_active else rollback()

    replaced = {
        "commit": commit,
        "rollback": rollback,
        "close": close,
        "begin": lambda *_, **__: begin(nested=True),
    }
    earlier = {name: vars(session)[name] for name in replaced if name in vars(session)}
    vars(session).update(replaced)
    try:
        yield
        current.commit()
    finally:
        for name in replaced:
            del vars(session)[name]
        vars(session).update(earlier)
