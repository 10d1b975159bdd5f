"""Bounds the size of a cache without a counter, an index or a background process.

The keys of a bounded cache are hashes. So each *range* of hashes has its share of the entries, and owns that share of
`max_size`. Some writes read the sizes in a random range, and delete entries until the range fits. A large value
can exceed the share of a short range even in a nearly empty cache, so such a range is extended first.
"""

import logging
import math
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from qstore.backends.database.database import Database
from qstore.backends.database.errors import in_one_line
from qstore.common.validation import HIGHEST_INTEGER, check_int
from qstore.localkv.caches.layout import HASHED
from qstore.localkv.interface import KeySize, LocalKvOperations
from qstore.localkv.sweep import draw
from qstore.repository.sequences import Operations

SMALLEST_BOUND = 1024 * 1024

ROWS = 512
"""The entries in a range that was not extended."""

MOST_ROWS = 64 * ROWS
"""A range with so many entries is not extended further. This limits the memory that an eviction needs."""

LARGE = 1 / 8
"""A value is large if it has more than this part of the bytes in its range."""

PACE = 8
"""How often each entry is examined, on average, while `max_size` bytes are written."""

TARGET = 0.8
"""How full a range is after an eviction. Until the next eviction, it grows by 1 / PACE on average."""

OVERHEAD = 200
"""The bytes that count for the key, the row and the index entries of a value."""

_DIGITS = 12
"""So many hex digits of a hash give its position."""

_POSITIONS: int = 16**_DIGITS

log = logging.getLogger("qstore.cache")


class Table(NamedTuple):
    """The localkv in which a cache is stored."""

    database: Database
    operations: LocalKvOperations
    largest_value: int


class Range(NamedTuple):
    """The entries at `width` positions from `first` on. After the highest hash, a range goes on at the lowest."""

    first: int
    width: int
    entries: list[KeySize]

    @property
    def share(self) -> float:
        """The part of all hashes that the range covers."""
        return self.width / _POSITIONS

    @property
    def end(self) -> int:
        """The first position after the range."""
        return (self.first + self.width) % _POSITIONS

    def extended_by(self, following: Range) -> Range:
        """Return the union with a range that begins at `end`."""
        width = self.width + following.width
        entries = self.entries + following.entries
        if width <= _POSITIONS:
            return Range(self.first, width, entries)
        distinct = {entry.key: entry for entry in entries}  # the following range has passed `first`
        return Range(self.first, _POSITIONS, list(distinct.values()))


class Bound:
    """Evicts the hashed keys of one prefix. It never sees other keys, nor those of a longer prefix."""

    def __init__(self, prefix: str, max_size: int) -> None:
        self._prefix = prefix + HASHED
        self._max_size = max_size
        self._share = ROWS * OVERHEAD / max_size
        """The part of all hashes that the last `ROWS` entries have covered. At first, the least for a full cache."""

    def largest_value(self, table: Table) -> int:
        """Return the size above which a value is not stored."""
        return min(self._max_size // 4, table.largest_value)

    def after_write(self, table: Table, sizes: Iterable[int]) -> Operations[None]:
        """Examine a part of the cache that is, on average, proportional to the values that were written."""
        due = PACE * sum(size + OVERHEAD for size in sizes) / self._max_size
        least = min(self._share, 1 / PACE)
        if draw() * least >= due:
            return
        try:
            yield from self._examine(table, min(max(due, least), 1))
        except Exception as error:  # noqa: BLE001  the write has succeeded, and later writes evict again
            log.warning("cannot evict entries under %r: %s", self._prefix, in_one_line(error))

    def _examine(self, table: Table, part: float) -> Operations[None]:
        """Trim adjacent ranges, until they cover about this part of all hashes.

        Only the real ranges count here, because `_share` can be outdated, or come from another tenant's table.
        """
        first = int(draw() * _POSITIONS)
        while True:
            hashes = yield from self._read_range(table, first, ROWS)
            self._share = hashes.share
            while self._is_too_short(hashes):
                following = yield from self._read_range(table, hashes.end, len(hashes.entries))
                hashes = hashes.extended_by(following)
            victims = _victims(hashes.entries, self._room(hashes))
            if victims:
                yield table.database.write(table.operations.delete_many, victims)
            part -= hashes.share
            if draw() * self._share >= part:
                return
            first = hashes.end

    def _room(self, hashes: Range) -> float:
        """Return the bytes that a range may keep."""
        return TARGET * hashes.share * self._max_size

    def _is_too_short(self, hashes: Range) -> bool:
        """Whether a range can be extended, and may be too full only because it happens to contain a large value."""
        if hashes.width == _POSITIONS or len(hashes.entries) >= MOST_ROWS:
            return False
        sizes = [entry.size + OVERHEAD for entry in hashes.entries if entry.is_live]
        total = sum(sizes)
        return total > self._room(hashes) and max(sizes) > LARGE * total

    def _read_range(self, table: Table, first: int, rows: int) -> Operations[Range]:
        read = table.database.read
        sizes_between = table.operations.sizes_between
        start = f"{self._prefix}{first:0{_DIGITS}x}"
        entries: list[KeySize] = yield read(sizes_between, start, self._prefix + "g", rows)
        if len(entries) < rows:
            entries += yield read(sizes_between, self._prefix + "0", start, rows - len(entries))
        if len(entries) < rows:
            return Range(first, _POSITIONS, entries)
        last = int(entries[-1].key.removeprefix(self._prefix)[:_DIGITS], 16)
        return Range(first, (last - first) % _POSITIONS + 1, entries)


def bound_of(prefix: str, max_size: int | None) -> Bound | None:
    """Check `max_size`, and return the bound of a prefix. A process keeps it, so that a new cache object is cheap."""
    if max_size is None:
        return None
    return _kept_bound(prefix, check_int("max_size", max_size, at_least=SMALLEST_BOUND, at_most=HIGHEST_INTEGER))


_kept_bound = lru_cache(maxsize=1000)(Bound)


def _victims(entries: list[KeySize], room: float) -> list[str]:
    """Return the keys without which the other entries fit."""
    excess = sum(entry.size + OVERHEAD for entry in entries) - room
    if excess <= 0:
        return []
    victims = []
    for entry in sorted(entries, key=_eviction_order):
        if excess <= 0:
            break
        victims.append(entry.key)
        excess -= entry.size + OVERHEAD
    return victims


def _eviction_order(entry: KeySize) -> tuple[bool, float]:
    """Expired entries go first. The others are drawn with a probability that is proportional to their size."""
    return entry.is_live, -math.log(1 - draw()) / (entry.size + 1)
