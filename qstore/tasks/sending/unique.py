"""Unique messages. Each has a key in the localkv, which the sender writes in the transaction of the message."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256
from typing import Any
from urllib.parse import quote

from qstore.errors import InvalidInput, UndecodablePayload
from qstore.localkv import LocalKvRepository
from qstore.localkv.repository import LONGEST_KEY

Place = tuple[str, int]
"""The queue and the id of a message."""

KEY_LIFETIME = 90 * 86400
"""Seconds after a message's delay for which its key exists, if the message is deleted before a worker gets it."""


def key_of(scope: str, task: str, unique: str, *, has_period: bool) -> str:
    """Return the key in the localkv. `scope` tells apart the tasks of several `Tasks` on one base."""
    kind = "unique_for" if has_period else "unique"
    rest = f"{scope}:{quote(task, safe='')}:{unique}"  # a colon in the name would make two keys equal
    key = f"qstore:{kind}:{rest}"
    return key if len(key.encode()) <= LONGEST_KEY else f"qstore:{kind}:{sha256(rest.encode()).hexdigest()}"


def unless_waiting(
    localkv: LocalKvRepository, key: str, queues: list[Any], send: Callable[[], Place], delay: float
) -> tuple[Place, bool]:
    """Send, unless the message of the key waits for its first delivery in one of the queues. True if it was sent.

    The key stays locked until the commit. The worker deletes it before the handler starts, and so waits for the sender.
    """
    if id := localkv.increment(key, 0):
        for queue in queues:
            if any(each.attempts == 0 and _key_in(each) == key for each in queue.peek([id])):
                return (queue.name, id), False
    place = _send_or_free(localkv, key, send)
    localkv.put(key, b"%d" % place[1], ttl=delay + KEY_LIFETIME)
    return place, True


def once_in_period(
    localkv: LocalKvRepository, key: str, period: float, send: Callable[[], Place]
) -> tuple[Place, bool]:
    """Send, unless the key was used within the period. True if it was sent."""
    while not localkv.put(key, b"", ttl=period, if_not_exists=True):
        if (earlier := localkv.get(key)) is not None:  # otherwise, it has just expired
            queue, _, id = earlier.decode().rpartition(":")
            return (queue, int(id or 0)), False
    place = _send_or_free(localkv, key, send)
    localkv.put(key, f"{place[0]}:{place[1]}".encode(), ttl=period)
    return place, True


def _send_or_free(localkv: LocalKvRepository, key: str, send: Callable[[], Place]) -> Place:
    try:
        return send()
    except InvalidInput:  # the caller can still commit
        localkv.delete(key)
        raise


def _key_in(message: Any) -> object:
    try:
        payload = message.payload
    except UndecodablePayload:
        return None
    return payload.get("unique") if isinstance(payload, dict) else None
