"""The operations of the key-value store on SQLite. Times are epoch milliseconds."""

import json
import re
from collections.abc import Sequence
from uuid import uuid4

from qstore.backends.database.errors import in_one_line
from qstore.backends.database.transaction import Transaction
from qstore.backends.sql import Statement
from qstore.common.clock import milliseconds
from qstore.common.validation import HIGHEST_INTEGER
from qstore.formats import LOCALKV
from qstore.localkv.interface import (
    NUMBER,
    Entry,
    Items,
    KeySize,
    PurgedBatch,
    first_after,
    not_a_number_error,
)
from qstore.localkv.sqlite import statements
from qstore.localkv.sweep import UNIT_BYTES, units_to_sweep


def has_versions(tx: Transaction) -> bool:
    """Whether the store has the format `localkv.v2`."""
    return len(tx.rows(statements.COLUMNS)[0]) > len(LOCALKV.columns["kv"])


def is_of_other_format(error: Exception, is_v2: bool) -> bool:
    """Whether a statement has failed because `is_v2` was wrong. SQLite has no result code for this."""
    pattern = r"(no such column:|no column named) \S*version" if is_v2 else "ambiguous column name: version"
    return re.search(pattern, in_one_line(error)) is not None


def get(tx: Transaction, key: str) -> bytes | None:
    """Return the value of a key, or None if it does not exist or is expired."""
    row = tx.row(statements.GET, key=key)
    if row is None or (row[1] is not None and _is_expired(tx, key, row[1])):
        return None
    value: bytes = row[0]
    return value


def get_entry(tx: Transaction, key: str) -> Entry | None:
    """As `get`, with the expiry and the version."""
    row = tx.row(statements.GET_ENTRY, key=key)
    if row is None or (row[1] is not None and _is_expired(tx, key, row[1])):
        return None
    return row[0], row[1], row[2]


def get_many(tx: Transaction, keys: Sequence[str]) -> dict[str, bytes]:
    """Return the values of the given keys that exist and are not expired."""
    rows = tx.rows(statements.GET_MANY, keys=json.dumps(keys), now=milliseconds(tx.now()))
    return {key.decode(): value for key, value in rows}


def exists(tx: Transaction, key: str) -> bool:
    """Whether a key exists and is not expired."""
    row = tx.row(statements.EXISTS, key=key)
    return row is not None and not (row[0] is not None and _is_expired(tx, key, row[0]))


def delete_expired(tx: Transaction, key: str) -> None:
    """Delete a key if it is still expired. Another caller can have set it again since it was read."""
    tx.change(statements.DELETE_EXPIRED, key=key, now=milliseconds(tx.now()))


def put(tx: Transaction, is_v2: bool, key: str, value: bytes, ttl: int | None) -> bool:
    """Insert or overwrite a key. Returns True."""
    expires_at = None if ttl is None else _expiry(tx, ttl)
    version = uuid4().hex if is_v2 else None
    _change_key(tx, statements.PUT[is_v2], len(value), key=key, value=value, expires_at=expires_at, version=version)
    return True


def put_if_absent(tx: Transaction, is_v2: bool, key: str, value: bytes, ttl: int | None) -> bool:
    """Insert a key if it does not exist or is expired. Returns whether it was inserted."""
    return _put_if(tx, statements.PUT_IF_ABSENT[is_v2], is_v2, key, value, ttl)


def put_if_value(tx: Transaction, is_v2: bool, key: str, value: bytes, ttl: int | None, expected: bytes) -> bool:
    """Overwrite a key if it is live and has this value. Returns whether it was overwritten."""
    return _put_if(tx, statements.PUT_IF_VALUE[is_v2], is_v2, key, value, ttl, expected=expected)


def renew(tx: Transaction, is_v2: bool, key: str, value: bytes, ttl: int) -> bool:
    """Set the expiry of a key if it is live and has this value. Returns whether it had the value."""
    return put_if_value(tx, is_v2, key, value, ttl, value)


