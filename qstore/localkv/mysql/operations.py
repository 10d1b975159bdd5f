"""The operations of the key-value store on MySQL and MariaDB.

The statements are `text()` clauses in `statements.py`.

A conditional write locks its key, reads it, and decides in Python. To lock a missing key would lock the gap around it,
and block the inserts of other keys. So `_lock` first inserts the key as a *placeholder*: an expired key, which counts
as absent. The operation then overwrites or deletes the placeholder.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple
from uuid import uuid4

from sqlalchemy.exc import DBAPIError

from qstore.backends.database.error_kinds import (
    MYSQL_AMBIGUOUS_COLUMN,
    MYSQL_STATEMENT_TIMEOUT,
    MYSQL_UNKNOWN_COLUMN,
    MYSQL_WRONG_NUMBER_OF_COLUMNS,
    mysql_code,
)
from qstore.backends.database.transaction import Row, Transaction
from qstore.backends.mysql.sql import in_parts, listed
from qstore.backends.mysql.transaction import on_mysql
from qstore.common.clock import milliseconds
from qstore.common.validation import HIGHEST_INTEGER, check_text
from qstore.errors import StoreBusy, short_repr
from qstore.formats import LOCALKV
from qstore.localkv.conditional import conditional
from qstore.localkv.interface import (
    NO_END,
    NUMBER,
    Entry,
    Items,
    KeySize,
    OtherFormat,
    PurgedBatch,
    first_after,
    not_a_number_error,
)
from qstore.localkv.mysql import statements
from qstore.localkv.sweep import units_to_sweep


class Stored(NamedTuple):
    """The row of a key, which can be expired, and the time at which it was read."""

    now: int
    value: bytes
    expires_at: int | None
    version: str | None

    @classmethod
    def of(cls, row: Row) -> Stored:
        """Read the row of `statements.GET`."""
        now, _key, value, expires_at, *versions = row
        version = (versions[0] or "") if versions else None
        return cls(int(now), bytes(value), expires_at, version)

    @property
    def is_live(self) -> bool:
        """Whether the key had not expired."""
        return self.expires_at is None or self.expires_at > self.now

    @property
    def entry(self) -> Entry:
        """The value, the expiry and the version."""
        return self.value, self.expires_at, self.version

    def has_value(self, expected: bytes) -> bool:
        """Whether the key is live and has this value."""
        return self.is_live and self.value == expected

    def has_version(self, expected: str, until: int | None) -> bool:
        """Whether the key is live and has this version, and the time `until` has not come."""
        is_token_valid = until is None or until > self.now
        return self.is_live and self.version == expected and is_token_valid


def has_versions(tx: Transaction) -> bool:
    """Whether the store has the format `localkv.v2`."""
    return len(tx.rows(statements.COLUMNS)[0]) > len(LOCALKV.columns["kv"])


def is_of_other_format(error: Exception, _is_v2: bool) -> bool:
    """Whether a statement has failed because `is_v2` was wrong. The error undoes only that statement."""
    return mysql_code(error) in (MYSQL_WRONG_NUMBER_OF_COLUMNS, MYSQL_UNKNOWN_COLUMN, MYSQL_AMBIGUOUS_COLUMN)


def get(tx: Transaction, key: str) -> bytes | None:
    """Return the value of a key, or None if it does not exist or is expired."""
    row = tx.row(statements.GET_VALUE, key=key)
    if row is None:
        return None
    if row[0] is None:
        tx.clean_up_later(_delete_unlocked, [key])
        return None
    return bytes(row[0])


def get_entry(tx: Transaction, key: str) -> Entry | None:
    """As `get`, with the expiry and the version."""
    row = tx.row(statements.GET, key=key)
    if row is None:
        return None
    stored = Stored.of(row)
    if not stored.is_live:
        tx.clean_up_later(_delete_unlocked, [key])
        return None
    return stored.entry


def get_many(tx: Transaction, keys: Sequence[str]) -> dict[str, bytes]:
    """Return the values of the given keys that exist and are not expired."""
    found: dict[str, bytes] = {}
    for part in in_parts(_encoded(keys)):
        found |= {key: bytes(value) for key, value in tx.rows(statements.GET_MANY, keys=part)}
    return found


def exists(tx: Transaction, key: str) -> bool:
    """Whether a key exists and is not expired."""
    row = tx.row(statements.EXISTS, key=key)
    if row is None:
        return False
    if not row[0]:
        tx.clean_up_later(_delete_unlocked, [key])
    return bool(row[0])


def put(tx: Transaction, is_v2: bool, key: str, value: bytes, ttl: int | None) -> bool:
    """Insert or overwrite a key. Returns True."""
    statement = statements.put_sql(is_v2=is_v2, has_row_alias=on_mysql(tx).server.has_row_alias)
    tx.change(statement, key=key, value=value, ttl=ttl, version=uuid4().hex if is_v2 else None)
    _sweep_if_due(tx, len(value))
    return True


def put_many(tx: Transaction, is_v2: bool, items: Sequence[tuple[str, bytes]], ttl: int | None) -> None:
    """Insert or overwrite keys, all with the same ttl. They are locked in sorted order, which avoids deadlocks."""
    if not items:
        return
    expires_at = None if ttl is None else _expiry(milliseconds(tx.now()), ttl)
    put_rows(tx, is_v2, [(key, value, expires_at) for key, value in sorted(dict(items).items())])


def put_rows(tx: Transaction, is_v2: bool, rows: Sequence[tuple[str, bytes, int | None]]) -> None:
    """Insert or overwrite keys, each with its value and its time of expiry. There must be at least one."""
    stored: Sequence[Row] = [(*row, uuid4().hex) for row in rows] if is_v2 else rows
    statement = statements.put_many_sql(is_v2=is_v2, has_row_alias=on_mysql(tx).server.has_row_alias)
    on_mysql(tx).change_many(statement, stored)
    _sweep_if_due(tx, sum(len(value) for _, value, _ in rows), len(rows))


@conditional
def put_if_absent(tx: Transaction, is_v2: bool, key: str, value: bytes, ttl: int | None) -> bool:
    """Insert a key if it does not exist or is expired. Returns whether it was inserted."""
    stored = _lock(tx, is_v2, key)
    if stored.is_live:
        return False
    _overwrite(tx, is_v2, key, value, _expiry(stored.now, ttl))
    return True


@conditional
def put_if_value(tx: Transaction, is_v2: bool, key: str, value: bytes, ttl: int | None, expected: bytes) -> bool:
    """Overwrite a key if it is live and has this value. Returns whether it was overwritten."""
    # A driver without the flag FOUND_ROWS would not count a row that stays the same.
    if on_mysql(tx).commits_each and value != expected and len(expected) <= statements.LARGEST_COMPARED:
        version = uuid4().hex if is_v2 else None
        changed = tx.change(statements.SWAP[is_v2], key=key, value=value, ttl=ttl, expected=expected, version=version)
        if changed:
            _sweep_if_due(tx, len(value))
        return changed > 0
    with tx.atomic():
        stored = _lock_existing(tx, is_v2, key)
        if not stored.has_value(expected):
            return False
        _overwrite(tx, is_v2, key, value, _expiry(stored.now, ttl))
        return True


def renew(tx: Transaction, is_v2: bool, key: str, value: bytes, ttl: int) -> bool:
    """Set the expiry of a key if it is live and has this value. StoreBusy if its row or table is locked."""
    try:
        row = tx.row(statements.GET_FOR_RENEWAL, key=key)
    except DBAPIError as error:
        if mysql_code(error) != MYSQL_STATEMENT_TIMEOUT:
            raise
        raise StoreBusy(
            f"the table of the key {short_repr(key)} is locked, or the server is overloaded. Nothing was changed"
        ) from error
    if row is None:
        if exists(tx, key):
            raise StoreBusy(f"another transaction has locked the key {short_repr(key)}. Nothing was changed")
        return False
    stored = Stored.of(row)
    if not stored.has_value(value):
        return False
    if is_v2 != (stored.version is not None):
        raise OtherFormat
    tx.change(statements.TOUCH[is_v2], key=key, expires_at=_expiry(stored.now, ttl), version=uuid4().hex)
    return True


@conditional
def put_if_version(tx: Transaction, key: str, value: bytes, ttl: int | None, expected: str, until: int | None) -> bool:
    """Overwrite a key if it is live and has this version, unless the time `until` has come."""
    stored = _lock_existing(tx, True, key)
    if not stored.has_version(expected, until):
        return False
    _overwrite(tx, True, key, value, _expiry(stored.now, ttl))
    return True


def increment(tx: Transaction, is_v2: bool, key: str, by: int, ttl: int | None) -> int:
    """Add to the number in a key, which is stored as decimal digits. Returns the sum."""
    if on_mysql(tx).commits_each and 0 < by <= statements.LARGEST_STEP:
        total = tx.insert(statements.ADD_TO_COUNTER[is_v2], key=key, by=by, version=uuid4().hex if is_v2 else None)
        if total:
            _sweep_if_due(tx, 0)
            return total
    with tx.atomic():
        return _increment_locked(tx, is_v2, key, by, ttl)


def _increment_locked(tx: Transaction, is_v2: bool, key: str, by: int, ttl: int | None) -> int:
    stored = lock_latest(tx, is_v2, key)
    total = by
    expires_at = _expiry(stored.now, ttl)
    if stored.is_live:
        if not NUMBER.fullmatch(stored.value):
            raise not_a_number_error(key)
        total += int(stored.value)
        expires_at = stored.expires_at
    if abs(total) > HIGHEST_INTEGER:
        raise not_a_number_error(key)
    _overwrite(tx, is_v2, key, b"%d" % total, expires_at)
    return total


@conditional
def delete(tx: Transaction, key: str) -> bool:
    """Delete a key. Returns whether it was live."""
    stored = _lock(tx, has_versions(tx), key)
    tx.change(statements.DELETE, key=key)
    return stored.is_live


@conditional
def delete_if_value(tx: Transaction, key: str, expected: bytes) -> bool:
    """Delete a key if it is live and has this value. Returns whether it was deleted."""
    stored = _lock_existing(tx, has_versions(tx), key)
    if not stored.has_value(expected):
        return False
    tx.change(statements.DELETE, key=key)
    return True


@conditional
def delete_if_version(tx: Transaction, key: str, expected: str, until: int | None) -> bool:
    """Delete a key on the same condition as `put_if_version`. Returns whether it was deleted."""
    stored = _lock_existing(tx, True, key)
    if not stored.has_version(expected, until):
        return False
    tx.change(statements.DELETE, key=key)
    return True


@conditional
def pop(tx: Transaction, key: str) -> bytes | None:
    """Delete a key. Returns its value if it was live."""
    stored = lock_latest(tx, has_versions(tx), key)
    tx.change(statements.DELETE, key=key)
    return stored.value if stored.is_live else None


@conditional
def touch(tx: Transaction, is_v2: bool, key: str, ttl: int | None) -> bool:
    """Set the expiry of a key if it is live. Returns whether it was live."""
    stored = lock_latest(tx, is_v2, key)
    if stored.is_live:
        tx.change(statements.TOUCH[is_v2], key=key, expires_at=_expiry(stored.now, ttl), version=uuid4().hex)
    else:
        tx.change(statements.DELETE, key=key)
    return stored.is_live


@conditional
def replace_value(tx: Transaction, is_v2: bool, key: str, value: bytes, expected: bytes) -> bool:
    """As `put_if_value`, but the key keeps its expiry."""
    stored = _lock_existing(tx, is_v2, key)
    if not stored.has_value(expected):
        return False
    _overwrite(tx, is_v2, key, value, stored.expires_at)
    return True


@conditional
def delete_many(tx: Transaction, keys: Sequence[str]) -> int:
    """Delete keys. Returns how many of them were live."""
    if not tx.is_own:  # qstore's own transactions lock no gaps
        on_mysql(tx).change_many(
            statements.add_placeholders_sql(is_v2=has_versions(tx)), [(key,) for key in sorted(set(keys))]
        )
    count = 0
    for part in in_parts(_encoded(keys)):
        count += sum(is_live for (is_live,) in tx.rows(statements.LOCK_MANY, keys=part))
        tx.change(statements.DELETE_MANY, keys=part)
    return count


def keys_from(tx: Transaction, prefix: str, start: bytes, limit: int) -> list[bytes]:
    """Return the keys with a prefix from `start` on, sorted. This includes expired keys."""
    rows = tx.rows(statements.KEYS_FROM, start=start.decode(), end=first_after(prefix) or NO_END, limit=limit)
    return [key.encode() for (key,) in rows]


def sizes_between(tx: Transaction, start: str, end: str, limit: int) -> list[KeySize]:
    """Return the first keys from `start` to below `end` with their sizes, sorted. This includes expired keys."""
    rows = tx.rows(statements.SIZES_BETWEEN, start=start, end=end, limit=limit)
    return [KeySize(key, size, bool(is_live)) for key, size, is_live in rows]


def purge_expired(tx: Transaction) -> int:
    """Delete all expired keys. Returns their number."""
    return _delete_expired(tx, [key for (key,) in tx.rows(statements.ALL_EXPIRED)])


def purge_batch(tx: Transaction, _after: int, limit: int) -> PurgedBatch:
    """Delete up to `limit` expired keys. Unlike a sweep, this waits for locked keys."""
    keys = [key for (key,) in tx.rows(statements.FIRST_EXPIRED, limit=limit)]
    deleted = _delete_expired(tx, keys)
    return PurgedBatch(deleted, is_full=len(keys) == limit)


def _delete_expired(tx: Transaction, keys: Sequence[str]) -> int:
    """Delete and count the keys that are still expired."""
    count = 0
    for part in in_parts(_encoded(keys)):
        count += tx.change(statements.DELETE_EXPIRED, keys=part)
    return count


def scan(tx: Transaction, prefix: str, offset: int, limit: int) -> Items:
    """Return the items whose keys start with a prefix, sorted by key. Skips the first `offset` items."""
    rows = tx.rows(statements.SCAN, prefix=prefix, end=first_after(prefix) or NO_END, offset=offset, limit=limit)
    return [(key.encode(), bytes(value)) for key, value in rows]


def scan_after(tx: Transaction, prefix: str, after: bytes, limit: int) -> Items:
    """Return the items whose keys start with a prefix and come after the key `after`, sorted by key."""
    text = check_text("cursor", after.decode(errors="surrogateescape"), or_empty=True)  # it can come from SQLite
    rows = tx.rows(statements.SCAN_AFTER, after=text, end=first_after(prefix) or NO_END, limit=limit)
    return [(key.encode(), bytes(value)) for key, value in rows]


def refresh(tx: Transaction, keys: Sequence[str]) -> None:
    """If the caller has a snapshot, lock some of qstore's own keys, and let the snapshot show their latest rows."""
    if on_mysql(tx).has_snapshot:
        is_v2 = has_versions(tx)
        for key in keys:
            _lock_existing(tx, is_v2, key)


