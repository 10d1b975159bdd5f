"""Reads the entries after a position, for any number of subscribers at once. It reads only exact keys."""

import math
import time
from collections.abc import Collection, Iterable
from itertools import takewhile
from typing import NamedTuple

from qstore.backends.database.transaction import Transaction
from qstore.localkv.interface import LocalKvOperations
from qstore.localkv.topics.layout import DAY, entry_key, head_key, series_start

PAGE = 100
"""The most entries that a subscriber gets at a time."""

CHECK_INTERVAL = 10.0
"""Seconds after which a waiting position is compared with the head, which reveals expired entries and a new series."""


class Position(NamedTuple):
    """How far a subscriber has read."""

    topic: str
    after: int
    at_end_since: float = -math.inf
    """The latest time of `time.time` at which no entry followed this position. Minus infinity if that is unknown."""

    @property
    def is_at_end(self) -> bool:
        """Whether the last read has found no further entry."""
        return self.at_end_since > -math.inf


class Gap(NamedTuple):
    """Entries after a position are gone, or the position is unknown. The fields are those of `EntriesMissed`."""

    last_id: int
    resume_after: int


class Page(NamedTuple):
    """The next entries as ids and values, with the position after them."""

    position: Position
    entries: list[tuple[int, bytes]]
    gap: Gap | None = None

    @property
    def has_news(self) -> bool:
        """Whether a subscriber has to act on this page."""
        return bool(self.entries) or self.gap is not None


def read_pages(tx: Transaction, keys: LocalKvOperations, positions: Collection[Position]) -> dict[Position, Page]:
    """Return the page after each position. One statement reads all heads, and one all entries."""
    now = time.time()
    heads = _get(tx, keys, (head_key(position.topic) for position in positions))
    last_ids = {position: int(heads.get(head_key(position.topic), 0)) for position in positions}
    wanted = {position: _next_ids(position, last_ids[position], now) for position in positions}
    values = _get(tx, keys, (entry_key(position.topic, id) for position, ids in wanted.items() for id in ids or ()))
    pages = {}
    for position, ids in wanted.items():
        topic = position.topic
        last_id = last_ids[position]
        if ids is None:
            pages[position] = Page(position, [], _gap(tx, keys, topic, series_start(last_id), last_id))
            continue
        entries = _first_entries(topic, ids, values)
        if ids and not entries:
            pages[position] = Page(position, [], _gap(tx, keys, topic, ids.start, last_id))
            continue
        after = ids.start - 1 + len(entries)
        pages[position] = Page(Position(topic, after, now if after == last_id else -math.inf), entries)
    return pages


def poll_pages(
    tx: Transaction,
    keys: LocalKvOperations,
    positions: Collection[Position],
    active: Collection[Position],
    disconnected_at: float,
) -> dict[Position, Page]:
    """As `read_pages`, for subscribers that wait. It leaves out the positions at which nothing has changed.

    One statement asks for the key that the next publish creates. For the `active` positions, it also asks for the key
    after that, so that a single new entry needs no further statement. A position that was last read before
    `disconnected_at` is compared with the head, because a failover can have lost the last entries.
    """
    now = time.time()
    trusted_after = max(now - CHECK_INTERVAL, disconnected_at)
    unchecked = [position for position in positions if position.at_end_since <= trusted_after]
    next_keys = {position: _next_key(position) for position in set(positions).difference(unchecked)}
    second_keys = {position: entry_key(position.topic, position.after + 2) for position in active if position.after}
    found = _get(tx, keys, [*next_keys.values(), *second_keys.values()])
    pages = {}
    for position, key in next_keys.items():
        if key not in found:
            continue
        if position in second_keys and second_keys[position] not in found:
            id = position.after + 1
            pages[position] = Page(Position(position.topic, id, now), [(id, found[key])])
        else:
            unchecked.append(position)
    return pages | read_pages(tx, keys, unchecked)


def _next_key(position: Position) -> str:
    return entry_key(position.topic, position.after + 1) if position.after else head_key(position.topic)


def _next_ids(position: Position, last_id: int, now: float) -> range | None:
    """Return the ids of the next page. None if the head does not continue this position."""
    start = series_start(last_id)
    is_of_earlier_series = last_id == 0 or position.after < start
    # Any further entry would have kept the earlier head alive for a day.
    has_read_its_series = now < position.at_end_since + DAY / 1000
    if start <= position.after <= last_id:
        after = position.after
    elif position.after == 0 or (is_of_earlier_series and has_read_its_series):
        after = start
    else:
        return None
    return range(after + 1, min(after + PAGE, last_id) + 1)


def _first_entries(topic: str, ids: range, values: dict[str, bytes]) -> list[tuple[int, bytes]]:
    """Return the entries with these ids, up to the first one that is missing."""
    kept_ids = takewhile(lambda wanted: entry_key(topic, wanted) in values, ids)
    return [(id, values[entry_key(topic, id)]) for id in kept_ids]


def _gap(tx: Transaction, keys: LocalKvOperations, topic: str, missing: int, last_id: int) -> Gap:
    """Find the last id that is missing, by a bisection between a `missing` id and the head."""
    kept = last_id + 1
    while kept - missing > 1:
        middle = (missing + kept) // 2
        if _get(tx, keys, [entry_key(topic, middle)]):
            kept = middle
        else:
            missing = middle
    return Gap(last_id, resume_after=missing)


def _get(tx: Transaction, keys: LocalKvOperations, wanted: Iterable[str]) -> dict[str, bytes]:
    distinct = list(set(wanted))
    return keys.get_many(tx, distinct) if distinct else {}
