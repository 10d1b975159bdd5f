"""For the tests of an application: lists the calls that were sent, and runs them in the test's transaction."""

from __future__ import annotations

import json
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, Never

from pydantic import TypeAdapter
from sqlalchemy import event
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import InstanceState, Session, scoped_session
from sqlalchemy.util import await_only

from qstore.backends.zope import current_transaction
from qstore.calls.parking import ParkedCall
from qstore.calls.stored import fields_of, time_in
from qstore.commit_writes import has_pending, write_pending
from qstore.errors import InvalidInput, InvalidType, QstoreError, UndecodablePayload
from qstore.localqueue import ReceivedMessage
from qstore.queues.records import QueuedMessage
from qstore.tasks import after, endings
from qstore.tasks.current import Call, read_call
from qstore.tasks.parking import Park, Stores
from qstore.tasks.savepoints import Savepoints
from qstore.transport import Lease
from qstore.worker.handler import NOT_IN_THREAD, using
from qstore.worker.settings import Settings

if TYPE_CHECKING:
    from qstore.tasks.registry import Tasks

LONGEST_CHAIN = 100

ZOPE_EVENTS = (
    "after_begin",
    "after_attach",
    "after_flush",
    "after_bulk_update",
    "after_bulk_delete",
    "before_commit",
    "do_orm_execute",
)

Around = Callable[[Any], AbstractContextManager[object] | AbstractAsyncContextManager[object]]


@dataclass(frozen=True, slots=True)
class SentCall:
    """A message that waits. If no task can read it, `arguments` are its JSON values."""

    name: str
    queue: str
    arguments: dict[str, Any]


_Entry = tuple[tuple[str, QueuedMessage], int]
"""A queue with one of its messages, and the length of the chain of tasks that has sent it."""


class _Held(NamedTuple):
    """A call that waits for other calls or for a signal, and after it the later ones of its group."""

    reason: ParkedCall
    entries: list[_Entry]


def sent(tasks: Tasks, bind: Any) -> list[SentCall]:
    """Return the waiting messages."""
    calls = []
    for queue, message in _waiting(tasks, bind, {}):
        fields = _fields_of(message) or {"kind": ""}
        arguments = fields.get("data", {})
        if (task := tasks.lookup(fields["kind"])) is not None:
            with suppress(InvalidInput):
                arguments = task.parameters.decode(fields)
        calls.append(SentCall(task.name if task else fields["kind"], queue, arguments))
    return calls


def drain(tasks: Tasks, session: Session, given: Any, around: Around | None) -> int:
    """Run the waiting messages and those that they send. `given`: the session that tasks get. It can be async."""
    count, last_ids = 0, dict[str, int]()
    session.flush()
    loaded = {} if given is session else {state: set(state.dict) for state in session.identity_map.all_states()}
    pending = deque((each, 1) for each in _waiting(tasks, session, last_ids))
    parked: dict[tuple[str, object], _Held] = {}
    try:
        while pending or (pending := _woken(Stores.on(tasks, session), parked)):
            (queue, message), length = entry = pending.popleft()
            if length > LONGEST_CHAIN:
                kind = (_fields_of(message) or {}).get("kind")
                raise QstoreError(f"tasks have sent each other more than {LONGEST_CHAIN} times, last {kind!r}")
            if (place := (queue, message.group_id or message.id)) in parked:
                parked[place].entries.append(entry)
                continue
            session.expire_all()
            try:
                count += _run(tasks, session, given, around, queue, message)
            except Park as park:
                parked[place] = _Held(park.reason, [entry])
            pending.extend((each, length + 1) for each in _waiting(tasks, session, last_ids))
    finally:
        session.expire_all()
        if given is not session and session.is_active:
            _reload(session, loaded)
    return count


def _woken(stores: Stores, parked: dict[tuple[str, object], _Held]) -> deque[_Entry]:
    """Take out the parked calls whose reason has gone."""
    woken = deque[_Entry]()
    for place, (reason, entries) in tuple(parked.items()):
        (queue, message), _ = entries[0]
        if reason.reason == "signal":
            is_free = stores.parked.signal(reason.key) is not None
        else:
            is_free = after.still_waits(stores, queue, message.id) is None
        if is_free:
            woken += parked.pop(place).entries
    return woken


