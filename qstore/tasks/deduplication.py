"""Unique messages. Each has a key in the localkv, which the sender writes in the transaction of the message.

The key stays locked until the commit. The worker deletes it before the handler starts, and so waits for the sender.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Any
from urllib.parse import quote

from qstore.errors import UndecodablePayload
from qstore.localkv.repository import LONGEST_KEY
from qstore.tasks.message import Message, Sent

KEY_LIFETIME = 90 * 86400
"""Seconds after a message's delay for which its key exists, if the message is deleted before a worker gets it."""


def key_of(scope: str, task: str, unique: str, *, has_period: bool) -> str:
    """Return the key in the localkv. `scope` tells apart the tasks of several `Tasks` on one base."""
    kind = "unique_for" if has_period else "unique"
    rest = f"{scope}:{quote(task, safe='')}:{unique}"  # a colon in the name would make two keys equal
    key = f"qstore:{kind}:{rest}"
    return key if len(key.encode()) <= LONGEST_KEY else f"qstore:{kind}:{sha256(rest.encode()).hexdigest()}"


def take_key(transaction: Any, message: Message) -> Sent | None:
    """Lock the key of a message. Returns the earlier message that makes it superfluous, or None if it must be sent."""
    localkv, period = message.tasks.localkv(transaction), message.options.unique_for
    if period is None:
        id = localkv.increment(message.key, 0)
        return _waiting(transaction, message, id) if id else None
    while not localkv.put(message.key, b"", ttl=period, if_not_exists=True):
        if (earlier := localkv.get(message.key)) is not None:  # otherwise, it has just expired
            queue, _, id = earlier.decode().rpartition(":")
            return Sent(queue, int(id or 0), is_new=False)
    return None


def save_key(transaction: Any, message: Message, sent: Sent, delay: float) -> None:
    """Let the key point to the message that was sent."""
    localkv, period = message.tasks.localkv(transaction), message.options.unique_for
    if period is None:
        localkv.put(message.key, b"%d" % sent.id, ttl=delay + KEY_LIFETIME)
    else:
        localkv.put(message.key, f"{sent.queue}:{sent.id}".encode(), ttl=period)


def _waiting(transaction: Any, message: Message, id: int) -> Sent | None:
    """Return the message of the key if it waits for its first delivery, in any queue. Replace it, if that is wanted."""
    for name in dict.fromkeys((message.options.queue, *message.tasks.all_queues)):
        queue = message.tasks.repository(transaction, name)
        for found in queue.peek([id]):
            if found.attempts or _key_in(found) != message.key:
                continue
            if message.options.replace:
                if not queue.rewrite(id, message.fields):  # a worker has claimed it since
                    return None
                if found.group_id != (message.group if message.options.is_ordered else None):
                    queue.delete(id)  # here, it could overlap with the calls of its new group
                    return None
            return Sent(name, id, is_new=False)
    return None


def _key_in(message: Any) -> object:
    try:
        payload = message.payload
    except UndecodablePayload:
        return None
    return payload.get("unique") if isinstance(payload, dict) else None
