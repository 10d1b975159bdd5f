"""Decides which writes also delete expired keys, and how many keys such a sweep checks.

The work is proportional to what is written. Its unit is a key, and each 4 KiB of a value count as one more.
"""

from __future__ import annotations

from zlib import crc32

from qstore.backends.database.transaction import Transaction

UNIT_BYTES = 4096

INTERVAL = 64
"""Units that are written between two sweeps, on average."""

PACE = 4
"""Units that sweeps check for each unit that is written."""


def units_to_sweep(tx: Transaction, key: str, size: int, keys: int = 1) -> int:
    """Return how many units a write of `size` bytes has to check for expired keys. For most writes, this is 0.

    A counter alone would never become due in a process that writes only a few keys. So the counter is hashed with the
    key.
    """
    units = keys + size // UNIT_BYTES
    if units >= INTERVAL:
        return PACE * units
    context = tx.context
    context.writes += 1
    return PACE * INTERVAL if crc32(f"{context.writes} {key}".encode()) % INTERVAL < units else 0