def _reload(session: Session, loaded: dict[InstanceState[Any], set[str]]) -> None:
    """Load the columns of all objects, and what else they had loaded. Async code cannot read an expired attribute."""
    for state in session.identity_map.all_states():
        earlier, mapper = loaded.get(state, set()), state.mapper
        names = {each.key for each in mapper.column_attrs if not each.deferred} | earlier.intersection(
            mapper.attrs.keys()
        )
        with suppress(InvalidRequestError):  # a task has deleted the row, or nothing refers to the object any more
            session.refresh(state.obj(), names)


def _fields_of(message: QueuedMessage) -> dict[str, Any] | None:
    try:
        return fields_of(message.payload)
    except UndecodablePayload:
        return None


def _waiting(tasks: Tasks, bind: Any, last_ids: dict[str, int]) -> Iterator[tuple[str, QueuedMessage]]:
    """Yield the messages after the last id of each queue, and note the new last ids."""
    session = bind() if isinstance(bind, scoped_session) else bind
    if isinstance(session, Session) and has_pending(session):
        write_pending(session)
    for name in tasks.all_queues:
        queue = tasks.repository(bind, name)
        while messages := queue.peek(after=last_ids.get(name)):
            last_ids[name] = messages[-1].id
            yield from ((name, message) for message in messages if not message.is_in_flight)


def _run(tasks: Tasks, session: Session, given: Any, around: Around | None, queue: str, message: QueuedMessage) -> bool:
    """Run one call in a savepoint. False if it has expired, or a task has removed its message."""
    if (fields := _fields_of(message)) is None:
        raise QstoreError(f"message {message.id} of the queue {queue} has no kind, so no task can run it")
    repository, localkv = tasks.repository(session, queue), tasks.localkv(session)
    if not (locked := repository._lock([message.id])):
        return False
    sent_at = time_in(fields, "sent_at") if locked[0].enqueued_at is None else locked[0].enqueued_at / 1000
    ended = endings.Ended(queue, message.id, message.group_id, fields, message.attempts + 1, sent_at)
    stores, deadline = Stores.on(tasks, session), time_in(fields, "expires_at")
    if deadline is not None and repository.now() > deadline and not stores.steps.exist(queue, message.id):
        repository.delete(message.id)
        endings.expired(ended._replace(attempts=message.attempts), repository)(lambda it: it)
        return False
    if "after" in fields:
        if (reason := after.still_waits(stores, queue, message.id)) is not None:
            raise Park(stores, (queue, message.id), reason, 0)
        stores.parked.forget(queue, [message.id])
    call = read_call(
        tasks,
        queue,
        fields,
        id=message.id,
        group=message.group_id,
        attempt=message.attempts + 1,
        max_attempts=Settings.max_attempts,
        sent_at=sent_at,
        is_async=given is not session,
    )
    if call.task.parameters.takes_context and around is None:
        raise call.task.without_context()
    atomic = call.is_atomic = call.task.message_options.get("atomic", True)
    savepoints = Savepoints(session, atomic=atomic)
    with (
        savepoints.in_place_of_commits(),
        _in_each_app_context(session),
        _in_place_of_zope(session, savepoints) as follow_zope,
        call.as_current(),
        using(lambda: given),
    ):
        if isinstance(key := fields.get("unique"), str):
            localkv.delete(key, if_value=b"%d" % message.id)
        if atomic:
            repository.delete(message.id)
        savepoints.commit()
        with _entered(around, message, is_async=given is not session) as context:
            follow_zope()
            value = _call(call, given, context, is_async=given is not session)
            if not atomic:
                repository.delete(message.id)
            if call.memory is not None:
                call.memory.forget(lambda it: it)
            if call.task.keep_result is None:
                endings.succeeded(ended, repository)(lambda it: it)
            else:
                endings.with_result(ended, call.task, value, repository, localkv)(lambda it: it)
            savepoints.commit()
    return True


