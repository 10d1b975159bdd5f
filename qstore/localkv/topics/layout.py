"""How a topic is stored in the localkv.

The *head* of a topic is a key with the id of the last entry, and each entry is a key that ends with its id. A publisher
holds the lock of the head until it commits, so ids have no gaps and follow the order of the commits. A reader therefore
knows the keys that it needs, and never scans.

The head expires one to two days after the last entry. The next head begins a new *series* of ids, which are all higher.
Times are milliseconds.
"""

from typing import NamedTuple
from zlib import crc32

from qstore.localkv.arguments import OWN_PREFIX

HEAD_PREFIX = f"{OWN_PREFIX}topic:"
ENTRY_PREFIX = f"{OWN_PREFIX}entry:"

LONGEST_NAME = 480
"""The most bytes of UTF-8 in the name of a topic. The key of an entry must also hold its id."""

LARGEST_ENTRY = 1024 * 1024

DAY = 86_400_000

SERIES = 10**11
"""An id is the day on which its series began, times this number, plus its position. JavaScript can hold it exactly."""


def head_key(topic: str) -> str:
    """Return the key of a topic's head."""
    return HEAD_PREFIX + topic


def entry_prefix(topic: str) -> str:
    """Return the part of an entry's key before its id. The keys of other topics can also begin with it."""
    return f"{ENTRY_PREFIX}{topic}:"


def entry_key(topic: str, id: int) -> str:
    """Return the key of an entry."""
    return f"{entry_prefix(topic)}{id}"


def topic_of(key: str) -> str:
    """Return the topic in the key of an entry."""
    return key.removeprefix(ENTRY_PREFIX).rpartition(":")[0]


def hint_of(topic: str) -> str:
    """Return the payload of a topic's notifications. It is a hash, because any user of the database can listen."""
    return str(crc32(topic.encode()))


def series_start(id: int) -> int:
    """Return the number before the first id of the series that has this id."""
    return id - id % SERIES


class Row(NamedTuple):
    """A key that a publisher writes."""

    key: str
    value: bytes
    expires_at: int


def rows_to_append(
    topic: str, head: tuple[bytes, int | None] | None, values: list[bytes], ttl: int, now: int
) -> list[Row]:
    """Return the new head and the new entries. `head`: the value and the expiry of the locked head, if it is live.

    On PostgreSQL, the statement in `postgresql` makes the same decisions.
    """
    after = max(now // DAY, 1) * SERIES
    expires_at = None
    if head is not None:
        after = int(head[0])
        expires_at = head[1]
    # Renew the head rarely: on PostgreSQL, each new expiry adds index entries, which a long transaction keeps.
    if expires_at is None or expires_at < now + ttl + DAY:
        expires_at = now + ttl + 2 * DAY
    entries = [Row(entry_key(topic, id), value, now + ttl) for id, value in enumerate(values, after + 1)]
    return [Row(head_key(topic), b"%d" % (after + len(values)), expires_at), *entries]