def lock_latest(tx: Transaction, is_v2: bool, key: str) -> Stored:
    """Lock a key, and read its latest row. If the key is missing, this leaves a placeholder."""
    tx.change(statements.ADD_PLACEHOLDER[is_v2], key=key)
    return Stored.of(tx.rows(statements.GET_LOCKED, key=key)[0])


def _lock(tx: Transaction, is_v2: bool, key: str) -> Stored:
    """As `lock_latest`, for a conditional write.

    StoreBusy if the caller's snapshot has an older row. Its reads would never show why a condition has failed, so a
    loop of `get` and `compare_and_set` would not end. For qstore's own keys, the snapshot gets the latest row instead.
    """
    stored = lock_latest(tx, is_v2, key)
    if tx.is_own:
        return stored
    in_snapshot = tx.row(statements.GET, key=key)
    if in_snapshot is not None and Stored.of(in_snapshot).entry == stored.entry:
        return stored
    if not key.startswith("qstore:"):
        raise StoreBusy(
            f"another transaction has changed the key {short_repr(key)} since your transaction first read. Nothing"
            " was changed: roll back and repeat the whole transaction. READ COMMITTED avoids this error"
        )
    # A snapshot always shows the rows that its own transaction has changed.
    tx.change(statements.SET_EXPIRY, key=key, expires_at=statements.PLACEHOLDER_EXPIRY - 1)
    tx.change(statements.SET_EXPIRY, key=key, expires_at=stored.expires_at)
    return stored


