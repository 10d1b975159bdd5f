"""The moving windows and sliding-window counters of `limits`. Each is the value of one key, so one write changes it.

Times are epoch seconds of the application's clock. `length` is the length of a window in seconds.
"""

from math import floor
from struct import Struct

_HIT = Struct("<dq")
"""The time and the amount of a hit."""

_COUNTERS = Struct("<dqq")
"""The start of the current window, and the counts of the previous and the current window."""

_SLICES = 1000
"""Above this limit, the hits in each thousandth of a moving window are merged. That bounds a value to 16 kB."""


class MovingWindow:
    """The hits of the last `length` seconds."""

    def __init__(self, value: bytes | None, length: int, now: float) -> None:
        self._length = length
        self._now = now
        self._hits: list[tuple[float, int]] = [
            (at, amount) for at, amount in _HIT.iter_unpack(value or b"") if at > now - length
        ]

    @property
    def start(self) -> float:
        """The time of the oldest hit."""
        return min((at for at, _ in self._hits), default=self._now)

    @property
    def count(self) -> int:
        """The sum of the amounts."""
        return sum(amount for _, amount in self._hits)

    @property
    def ttl(self) -> int:
        """How long a new hit matters."""
        return self._length

    def value_with_hit(self, amount: int, limit: int) -> bytes:
        """Return the value to store after a further hit."""
        hits = self._hits.copy()
        if limit > _SLICES and self._has_hit_in_current_slice():
            last_at, last_amount = hits.pop()
            hits.append((max(last_at, self._now), last_amount + amount))  # the later time, so no hit ends early
        else:
            hits.append((self._now, amount))
        return b"".join(_HIT.pack(*hit) for hit in hits)

    def _has_hit_in_current_slice(self) -> bool:
        if not self._hits:
            return False
        last_at, _ = self._hits[-1]
        slice_start = self._now - self._now % (self._length / _SLICES)
        return last_at >= slice_start


class SlidingWindow:
    """The counts of two consecutive windows. As in Redis, the first window begins with the first hit."""

    def __init__(self, value: bytes | None, length: int, now: float) -> None:
        start, previous, current = (now, 0, 0) if value is None else _COUNTERS.unpack(value)
        if now >= start + 2 * length:
            start = now
            previous = current = 0
        elif now >= start + length:
            start += length
            previous = current
            current = 0
        self._length = length
        self._start: float = start
        self.previous: int = previous
        self.current: int = current
        self.seconds_left: float = min(start + length - now, length)  # another host's clock can be ahead

    @property
    def count(self) -> int:
        """The current count, plus the share of the previous count that lies in the last `length` seconds."""
        return floor(self.previous * self.seconds_left / self._length) + self.current

    @property
    def ttl(self) -> float:
        """How long a new hit matters: until the next window ends."""
        return self.seconds_left + self._length

    def value_with_hit(self, amount: int, limit: int) -> bytes:  # noqa: ARG002  as in MovingWindow
        """Return the value to store after a further hit."""
        return _COUNTERS.pack(self._start, self.previous, self.current + amount)