@contextmanager
def _in_each_app_context(session: Session) -> Iterator[None]:
    """Let `db.session` of Flask-SQLAlchemy be the test's session, also in an application context of `around`."""
    # A session of Flask-SQLAlchemy has no public way to its extension, and a test need not have an application context.
    scoped = getattr(getattr(session, "_db", None), "session", None)
    with ExitStack() as stack:
        if isinstance(scoped, scoped_session):
            stack.callback(setattr, scoped.registry, "createfunc", scoped.registry.createfunc)
            scoped.registry.createfunc = lambda: session
        yield


@contextmanager
def _in_place_of_zope(session: Session, savepoints: Savepoints) -> Iterator[Callable[[], None]]:
    """Let the transaction managers of zope.sqlalchemy end savepoints, and not the test's transaction.

    Yields a function that looks for new ones. If `around` or the task registers the session, this lasts for one call.
    """
    of_test, followed = _registrations(session), set[Any]()

    def follow(*_: object) -> None:
        for registration in _registrations(session) - followed:
            followed.add(registration)
            manager = registration.transaction_manager
            manager = getattr(manager, "manager", manager)  # the default one has another for each thread
            if registration not in of_test:
                stack.callback(_unregister, session, registration)
            if "commit" not in vars(manager):
                stack.enter_context(_ending_savepoints(manager, savepoints))

    with ExitStack() as stack:
        for name in ("after_attach", "do_orm_execute") if "zope.sqlalchemy" in sys.modules else ():
            event.listen(session, name, follow)
            stack.callback(event.remove, session, name, follow)
        follow()
        yield follow


def _registrations(session: Session) -> set[Any]:
    owners = (getattr(listener, "__self__", None) for listener in session.dispatch.after_flush)
    return {owner for owner in owners if type(owner).__name__ == "ZopeTransactionEvents"}


def _unregister(session: Session, registration: Any) -> None:
    for name in ZOPE_EVENTS:
        if event.contains(session, name, listener := getattr(registration, name)):
            event.remove(session, name, listener)
    if current_transaction(registration.transaction_manager) is not None:
        registration.transaction_manager.abort()  # until then, zope.sqlalchemy takes the session for joined


@contextmanager
def _ending_savepoints(manager: Any, savepoints: Savepoints) -> Iterator[None]:
    begin = manager.begin
    manager.begin = lambda: current_transaction(manager) or begin()
    manager.commit, manager.abort = savepoints.commit, savepoints.rollback
    try:
        yield
    finally:
        del manager.begin, manager.commit, manager.abort


def _call(call: Call, session: Any, context: object, *, is_async: bool) -> Any:
    first = context if call.task.parameters.takes_context else session
    if call.task.is_async:
        return await_only(call.run(first))
    with using(_no_session if is_async else lambda: session):
        return call.run(first)


def _no_session() -> Never:
    raise QstoreError(NOT_IN_THREAD)


@contextmanager
def _entered(around: Around | None, message: QueuedMessage, *, is_async: bool) -> Iterator[object]:
    """Enter the context manager of `around`. As in a worker, it cannot suppress an exception."""
    if around is None:
        yield None
        return
    manager: Any = around(_as_received(message))
    awaited = is_async and hasattr(manager, "__aenter__")
    if not awaited and not hasattr(manager, "__enter__"):
        raise InvalidType.of("around", manager, "a context manager as its result. An async one needs an AsyncSession")
    leave = (lambda *error: await_only(manager.__aexit__(*error))) if awaited else manager.__exit__
    value = await_only(manager.__aenter__()) if awaited else manager.__enter__()
    try:
        yield value
    except BaseException as error:
        leave(type(error), error, error.__traceback__)
        raise
    leave(None, None, None)


def _as_received(message: QueuedMessage) -> ReceivedMessage | Lease[Any]:
    """Return the message as a worker has it, but without a valid lease."""
    data, attempt = json.dumps(message.payload).encode(), message.attempts + 1
    if message.group_id is None:
        return ReceivedMessage(message.id, "", attempt, previous_lease_expired=False, _type=b"json", _data=data)
    return Lease(
        message.id, message.group_id, "", 0, attempt, previous_lease_expired=False, _raw=data, _adapter=TypeAdapter(Any)
    )
