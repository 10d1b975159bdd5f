"""Writes the messages of calls to their queues, with few statements.

To avoid deadlocks, it locks the unique keys and then the groups, each in a fixed order.

The *origin* of a message is the running call that sends it. All dicts of stores are by `Tasks`, because one commit can
send the calls of several.
"""

import time
from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby
from operator import attrgetter

from sqlalchemy import Connection

from qstore.backends.binds import CallerTransaction, write_for
from qstore.backends.tracking import forgetter_of
from qstore.calls.deadlines import until_deadline
from qstore.calls.dependencies import PARKED_FOR, Dependencies
from qstore.calls.origins import Origins
from qstore.calls.stored import CallId, CallPayload
from qstore.calls.stores import CallStores
from qstore.errors import InvalidInput
from qstore.tasks.queues import TaskQueues
from qstore.tasks.sending import deduplication
from qstore.tasks.sending.message import OutgoingMessage
from qstore.tasks.sending.open_dependencies import refuse_open
from qstore.tasks.sent import Sent
from qstore.transport import TransportRepository


def write(transaction: CallerTransaction, messages: list[OutgoingMessage]) -> list[Sent]:
    """Write messages in a sync session or connection, in order for each queue. A repeated unique key counts once.

    Returns a `Sent` for each remaining message. A message whose unique key belongs to a waiting call is not written,
    and gets the `Sent` of that call.
    """
    if len(messages) == 1 and messages[0].is_plain:
        return [_write_plain(transaction, messages[0])]
    _refuse_open_dependencies(transaction, messages)
    messages = _without_repeated_keys(messages)
    for message in messages:
        if message.options.is_ordered:  # a localqueue checks the size itself
            message.check()
    sent: dict[OutgoingMessage, Sent] = {}
    with_taken_key: list[OutgoingMessage] = []
    stores = {tasks: tasks.call_stores(transaction) for tasks in {message.tasks for message in messages}}
    _add_times(stores, messages)
    _drop_foreign_origins(stores, messages)
    with_keys = [message for message in messages if message.key]
    can_all_be_skipped = bool(messages) and all(message.key and not message.options.replace for message in messages)
    note_no_change = forgetter_of(_connection(transaction, messages[0].tasks)) if can_all_be_skipped else None
    try:
        for message in sorted(with_keys, key=lambda message: _lock_order(message.tasks, message.key)):
            earlier = deduplication.take_key(stores[message.tasks], message)
            if earlier is None:
                with_taken_key.append(message)
            else:
                sent[message] = earlier
        queues: dict[tuple[TaskQueues, str], list[OutgoingMessage]] = {}
        for message in messages:
            if message not in sent:
                queues.setdefault((message.tasks, message.options.queue), []).append(message)
        for tasks, name in sorted(queues, key=lambda queue: _lock_order(*queue)):
            sent |= _write_to_queue(stores[tasks], name, queues[tasks, name])
    except InvalidInput:  # the caller can still commit, so leave no key without its call
        for message in with_taken_key:
            stores[message.tasks].localkv.delete(message.key)
        raise
    _record_origins(stores, messages, sent)
    if note_no_change is not None and not with_taken_key:  # a skipped send has only locked its key
        note_no_change()
    return [sent[message] for message in messages]


def _connection(transaction: CallerTransaction, tasks: TaskQueues) -> Connection:
    if isinstance(transaction, Connection):
        return transaction
    return transaction.connection(bind_arguments={"clause": write_for(tasks.stores.naming)})


def _refuse_open_dependencies(transaction: CallerTransaction, messages: list[OutgoingMessage]) -> None:
    for tasks, batch in groupby(messages, attrgetter("tasks")):
        dependencies = {transactions for message in batch for transactions in message.options.after_transactions}
        if dependencies:
            refuse_open(dependencies, _connection(transaction, tasks))


def _record_origins(
    stores: dict[TaskQueues, CallStores], messages: list[OutgoingMessage], sent: dict[OutgoingMessage, Sent]
) -> None:
    """For the messages that a task has sent, store which call has sent them."""
    for (tasks, origin), batch in groupby(messages, attrgetter("tasks", "origin")):
        if origin is not None:
            calls = [sent[message] for message in batch]
            refs = [call.ref for call in calls]
            new_refs = [call.ref for call in calls if call.is_new]
            Origins(stores[tasks]).record(origin, refs, new_refs)


def _write_plain(transaction: CallerTransaction, message: OutgoingMessage) -> Sent:
    """The fast path for a single message that needs only its row in a localqueue."""
    name = message.options.queue
    queue = message.tasks.stores.localqueue(transaction, name=name, clock=message.tasks.clock)
    return Sent(name, queue.send(CallPayload(message.fields), delay=message.options.delay or 0))


