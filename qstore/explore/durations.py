"""Durations and times as people read them."""

from datetime import UTC, datetime
from math import isinf

_UNITS = (("d", 86_400), ("h", 3_600), ("min", 60))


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


def format_short_duration(seconds: float) -> str:
    """Format a duration like `format_duration`, but in milliseconds if it is less than a second."""
    return f"{seconds * 1000:.0f} ms" if seconds < 0.9995 else format_duration(seconds)


def format_time(epoch: float) -> str:
    """Format epoch seconds as a time in UTC."""
    try:
        return datetime.fromtimestamp(epoch, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    except OverflowError, ValueError, OSError:
        return f"the epoch second {epoch:,.0f}"
