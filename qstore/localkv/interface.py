"""The operations of the key-value store. The modules `sqlite` and `postgresql` implement these functions."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Protocol

from qstore.backends.database.transaction import Transaction
from qstore.errors import InvalidInput

Items = list[tuple[bytes, bytes]]
"""Keys and values. Keys are bytes, because other programs can store keys that are not UTF-8."""


NUMBER = re.compile(rb"-?[0-9]{1,4000}")
"""The values that `increment` accepts."""


class LocalKvOperations(Protocol):
    """The operations. They do not commit. `ttl` is in milliseconds."""

    def get(self, tx: Transaction, key: str) -> bytes | None:
        """Return the value of a key, or None if it does not exist or is expired."""

    def get_many(self, tx: Transaction, keys: Sequence[str]) -> dict[str, bytes]:
        """Return the values of the live ones of these keys."""

    def exists(self, tx: Transaction, key: str) -> bool:
        """Whether a key exists and is not expired."""

    def put(self, tx: Transaction, key: str, value: bytes, ttl: int | None) -> bool:
        """Insert or overwrite a key. Returns True."""

    def put_if_absent(self, tx: Transaction, key: str, value: bytes, ttl: int | None) -> bool:
        """Insert a key if it does not exist or is expired. Returns whether it was inserted.

        If several callers do this at the same time, exactly one of them gets True.
        """

    def put_if_value(self, tx: Transaction, key: str, value: bytes, ttl: int | None, expected: bytes) -> bool:
        """Overwrite a key if it is live and has this value. Returns whether it was overwritten."""

    def put_many(self, tx: Transaction, items: Sequence[tuple[str, bytes]], ttl: int | None) -> None:
        """Insert or overwrite keys, all with the same ttl."""

    def increment(self, tx: Transaction, key: str, by: int, ttl: int | None) -> int:
        """Add to the number in a key, which is stored as decimal digits. Returns the sum.

        `ttl` applies only if the key is created. InvalidInput as from `not_a_number_error`.
        """

    def delete(self, tx: Transaction, key: str) -> bool:
        """Delete a key. Returns whether it was live."""

    def delete_if_value(self, tx: Transaction, key: str, expected: bytes) -> bool:
        """Delete a key if it is live and has this value. Returns whether it was deleted."""

    def purge_expired(self, tx: Transaction) -> int:
        """Delete all expired keys. Returns their number."""

    def scan(self, tx: Transaction, prefix: str, offset: int, limit: int) -> Items:
        """Return the items whose keys start with a prefix, sorted by key. Skips the first `offset` items."""

    def scan_after(self, tx: Transaction, prefix: str, after: bytes, limit: int) -> Items:
        """Return the items whose keys start with a prefix and come after the key `after`, sorted by key."""


def not_a_number_error(key: str) -> InvalidInput:
    """Return the error for a value that `increment` cannot change."""
    return InvalidInput(
        "key", f"expected a number of decimal digits in {key!r}, and a sum with at most 64 bits. Nothing was changed"
    )


def first_after(prefix: str) -> str | None:
    """Return the first text that is sorted after all texts with the prefix. None if there is none.

    This is the prefix with its last code point plus one, because UTF-8 sorts in the order of code points.
    """
    stem = prefix.rstrip("\U0010ffff")
    if not stem:
        return None
    last = ord(stem[-1]) + 1
    return stem[:-1] + chr(0xE000 if last == 0xD800 else last)  # skips the surrogates, which UTF-8 cannot encode