def put_if_version(tx: Transaction, key: str, value: bytes, ttl: int | None, expected: str, until: int | None) -> bool:
    """Overwrite a key if it is live and has this version, unless the time `until` has come."""
    return _put_if(tx, statements.PUT_IF_VERSION, True, key, value, ttl, expected=expected, until=until)


def increment(tx: Transaction, is_v2: bool, key: str, by: int, ttl: int | None) -> int:
    """Add to the number in a key, which is stored as decimal digits. Returns the sum."""
    found = get(tx, key)
    if found is None:
        put(tx, is_v2, key, b"%d" % by, ttl)
        return by
    total = int(found) + by if NUMBER.fullmatch(found) else None
    if total is None or abs(total) > HIGHEST_INTEGER:
        raise not_a_number_error(key)
    version = uuid4().hex if is_v2 else None
    _change_key(tx, statements.INCREMENT[is_v2], 0, key=key, value=b"%d" % total, version=version)
    return total


def put_many(tx: Transaction, is_v2: bool, items: Sequence[tuple[str, bytes]], ttl: int | None) -> None:
    """Insert or overwrite keys, all with the same ttl."""
    expires_at = None if ttl is None else _expiry(tx, ttl)
    put_rows(tx, is_v2, [(key, value, expires_at) for key, value in items])


def put_rows(tx: Transaction, is_v2: bool, rows: Sequence[tuple[str, bytes, int | None]]) -> None:
    """Insert or overwrite keys, each with its value and its time of expiry."""
    for key, value, expires_at in rows:
        version = uuid4().hex if is_v2 else None
        tx.change(statements.PUT[is_v2], key=key, value=value, expires_at=expires_at, version=version)
    if rows and (units := units_to_sweep(sum([len(value) for _, value, _ in rows]), len(rows))):
        _sweep(tx, units)


def delete(tx: Transaction, key: str) -> bool:
    """Delete a key. Returns whether it was live."""
    was_live = exists(tx, key)
    tx.change(statements.DELETE, key=key)
    return was_live


def delete_if_value(tx: Transaction, key: str, expected: bytes) -> bool:
    """Delete a key if it is live and has this value. Returns whether it was deleted."""
    return tx.change(statements.DELETE_IF_VALUE, key=key, expected=expected, now=milliseconds(tx.now())) == 1


def delete_if_version(tx: Transaction, key: str, expected: str, until: int | None) -> bool:
    """Delete a key on the same condition as `put_if_version`. Returns whether it was deleted."""
    now = milliseconds(tx.now())
    return tx.change(statements.DELETE_IF_VERSION, key=key, expected=expected, until=until, now=now) == 1


def pop(tx: Transaction, key: str) -> bytes | None:
    """Delete a key. Returns its value if it was live."""
    value = get(tx, key)
    tx.change(statements.DELETE, key=key)
    return value


def touch(tx: Transaction, is_v2: bool, key: str, ttl: int | None) -> bool:
    """Set the expiry of a key if it is live. Returns whether it was live."""
    return _put_if(tx, statements.TOUCH[is_v2], is_v2, key, b"", ttl)


def replace_value(tx: Transaction, is_v2: bool, key: str, value: bytes, expected: bytes) -> bool:
    """As `put_if_value`, but the key keeps its expiry."""
    return _put_if(tx, statements.REPLACE_VALUE[is_v2], is_v2, key, value, None, expected=expected)


def delete_many(tx: Transaction, keys: Sequence[str]) -> int:
    """Delete keys. Returns how many of them were live."""
    rows = tx.rows(statements.DELETE_MANY, keys=json.dumps(keys), now=milliseconds(tx.now()))
    return sum(was_live for (was_live,) in rows)


def keys_from(tx: Transaction, prefix: str, start: bytes, limit: int) -> list[bytes]:
    """Return the keys with a prefix from `start` on, sorted. This includes expired keys."""
    return [key for (key,) in tx.rows(statements.KEYS_FROM, start=start, end=_end(prefix), limit=limit)]


