"""Writes messages, with few statements. It locks the keys and then the groups, each in a fixed order."""

from __future__ import annotations

import time
from dataclasses import replace
from itertools import groupby
from typing import TYPE_CHECKING, Any

from qstore.errors import InvalidInput
from qstore.tasks import after, deduplication
from qstore.tasks.message import Message, Sent
from qstore.tasks.parking import Stores, until_deadline

if TYPE_CHECKING:
    from qstore.tasks.registry import Tasks


def write(transaction: Any, messages: list[Message]) -> list[Sent]:
    """Write in a sync session or connection. Each queue gets its messages in order. A repeated key counts once."""
    messages, sent = _without_repeated_keys(messages), dict[Message, Sent]()
    taken: list[Message] = []
    _add_times(transaction, messages)
    try:
        for message in sorted((each for each in messages if each.key), key=lambda it: _rank(it.tasks, it.key)):
            if (earlier := deduplication.take_key(transaction, message)) is None:
                taken.append(message)
            else:
                sent[message] = earlier
        queues: dict[tuple[Tasks, str], list[Message]] = {}
        for message in messages:
            if message not in sent:
                queues.setdefault((message.tasks, message.options.queue), []).append(message)
        for tasks, name in sorted(queues, key=lambda it: _rank(*it)):
            sent |= _write_to_queue(transaction, tasks.repository(transaction, name), queues[tasks, name])
    except InvalidInput:  # the caller can still commit
        for message in taken:
            message.tasks.localkv(transaction).delete(message.key)
        raise
    return [sent[message] for message in messages]


def _add_times(transaction: Any, messages: list[Message]) -> None:
    """Write the deadline into the messages, and the time of sending, for which the transport has no column."""
    now_of: dict[Tasks, float] = {}
    for message in messages:
        tasks, options = message.tasks, message.options
        if options.expires is not None or options.after:
            if tasks not in now_of:
                queue = tasks.repository(transaction, options.queue)
                queue._begin_writing()
                queue.activity.require_calls()
                now_of[tasks] = queue.now()
            if options.expires is not None:
                message.fields["expires_at"] = options.deadline_after(now_of[tasks])
            if options.after:
                delay = options.delay_after(now_of[tasks])
                message.fields["after"] = delay and now_of[tasks] + delay  # when it is due at the earliest
        if options.is_ordered:  # by the host's clock: reading that of PostgreSQL would take a round trip
            message.fields["sent_at"] = round((tasks.clock or time.time)(), 3)


def _without_repeated_keys(messages: list[Message]) -> list[Message]:
    """Keep the first message of each key. A later one with `replace` gives it its contents."""
    kept: dict[object, Message] = {}
    for number, message in enumerate(messages):
        place = (message.tasks, message.key) if message.key else number
        first = kept.setdefault(place, message)
        if first is not message and message.options.replace:
            is_same_kind = first.options.is_ordered == message.options.is_ordered
            options = replace(first.options, replace=True) if is_same_kind else message.options
            kept[place] = replace(message, options=options)
    return list(kept.values())


def _rank(tasks: Tasks, name: str) -> tuple[str, str, str]:
    """The place of a key or queue in the order of locks. It is the same in all processes."""
    naming = tasks.stores.naming
    return naming.schema or "", naming.prefix or "", name


def _write_to_queue(transaction: Any, queue: Any, messages: list[Message]) -> dict[Message, Sent]:
    now = queue.now() if any(message.options.at or message.options.after for message in messages) else 0
    sent = {}
    for delay, run in groupby(messages, lambda message: _delay_of(message, now)):
        batch = list(run)
        if batch[0].options.is_ordered:
            ids = queue.publish_many([(message.group, message.fields) for message in batch])
        elif len(batch) == 1:
            ids = [queue.send(batch[0].fields, delay=delay)]
        else:
            ids = queue.send_many([message.fields for message in batch], delay=delay)
        for message, id in zip(batch, ids, strict=True):
            sent[message] = Sent(message.options.queue, id)
            if message.key:
                deduplication.save_key(transaction, message, sent[message], delay)
            if (options := message.options).after:
                stores, kind = Stores.on(message.tasks, transaction), message.fields["kind"]
                after.park(stores, (options.queue, id), kind, options.after, delay, despite_dead=options.despite_dead)
    return sent


def _delay_of(message: Message, now: float) -> float:
    if message.options.after:
        return until_deadline(message.fields, after.PARKED_FOR, lambda: now)
    return message.options.delay_after(now)
