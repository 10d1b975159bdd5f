"""For the tests of an application: lists the calls that were sent, and runs them in the test's transaction."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    contextmanager,
    nullcontext,
    suppress,
)
from dataclasses import dataclass
from typing import Any, NamedTuple

from pydantic import TypeAdapter
from sqlalchemy import Engine
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import InstanceState, Session, scoped_session

from qstore.backends.backend import backend_of
from qstore.backends.binds import CallerTransaction, write_for
from qstore.backends.commit_writes import has_pending, write_pending
from qstore.backends.forgotten_commits import expect_no_commit
from qstore.calls.ending import STORED_FOR, end_calls, free_unique_keys
from qstore.calls.parking import Parked
from qstore.calls.polling import BATCH, Polls
from qstore.calls.steps import Steps
from qstore.calls.steps.runs import Runs
from qstore.calls.steps.undos import marker_of
from qstore.calls.stored import CallId, StoredCall
from qstore.calls.stores import CallStores, by_queue
from qstore.compat.sqlalchemy.greenlets import await_only
from qstore.errors import InvalidInput, QstoreError
from qstore.localkv.lock_state import lock_keeper
from qstore.localqueue import ReceivedMessage
from qstore.queues.internals import internals
from qstore.queues.reasons import COMMITS_STORED
from qstore.queues.records import QueuedMessage
from qstore.repository.connections import awaiting
from qstore.tasks.defining.task import Catalog
from qstore.tasks.running.call import DetachedAttempt, RunningCall
from qstore.tasks.running.checks import check_ready, end_dropped
from qstore.tasks.running.paused_tasks import PausedTasks, StillWaiting
from qstore.tasks.running.waking import deliver_signals, wake_due
from qstore.tasks.steps.interruptions import Park, Replay
from qstore.tasks.testing.savepoints import Savepoints, in_each_app_context, in_place_of_zope
from qstore.transport import Lease
from qstore.worker.deciding import Outcome
from qstore.worker.handler import run_on_loop, using
from qstore.worker.last_write import WriteAfterCommit, is_own_error, reason_for
from qstore.worker.message import Received
from qstore.worker.outcomes import Dropped, describe
from qstore.worker.policy import RetryPolicy, check_retry_delay
from qstore.worker.runtime import entered
from qstore.worker.sessions.kept_locks import KeptLocks, running_loop
from qstore.worker.settings import Settings

LONGEST_CHAIN = 100

DEFAULT_POLICY = RetryPolicy(Settings.max_attempts, check_retry_delay(0), Settings.timeout)

Around = Callable[[Any], AbstractContextManager[object] | AbstractAsyncContextManager[object]]


@dataclass(frozen=True, slots=True)
class SentCall:
    """A call that waits in its queue, as `tasks.sent` lists it.

    Attributes:
        name: The name of the task. It is empty if the message is no call.
        queue: The name of the queue.
        arguments: The arguments that the sender has passed, by name. If no task can decode them, their JSON values.
    """

    name: str
    queue: str
    arguments: dict[str, Any]


class _Entry(NamedTuple):
    """A message that `drain` has yet to run. `depth`: the length of the chain of tasks that has sent it."""

    queue: str
    message: QueuedMessage
    depth: int


def sent(tasks: Catalog, bind: CallerTransaction) -> list[SentCall]:
    """Implement `Tasks.sent`: decode the messages that wait in the queues."""
    calls = []
    for queue, message in _waiting(tasks, bind, {}):
        call = StoredCall.peeked(queue, message)
        if call is None:
            calls.append(SentCall("", queue, {}))
            continue
        arguments = call.arguments
        task = tasks.lookup(call.task)
        if task is not None:
            with suppress(InvalidInput):
                arguments = task.parameters.decode(call.arguments, call.argument_types, call.argument_details)
        calls.append(SentCall(task.name if task else call.task, queue, arguments))
    return calls


def drain(
    tasks: Catalog, session: Session, task_session: object, around: Around | None, *, time_out: bool, replay: bool
) -> int:
    """Implement `Tasks.drain`: run the waiting calls, and then those that they send. Returns the successes.

    `task_session` is the session that tasks get: `session` itself, or its AsyncSession. A call that has to wait is
    parked, and holds back its group. When nothing else can run, the parked calls are woken, and with `time_out` their
    waits for signals time out once. With `replay`, a task runs again after each new sleep.
    """
    successes = 0
    last_ids = dict[str, int]()  # for each queue, the last message that has been added to `pending`
    stores = tasks.call_stores(session)
    session.flush()
    is_async = task_session is not session
    loaded = {}  # the attributes that `_reload` has to load again
    if is_async:
        loaded = {state: set(state.dict) for state in session.identity_map.all_states()}
    pending = deque(_Entry(queue, message, depth=1) for queue, message in _waiting(tasks, session, last_ids))
    parked: dict[tuple[str, object], list[_Entry]] = {}  # a parked call, and the later calls of its group
    paused = set[CallId]()  # the calls of paused tasks that wait in their workflows. Their waits do not time out
    try:
        while True:
            if not pending:
                pending = _woken(stores, parked)
            if not pending:
                if not time_out:
                    break
                time_out = False  # waits that begin later keep waiting
                waiting = [CallId(first.queue, first.message.id) for first, *_ in parked.values()]
                _time_out(stores, [call for call in waiting if call not in paused])
                continue
            entry = pending.popleft()
            _refuse_endless_chain(entry)
            group = entry.queue, entry.message.group_id or entry.message.id  # without a group, it is alone
            if group in parked:
                parked[group].append(entry)
                continue
            session.expire_all()
            try:
                successes += _run(tasks, stores, session, task_session, around, entry, replay=replay)
            except Dropped as dropped:
                _drop(stores, entry, dropped)
            except Replay:  # the task has to run again at once
                pending.appendleft(entry)
            except Park as park:
                park.write(awaiting)
                parked[group] = [entry]
            except StillWaiting:
                paused.add(CallId(entry.queue, entry.message.id))
                parked[group] = [entry]
            newly_sent = _waiting(tasks, session, last_ids)
            pending.extend(_Entry(queue, message, entry.depth + 1) for queue, message in newly_sent)
    finally:
        expect_no_commit(session)
        session.expire_all()
        if is_async and session.is_active:
            _reload(session, loaded)
    return successes


def _drop(stores: CallStores, entry: _Entry, dropped: Dropped) -> None:
    """Delete the message of a cancelled or expired call, and record the end of the call."""
    ended = stores.calls(entry.queue, [entry.message.id])
    stores.queue(entry.queue).delete(entry.message.id)
    end_dropped(stores, ended, dropped)


def _refuse_endless_chain(entry: _Entry) -> None:
    if entry.depth > LONGEST_CHAIN:
        task = getattr(StoredCall.peeked(entry.queue, entry.message), "task", None)
        raise QstoreError(f"tasks have sent each other more than {LONGEST_CHAIN} times, last {task!r}")


def _woken(stores: CallStores, parked: dict[tuple[str, object], list[_Entry]]) -> deque[_Entry]:
    """Wake calls as a worker does. Removes the calls that are no longer parked from `parked`, and returns them."""
    has_more = bool(parked)
    while has_more:
        found = Polls(stores).poll()
        wake_due(stores, found)
        if found.has_signal_waits:
            deliver_signals(stores, Polls(stores).missed_signals())
        has_more = len(found.dependency_ended) >= BATCH
    woken = deque[_Entry]()
    for group, entries in list(parked.items()):
        first = entries[0]
        if not Parked(stores).is_asleep(first.queue, first.message.id):
            woken.extend(entries)
            del parked[group]
    return woken


def _time_out(stores: CallStores, calls: list[CallId]) -> None:
    """For each of these parked calls that waits for a signal, let its timeout pass now."""
    waiting = []
    for call in calls:
        row = Parked(stores).get(*call)
        if row is not None and row.reason == "signal":
            waiting.append(call)
    for queue, ids in by_queue(waiting).items():
        Steps(stores).end_waits(queue, ids, None)
    if waiting:
        Parked(stores).wake(waiting)


def _reload(session: Session, loaded: dict[InstanceState[Any], set[str]]) -> None:
    """Refresh the columns of all objects in the session, and the other attributes that they had loaded before.

    Async code cannot read an expired attribute.
    """
    for state in session.identity_map.all_states():
        mapper = state.mapper
        columns = {column.key for column in mapper.column_attrs if not column.deferred}
        loaded_earlier = loaded.get(state, set()).intersection(mapper.attrs.keys())
        names = columns | loaded_earlier
        with suppress(InvalidRequestError):  # a task has deleted the row, or nothing refers to the object any more
            session.refresh(state.obj(), names)


def _waiting(tasks: Catalog, bind: CallerTransaction, last_ids: dict[str, int]) -> Iterator[tuple[str, QueuedMessage]]:
    """Yield the waiting messages of each queue that come after its entry in `last_ids`, and update `last_ids`.

    It first writes the calls that the session would only write at its commit, so that the test sees them too.
    """
    session = bind() if isinstance(bind, scoped_session) else bind
    if isinstance(session, Session):
        if tasks.has_watches or has_pending(session):
            write_pending(session)
        expect_no_commit(session)
    for name in tasks.all_queues:
        queue = tasks._plain_repository(bind, name)
        while messages := queue.peek(after=last_ids.get(name), limit=100):
            last_ids[name] = messages[-1].id
            yield from ((name, message) for message in messages if not message.is_in_flight)


def _run(
    tasks: Catalog,
    stores: CallStores,
    session: Session,
    task_session: object,
    around: Around | None,
    entry: _Entry,
    *,
    replay: bool,
) -> bool:
    """Run one call as a worker would, but with savepoints in place of commits.

    `task_session` is the session that the test has passed: `session`, or an AsyncSession around it. Returns False if
    an earlier task has removed the call's message. Raises Dropped if the call has expired or was cancelled.
    """
    queue = stores.queue(entry.queue)
    is_async = task_session is not session
    claimed = _claim(tasks, stores, entry)
    if claimed is None:
        return False
    stored, payload = claimed
    task = tasks.lookup(stored.task)
    policy = DEFAULT_POLICY
    if task is not None:
        policy = DEFAULT_POLICY.replaced(task.message_options)
        if is_async and task.session_mismatch(is_async=True):
            task_session = (
                session  # a task of a sync worker. In this greenlet, it can use the session inside the AsyncSession
            )
    attempt = DetachedAttempt(policy, stored.attempts)
    call = RunningCall.read(
        task, stored, stores, attempt, is_async=task_session is not session, has_around=around is not None
    )
    atomic = call.is_atomic
    call.has_undos = stored.started_at is not None and marker_of(stores, stored) is not None
    connection = session.connection(bind_arguments={"clause": write_for(tasks.stores.naming)})
    savepoints = Savepoints(session, connection, atomic=atomic, has_watches=tasks.has_watches)
    call.commit_in_test = savepoints.commit_for_worker
    call.replays_in_test = replay
    locks = KeptLocks(
        session, lambda: [connection], lambda: backend_of(connection).has_write_lock, attempt, running_loop()
    )
    with (
        ExitStack() as at_end,
        _recording_failed_step(call),
        savepoints.in_place_of_commits(),
        in_each_app_context(session),
        in_place_of_zope(session, savepoints) as follow_zope,
        using(lambda: task_session),
        call,
        call.middleware(is_async=is_async),
    ):
        at_end.callback(locks.release)
        free_unique_keys(stores, [stored])
        savepoints.commit_for_worker()
        manager = nullcontext() if around is None else around(_as_received(entry.message, payload))
        with entered("around", manager, is_async=is_async) as context:
            follow_zope()
            if policy.checks_commits:
                savepoints.watch_commits()
            with _storing_commits_after_error(call, savepoints, connection.engine):
                with _keeping_locks(locks if atomic else None):
                    value = _call_task(call, task_session, context, is_async=task_session is not session)
                if call.task.keep_result is not None:
                    call.set_result(value)
                savepoints.last_write.check_return(session)
            locks.refuse_lost(None)
            savepoints.commit_for_worker()
            queue.delete(stored.id)
            call.succeed(stores, stored_for=STORED_FOR)
            savepoints.commit_for_worker()
    return True


def _claim(tasks: Catalog, stores: CallStores, entry: _Entry) -> tuple[StoredCall, bytes | str] | None:
    """Lock the message of an entry, check that its call can start, and count the attempt.

    Returns the call and its raw payload, or None if the message is no longer in its queue.
    """
    locked = internals(stores.queue(entry.queue)).lock([entry.message.id])
    rows = [row for row in locked if row.attempts is None]  # only dead letters have `attempts`
    if not rows:
        return None
    stored = StoredCall.locked(entry.queue, rows[0], entry.message)
    if stored is None:
        raise QstoreError(f"message {rows[0].id} of the queue {entry.queue} has no kind, so no task can run it")
    time_left = check_ready(stores, stored, ignores_delay=True)
    if stores.activity.has_calls():
        PausedTasks(tasks, stores).check(stored, time_left)
    stored.attempts += 1
    return stored, rows[0].payload


@contextmanager
def _recording_failed_step(call: RunningCall) -> Iterator[None]:
    """As a worker does, store which step has failed. Strict replay needs that if the test drains again."""
    try:
        yield
    except Exception as error:
        if call.step_log is not None:
            failure = call.step_log.runner.failure(Outcome("failed", error, describe(error)))
            if failure is not None:
                Runs(call.stores).save(call.stored, call.attempt.duration, call.stored.run_time, failure)
        raise


@contextmanager
def _storing_commits_after_error(call: RunningCall, savepoints: Savepoints, engine: Engine) -> Iterator[None]:
    """If a task fails after its held commit, keep that commit, and make the call dead, as a worker does."""
    try:
        yield
    except BaseException as error:
        if not (savepoints.last_write.is_committed and is_own_error(error, engine)):
            raise
        stored = call.stored
        reason = reason_for(error, COMMITS_STORED)
        savepoints.keep_commits()
        internals(call.stores.queue(stored.queue)).bury(stored.id, stored.attempts, reason)
        end_calls(call.stores, [stored], "dead")
        savepoints.commit_for_worker()
        if isinstance(error, WriteAfterCommit):  # a test expects an Exception
            raise QstoreError(reason) from error
        error.add_note(COMMITS_STORED)
        raise


@contextmanager
def _keeping_locks(locks: KeptLocks | None) -> Iterator[None]:
    """During the block, let `locks` keep each lock under which the task changes rows. None unless it is atomic."""
    token = lock_keeper.set(lambda: locks)
    try:
        yield
    finally:
        lock_keeper.reset(token)


def _call_task(call: RunningCall, session: object, context: object, *, is_async: bool) -> Any:
    """Call the function of a task, and return its result.

    `is_async`: `session` is an AsyncSession. A sync task is then treated as in an async worker: it can send on an async
    engine without `await`.
    """
    first = context if call.task.parameters.takes_context else session
    if call.task.is_async:
        return await_only(call.run(first))
    token = run_on_loop.set(await_only if is_async else None)
    try:
        with using(lambda: session):
            return call.run(first)
    finally:
        run_on_loop.reset(token)


def _as_received(message: QueuedMessage, payload: bytes | str) -> Received:
    """Return the message as a worker has it, but without a valid lease."""
    data = payload.encode() if isinstance(payload, str) else payload
    attempt = message.attempts + 1
    if message.group_id is None:
        return ReceivedMessage(message.id, "", attempt, previous_lease_expired=False, _type=b"json", _data=data)
    return Lease(
        message.id, message.group_id, "", 0, attempt, previous_lease_expired=False, _raw=data, _adapter=TypeAdapter(Any)
    )
