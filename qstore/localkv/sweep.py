"""Decides which writes also delete expired keys, and how many keys such a sweep checks.

The work is proportional to what is written. Its unit is a key, and each 4 KiB of a value count as one more.
"""

import os
from random import Random

UNIT_BYTES = 4096

INTERVAL = 64
"""Units that are written between two sweeps, on average."""

PACE = 4
"""Units that sweeps check for each unit that is written."""

_random = Random()  # noqa: S311  SystemRandom would release the GIL in each write
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_random.seed)

draw = _random.random
"""Returns a number from 0 to below 1. Neither the application's seed nor a fork makes processes draw the same ones."""


def units_to_sweep(size: int, keys: int = 1) -> int:
    """Return how many units a write of `size` bytes has to check for expired keys. For most writes, this is 0.

    The choice is random, because a counter would never become due in a process that writes only a few keys.
    """
    units = keys + size // UNIT_BYTES
    if units >= INTERVAL:
        return PACE * units
    return PACE * INTERVAL if draw() < units / INTERVAL else 0