def sizes_between(tx: Transaction, start: str, end: str, limit: int) -> list[KeySize]:
    """Return the first keys from `start` to below `end` with their sizes, sorted. This includes expired keys."""
    rows = tx.rows(statements.SIZES_BETWEEN, start=start, end=end, limit=limit, now=milliseconds(tx.now()))
    return [KeySize(key, size, bool(is_live)) for key, size, is_live in rows]


def purge_expired(tx: Transaction) -> int:
    """Delete all expired keys. Returns their number."""
    return tx.change(statements.PURGE_EXPIRED, now=milliseconds(tx.now()))


def scan(tx: Transaction, prefix: str, offset: int, limit: int) -> Items:
    """Return the items whose keys start with a prefix, sorted by key. Skips the first `offset` items."""
    now = milliseconds(tx.now())
    rows = tx.rows(statements.SCAN, prefix=prefix, end=_end(prefix), now=now, offset=offset, limit=limit)
    return [(key, value) for key, value in rows]


def scan_after(tx: Transaction, prefix: str, after: bytes, limit: int) -> Items:
    """Return the items whose keys start with a prefix and come after the key `after`, sorted by key."""
    rows = tx.rows(statements.SCAN_AFTER, after=after, end=_end(prefix), now=milliseconds(tx.now()), limit=limit)
    return [(key, value) for key, value in rows]


def _put_if(
    tx: Transaction, statement: Statement, is_v2: bool, key: str, value: bytes, ttl: int | None, **condition: object
) -> bool:
    now = milliseconds(tx.now())
    expires_at = None if ttl is None else min(now + ttl, HIGHEST_INTEGER)
    version = uuid4().hex if is_v2 else None
    return _change_key(
        tx, statement, len(value), key=key, value=value, expires_at=expires_at, version=version, now=now, **condition
    )


def _change_key(tx: Transaction, statement: Statement, size: int, **binds: object) -> bool:
    """Write a value of `size` bytes, and sometimes sweep. Returns whether the statement has changed the key."""
    units = units_to_sweep(size)
    if not units:
        return tx.change(statement, **binds) == 1
    with tx.atomic():
        is_changed = tx.change(statement, **binds) == 1
        if is_changed:
            _sweep(tx, units)
    return is_changed


def sweep_for_worker(tx: Transaction, units: int) -> int:
    """Sweep only qstore's own keys. The application can have written its keys with another clock than the worker's."""
    return _sweep(tx, units, statements.SWEEP_OWN)


def _sweep(tx: Transaction, units: int, statement: Statement = statements.SWEEP) -> int:
    """Delete the expired keys among the next `units` rows after the last sweep. Returns their number."""
    start = tx.row(statements.SWEEP_START)
    batch = purge_batch(tx, 0 if start is None else start[0], units, statement)
    if batch.is_full:
        tx.change(statements.SET_SWEEP_START, rowid=batch.last_rowid)
    elif start is not None:
        tx.change(statements.RESET_SWEEP_START)
    return batch.deleted


def purge_batch(tx: Transaction, after: int, units: int, statement: Statement = statements.SWEEP) -> PurgedBatch:
    """Delete the expired keys among the next `units` rows after a rowid.

    A row with a large value counts as several, because SQLite stores the expiry behind the value.
    """
    last = after
    for rowid, size in tx.rows(statements.SWEEP_SIZES, after=after, limit=units):
        last = rowid
        units = units - 1 - size // UNIT_BYTES
        if units <= 0:
            break
    deleted = tx.change(statement, after=after, last=last, now=milliseconds(tx.now()))
    return PurgedBatch(deleted, is_full=units <= 0, last_rowid=last)


def _is_expired(tx: Transaction, key: str, expires_at: int) -> bool:
    """Whether a key is expired. If so, it is deleted after this operation."""
    if expires_at > milliseconds(tx.now()):
        return False
    tx.clean_up_later(delete_expired, key)
    return True


def _expiry(tx: Transaction, ttl: int) -> int:
    return min(milliseconds(tx.now()) + ttl, HIGHEST_INTEGER)


def _end(prefix: str) -> str | bytes:
    """Return the end of the range of a prefix. If there is none, return an empty BLOB, which sorts after every text."""
    return first_after(prefix) or b""