def _lock_existing(tx: Transaction, is_v2: bool, key: str) -> Stored:
    """As `_lock`, for a write that needs a live key, and so never overwrites the placeholder."""
    stored = _lock(tx, is_v2, key)
    if stored.expires_at == statements.PLACEHOLDER_EXPIRY:
        tx.change(statements.DELETE, key=key)
    return stored


def _overwrite(tx: Transaction, is_v2: bool, key: str, value: bytes, expires_at: int | None) -> None:
    tx.change(statements.OVERWRITE[is_v2], key=key, value=value, expires_at=expires_at, version=uuid4().hex)
    _sweep_if_due(tx, len(value))


def _expiry(now: int, ttl: int | None) -> int | None:
    return None if ttl is None else min(now + ttl, HIGHEST_INTEGER)


def _encoded(keys: Iterable[str]) -> list[bytes]:
    return [key.encode() for key in keys]


def _sweep_if_due(tx: Transaction, size: int, keys: int = 1) -> None:
    limit = units_to_sweep(size, keys)
    if not limit:
        return
    match on_mysql(tx).pending_cleanup():
        case (operation, (pending_limit,)) if operation is sweep_for_worker:
            limit += pending_limit
    tx.clean_up_after_write(sweep_for_worker, limit)


def sweep_for_worker(tx: Transaction, limit: int) -> int:
    """Delete up to `limit` expired keys, except locked ones. Returns their number."""
    return _delete_unlocked(tx, [key for (key,) in tx.rows(statements.FIRST_EXPIRED, limit=limit)])


def _delete_unlocked(tx: Transaction, keys: Sequence[str]) -> int:
    """Delete and count the keys that are still expired, except those that another transaction has locked."""
    count = 0
    for part in in_parts(_encoded(keys)):
        locked = [key for (key,) in tx.rows(statements.LOCK_EXPIRED, keys=part)]
        if locked:
            count += tx.change(statements.DELETE_EXPIRED, keys=listed(_encoded(locked)))
    return count
