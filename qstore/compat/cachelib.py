"""The private names of cachelib."""

from __future__ import annotations

import math
from datetime import timedelta
from typing import Any


def timeout_in_seconds(cache: Any, timeout: int | timedelta | None) -> int:
    """Return a timeout as cachelib's own caches understand it, which differs between its versions.

    Without `_normalize_timeout`, this follows cachelib 0.17: None means the default, and seconds are rounded up.
    """
    normalize = getattr(cache, "_normalize_timeout", None)
    if normalize is not None:
        seconds: int = normalize(timeout)
        return seconds
    chosen = cache.default_timeout if timeout is None else timeout
    return math.ceil(chosen.total_seconds() if isinstance(chosen, timedelta) else chosen)