def _drop_foreign_origins(stores: dict[TaskQueues, CallStores], messages: list[OutgoingMessage]) -> None:
    """Remove the sender's ref from messages to another database or schema, where it would name another call."""
    for (tasks, origin_stores), batch in groupby(messages, attrgetter("tasks", "origin_stores")):
        if origin_stores is not None and not origin_stores.shares_schema(stores[tasks]):
            for message in batch:
                message.origin = None
                message.fields.pop("sent_by", None)


def _add_times(all_stores: dict[TaskQueues, CallStores], messages: list[OutgoingMessage]) -> None:
    """Compute the delay and the deadline of each message, and the time of sending, which a transport does not store."""
    now_of: dict[TaskQueues, float] = {}
    for message in messages:
        tasks = message.tasks
        options = message.options
        message.delay = message.debounced(options.delay or 0)
        needs_store_time = options.expires is not None or options.after or options.at
        if needs_store_time:
            if tasks not in now_of:
                all_stores[tasks].begin_writing()
                now_of[tasks] = all_stores[tasks].now()
            _add_due_time_and_deadline(message, now_of[tasks])
        if options.is_ordered:  # by this machine's clock: reading PostgreSQL's would take a round trip
            clock = tasks.clock or time.time
            message.fields["sent_at"] = round(clock(), 3)
    conditional = [message for message in messages if message.options.expires is not None or message.options.after]
    for tasks in {message.tasks for message in conditional}:
        all_stores[tasks].activity.require_calls()


def _add_due_time_and_deadline(message: OutgoingMessage, now: float) -> None:
    """Apply `at`, `after` and `expires` to a message. `now` is the time of its store.

    A call with dependencies is hidden until they wake it, or until its deadline. Its own due time then goes into the
    field `after`, which is 0 without a delay.
    """
    options = message.options
    delay = message.debounced(options.delay_after(now))
    due_at = now + delay
    if options.after:
        message.delay = PARKED_FOR
        message.fields["after"] = due_at if delay else delay
    else:
        message.delay = delay
    if options.expires is not None:
        deadline = options.deadline(due_at)
        message.fields["expires_at"] = deadline
        if options.after:
            message.delay = until_deadline(message.delay, deadline - now)


def _without_repeated_keys(messages: list[OutgoingMessage]) -> list[OutgoingMessage]:
    """Keep the first message of each unique key. A later message with `replace` overwrites its contents.

    The overwritten message keeps its options, such as its delay, except `expires`. In an ordered queue, it keeps its
    position only within the same group.
    """
    kept: dict[object, OutgoingMessage] = {}
    for number, message in enumerate(messages):
        key = (message.tasks, message.key) if message.key else number
        first = kept.setdefault(key, message)
        if first is message or not message.options.replace:
            continue
        is_in_same_group = first.options.is_ordered and first.group == message.group
        if message.options.is_ordered and not is_in_same_group:
            del kept[key]  # it goes to the end of its new group
        if first.options.is_ordered == message.options.is_ordered:
            options = replace(first.options, replace=True, expires=message.options.expires)
            kept[key] = replace(message, options=options, repeats=(*first.repeats, message.options))
        else:
            kept[key] = message
    return list(kept.values())


def _lock_order(tasks: TaskQueues, name: str) -> tuple[str, str, str]:
    """Return the sort key of a unique key or a queue in the order of locks, which is the same in all processes."""
    naming = tasks.stores.naming
    return naming.schema or "", naming.prefix or "", name


def _write_to_queue(stores: CallStores, name: str, messages: Sequence[OutgoingMessage]) -> dict[OutgoingMessage, Sent]:
    """Write messages to one queue, with their unique keys and dependencies. Neighbours with one delay are a batch."""
    queue = stores.queue(name)
    sent = {}
    for delay, same_delay in groupby(messages, lambda message: message.delay):
        batch = list(same_delay)
        if isinstance(queue, TransportRepository):
            ids = queue.publish_many([(message.group, message.fields) for message in batch])
        elif len(batch) == 1:
            ids = [queue.send(CallPayload(batch[0].fields), delay=delay)]
        else:
            ids = queue.send_many([CallPayload(message.fields) for message in batch], delay=delay)
        for message, id in zip(batch, ids, strict=True):
            sent[message] = Sent(name, id)
            if message.key:
                deduplication.save_key(stores, message, sent[message], delay)
            options = message.options
            if options.after:
                task = message.fields["kind"]
                call = CallId(name, id)
                rules = {"despite_dead": options.despite_dead, "is_strict": not options.despite_cancelled}
                Dependencies(stores).add(call, task, options.after, delay, **rules)
    return sent
