"""Durations and times as people read and write them."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from math import isinf

from qstore.errors import InvalidInput, short_repr
from qstore.validation import seconds as check_seconds

_UNITS = (("d", 86_400), ("h", 3_600), ("min", 60))
_SECONDS_OF = {"s": 1, "m": 60, "min": 60, "h": 3_600, "d": 86_400, "w": 604_800}
_PART = r"([0-9]+(?:\.[0-9]+)?) *(min|[smhdw]) *"


def parse_seconds(field: str, text: str) -> float:
    """Return the seconds of a text such as `90`, `12h` or `1h30m`. The caller checks their range."""
    if re.fullmatch(f"(?:{_PART})+", text):
        return sum(float(number) * _SECONDS_OF[unit] for number, unit in re.findall(_PART, text))
    try:
        return float(text)
    except ValueError:
        expected = "seconds or a duration, such as 90, 30m, 12h, 7d or 2w"
        raise InvalidInput(field, f"expected {expected}, found {short_repr(text)}") from None


def parse_duration(field: str, text: str) -> float:
    """As `parse_seconds`, for a duration from 0 to 100 years."""
    return check_seconds(field, parse_seconds(field, text))


def format_duration(seconds: float) -> str:
    """Format a duration in its two largest units: `2 h 5 min`, `3 min 12 s`, `0.4 s`."""
    if seconds < 10 or isinf(seconds):  # another program can store an infinite time
        return f"{seconds:.1f} s"
    parts: list[str] = []
    left = round(seconds)
    for name, length in _UNITS:
        count, left = divmod(left, length)
        if count or parts:
            parts.append(f"{count:,} {name}")
        if len(parts) == 2:
            break
    else:
        parts.append(f"{left} s")
    return " ".join(parts)


def format_time(epoch: float) -> str:
    """Format epoch seconds as a time in UTC."""
    try:
        return datetime.fromtimestamp(epoch, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    except (OverflowError, ValueError, OSError):
        return f"the epoch second {epoch:,.0f}"
