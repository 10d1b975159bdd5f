"""Writes the messages of calls to their queues, with few statements.

To avoid deadlocks, it locks the unique keys and then the groups, each in a fixed order.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby
from operator import attrgetter

from qstore.backends.binds import CallerTransaction
from qstore.calls.deadlines import until_deadline
from qstore.calls.dependencies import PARKED_FOR, Dependencies
from qstore.calls.origins import Origins
from qstore.calls.stored import CallId, CallPayload
from qstore.calls.stores import CallStores
from qstore.errors import InvalidInput
from qstore.tasks.queues import TaskQueues
from qstore.tasks.sending import deduplication
from qstore.tasks.sending.message import OutgoingMessage
from qstore.tasks.sent import Sent
from qstore.transport import TransportRepository


def write(transaction: CallerTransaction, messages: list[OutgoingMessage]) -> list[Sent]:
    """Write messages in a sync session or connection, in order for each queue. A repeated unique key counts once."""
    if len(messages) == 1 and messages[0].is_plain:
        return [_write_plain(transaction, messages[0])]
    messages = _without_repeated_keys(messages)
    sent: dict[OutgoingMessage, Sent] = {}
    taken: list[OutgoingMessage] = []
    stores = {tasks: tasks.call_stores(transaction) for tasks in {message.tasks for message in messages}}
    _add_times(stores, messages)
    _drop_foreign_origins(stores, messages)
    try:
        for message in sorted((each for each in messages if each.key), key=lambda it: _rank(it.tasks, it.key)):
            if (earlier := deduplication.take_key(stores[message.tasks], message)) is None:
                taken.append(message)
            else:
                sent[message] = earlier
        queues: dict[tuple[TaskQueues, str], list[OutgoingMessage]] = {}
        for message in messages:
            if message not in sent:
                queues.setdefault((message.tasks, message.options.queue), []).append(message)
        for tasks, name in sorted(queues, key=lambda it: _rank(*it)):
            sent |= _write_to_queue(stores[tasks], name, queues[tasks, name])
    except InvalidInput:  # the caller can still commit
        for message in taken:
            stores[message.tasks].localkv.delete(message.key)
        raise
    for (tasks, origin), run in groupby(messages, attrgetter("tasks", "origin")):
        if origin is not None:
            calls = [sent[message] for message in run]
            new = [each.ref for each in calls if each.is_new]
            Origins(stores[tasks]).record(origin, [each.ref for each in calls], new)
    return [sent[message] for message in messages]


def _write_plain(transaction: CallerTransaction, message: OutgoingMessage) -> Sent:
    name = message.options.queue
    queue = message.tasks.stores.localqueue(transaction, name=name, clock=message.tasks.clock)
    return Sent(name, queue.send(CallPayload(message.fields), delay=message.options.delay or 0))


def _drop_foreign_origins(stores: dict[TaskQueues, CallStores], messages: list[OutgoingMessage]) -> None:
    """Remove the sender's ref from messages to another database or schema, where it would name another call."""
    for (tasks, home), run in groupby(messages, attrgetter("tasks", "origin_stores")):
        if home is not None and not home.shares_schema(stores[tasks]):
            for message in run:
                message.origin = None
                message.fields.pop("sent_by", None)


def _add_times(all_stores: dict[TaskQueues, CallStores], messages: list[OutgoingMessage]) -> None:
    """Compute the delay and the deadline of each message, and the time of sending, which a transport does not store."""
    now_of: dict[TaskQueues, float] = {}
    for message in messages:
        tasks = message.tasks
        options = message.options
        fields = message.fields
        message.delay = message.debounced(options.delay or 0)
        if options.expires is not None or options.after or options.at:
            if tasks not in now_of:
                all_stores[tasks].begin_writing()
                now_of[tasks] = all_stores[tasks].now()
            now = now_of[tasks]
            due_at = now + (delay := message.debounced(options.delay_after(now)))
            message.delay = PARKED_FOR if options.after else delay
            if options.after:
                fields["after"] = delay and due_at
            if options.expires is not None:
                fields["expires_at"] = options.deadline(due_at)
                if options.after:
                    message.delay = until_deadline(message.delay, fields["expires_at"] - now)
        if options.is_ordered:  # by this machine's clock: reading PostgreSQL's would take a round trip
            fields["sent_at"] = round((tasks.clock or time.time)(), 3)
    for tasks in {each.tasks for each in messages if each.options.expires is not None or each.options.after}:
        all_stores[tasks].activity.require_calls()


def _without_repeated_keys(messages: list[OutgoingMessage]) -> list[OutgoingMessage]:
    """Keep the first message of each unique key. A later message with `replace` overwrites its contents."""
    kept: dict[object, OutgoingMessage] = {}
    for number, message in enumerate(messages):
        key = (message.tasks, message.key) if message.key else number
        first = kept.setdefault(key, message)
        if first is not message and message.options.replace:
            if message.options.is_ordered and (not first.options.is_ordered or first.group != message.group):
                del kept[key]  # it goes to the end of its new group
            kept[key] = message
            if first.options.is_ordered == message.options.is_ordered:
                options = replace(first.options, replace=True, expires=message.options.expires)
                kept[key] = replace(message, options=options, repeats=(*first.repeats, message.options))
    return list(kept.values())


def _rank(tasks: TaskQueues, name: str) -> tuple[str, str, str]:
    """Return the sort key of a unique key or a queue in the order of locks, which is the same in all processes."""
    naming = tasks.stores.naming
    return naming.schema or "", naming.prefix or "", name


def _write_to_queue(stores: CallStores, name: str, messages: Sequence[OutgoingMessage]) -> dict[OutgoingMessage, Sent]:
    queue = stores.queue(name)
    sent = {}
    for delay, run in groupby(messages, lambda message: message.delay):
        batch = list(run)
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
            if (options := message.options).after:
                task = message.fields["kind"]
                call = CallId(name, id)
                rules = {"despite_dead": options.despite_dead, "is_strict": not options.despite_cancelled}
                Dependencies(stores).add(call, task, options.after, delay, **rules)
    return sent
