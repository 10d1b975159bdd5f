"""The keys of the localkv that have a bit for each call that was cancelled or has expired, after its record is gone.

A key is `qstore:cancelled-ids:QUEUE:FIRST`, for the `BLOCK` ids from `FIRST`. Its value is a little-endian integer,
whose bit `n` stands for the id `FIRST + n`.
"""

from collections.abc import Iterable

BLOCK = 4096


def block_prefix(queue: str) -> str:
    """Return the start of the keys of a queue. Only digits follow it."""
    return f"qstore:cancelled-ids:{queue}:"


def cause_prefix(queue: str) -> str:
    """Return the start of the keys that say why a queue's calls were cancelled. The id of a call follows it."""
    return f"qstore:cancelled:{queue}:"


def block_key(queue: str, id: int) -> str:
    """Return the key that has the bit of a call."""
    return f"{block_prefix(queue)}{id - id % BLOCK}"


def with_ids(bits: bytes, ids: Iterable[int]) -> bytes:
    """Return the value of a key, with the bits of further ids of its block."""
    number = int.from_bytes(bits, "little")
    for id in ids:
        number |= 1 << id % BLOCK
    return number.to_bytes((number.bit_length() + 7) // 8, "little")


def ids_in(key: str, bits: bytes) -> list[int]:
    """Return the ids whose bits are set in the value of a key, in ascending order."""
    first = int(key.rpartition(":")[2])
    digits = f"{int.from_bytes(bits, 'little'):b}"
    return [first + offset for offset, digit in enumerate(reversed(digits)) if digit == "1"]
