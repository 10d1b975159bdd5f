"""The operations of the key-value store. Each database's folder implements them in its `operations.py`.

Each `Statement` is a SQLAlchemy `text()` clause, which `Statement.clause` in `backends/sql.py` makes.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple, Protocol

from qstore.backends.database.transaction import Transaction
from qstore.backends.sql import Statement
from qstore.errors import InvalidInput

Items = list[tuple[bytes, bytes]]
"""Keys and values. Keys are bytes, because other programs can store keys that are not UTF-8."""

Entry = tuple[bytes, int | None, str | None]
"""The value, the expiry and the stored version of a key. The version is None in `localkv.v1`."""

NUMBER = re.compile(rb"-?[0-9]{1,4000}")
"""The values that `increment` accepts."""

NO_END = "\U0010ffff" * 129
"""A text that is sorted after every key."""

VERSION = """(SELECT nullif(CAST(coalesce(version, '') AS text), 'localkv.v1') FROM {kv} WHERE key = entry.name)"""
"""The version of a key, in SQL that runs on both formats. It needs a row `entry` with `name` and `version`.

If the table has no column `version`, the name means that of `entry`, which must be 'localkv.v1'. The result is then
NULL. A table that was converted by hand can have NULL in the column, which counts as an empty version.
"""


class ByFormat(NamedTuple):
    """A write for each format. `is_v2` can index it."""

    v1: Statement
    v2: Statement


class KeySize(NamedTuple):
    """A row of `sizes_between`."""

    key: str
    size: int
    is_live: bool


class PurgedBatch(NamedTuple):
    """The result of `purge_batch`."""

    deleted: int
    is_full: bool
    """Whether the batch has reached its limit, so that more keys can follow."""
    last_rowid: int = 0
    """The last row that SQLite has checked. The servers need no position: they have an index on the expiry."""


class OtherFormat(Exception):
    """A write has changed nothing, because it assumed the wrong format: its argument `is_v2` was wrong."""


class LocalKvOperations(Protocol):
    """The operations of the localkv on one kind of database. They do not commit. A key is live unless it is expired.

    `ttl` is in milliseconds.

    `is_v2`: whether the store is expected to have versions. If this is wrong, the operation changes nothing. It raises
    OtherFormat, or an error that `is_of_other_format` recognizes.
    """

    def has_versions(self, tx: Transaction) -> bool:
        """Whether the store has the format `localkv.v2`."""

    def is_of_other_format(self, error: Exception, is_v2: bool) -> bool:
        """Whether a statement has failed because `is_v2` was wrong."""

    def get_entry(self, tx: Transaction, key: str) -> Entry | None:
        """As `get`, with the expiry and the version."""

    def get(self, tx: Transaction, key: str) -> bytes | None:
        """Return the value of a key, or None if it does not exist or is expired."""

    def get_many(self, tx: Transaction, keys: Sequence[str]) -> dict[str, bytes]:
        """Return the values of the given keys that exist and are not expired."""

    def exists(self, tx: Transaction, key: str) -> bool:
        """Whether a key exists and is not expired."""

    def put(self, tx: Transaction, is_v2: bool, key: str, value: bytes, ttl: int | None) -> bool:
        """Insert or overwrite a key. Returns True."""

    def put_if_absent(self, tx: Transaction, is_v2: bool, key: str, value: bytes, ttl: int | None) -> bool:
        """Insert a key if it does not exist or is expired. Returns whether it was inserted.

        If several callers do this at the same time, exactly one of them gets True.
        """

    def put_if_value(
        self, tx: Transaction, is_v2: bool, key: str, value: bytes, ttl: int | None, expected: bytes
    ) -> bool:
        """Overwrite a key if it is live and has this value. Returns whether it was overwritten."""

    def renew(self, tx: Transaction, is_v2: bool, key: str, value: bytes, ttl: int) -> bool:
        """Set the expiry of a key if it is live and has this value. Returns whether it had the value.

        If another transaction has locked the row, this fails soon, so that the connection can renew other keys.
        """

    def put_if_version(
        self, tx: Transaction, key: str, value: bytes, ttl: int | None, expected: str, until: int | None
    ) -> bool:
        """Overwrite a key if it is live and has this version, unless the time `until` has come. Only for v2."""

    def put_many(self, tx: Transaction, is_v2: bool, items: Sequence[tuple[str, bytes]], ttl: int | None) -> None:
        """Insert or overwrite keys, all with the same ttl."""

    def increment(self, tx: Transaction, is_v2: bool, key: str, by: int, ttl: int | None) -> int:
        """Add to the number in a key, which is stored as decimal digits. Returns the sum.

        `ttl` applies only if the key is created. InvalidInput as from `not_a_number_error`.
        """

    def delete(self, tx: Transaction, key: str) -> bool:
        """Delete a key. Returns whether it was live."""

    def delete_if_value(self, tx: Transaction, key: str, expected: bytes) -> bool:
        """Delete a key if it is live and has this value. Returns whether it was deleted."""

    def delete_if_version(self, tx: Transaction, key: str, expected: str, until: int | None) -> bool:
        """Delete a key on the same condition as `put_if_version`. Returns whether it was deleted."""

    def pop(self, tx: Transaction, key: str) -> bytes | None:
        """Delete a key. Returns its value if it was live."""

    def touch(self, tx: Transaction, is_v2: bool, key: str, ttl: int | None) -> bool:
        """Set the expiry of a key if it is live. Returns whether it was live."""

    def replace_value(self, tx: Transaction, is_v2: bool, key: str, value: bytes, expected: bytes) -> bool:
        """As `put_if_value`, but the key keeps its expiry."""

    def delete_many(self, tx: Transaction, keys: Sequence[str]) -> int:
        """Delete keys. Returns how many of them were live."""

    def keys_from(self, tx: Transaction, prefix: str, start: bytes, limit: int) -> list[bytes]:
        """Return the keys with a prefix from `start` on, sorted. This includes expired keys."""

    def sizes_between(self, tx: Transaction, start: str, end: str, limit: int) -> list[KeySize]:
        """Return the first keys from `start` to below `end` with their sizes, sorted. This includes expired keys."""

    def purge_expired(self, tx: Transaction) -> int:
        """Delete all expired keys. Returns their number."""

    def purge_batch(self, tx: Transaction, after: int, limit: int, /) -> PurgedBatch:
        """Delete up to `limit` expired keys. `after`: the `last_rowid` of the previous batch, or 0."""

    def sweep_for_worker(self, tx: Transaction, units: int, /) -> int:
        """Delete some expired keys, with the work that `sweep.py` calls `units`. Returns their number."""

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
