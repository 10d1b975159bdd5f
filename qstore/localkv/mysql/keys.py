"""The operations of `localkv/keys.py` on MySQL and MariaDB. They lock only keys that a plain read has found."""

from collections.abc import Iterable, Sequence

from qstore.backends.database.transaction import Row, Transaction
from qstore.backends.mysql.sql import listed
from qstore.backends.mysql.transaction import on_mysql
from qstore.localkv.mysql import statements


def lock_keys(tx: Transaction, keys: Sequence[str]) -> Sequence[Row]:
    """Lock and read the keys that exist, except those that another transaction has locked."""
    found = tx.rows(statements.READ_KEYS, keys=_listed(keys))
    return tx.rows(statements.TRY_KEYS, keys=_listed(key for key, _ in found))


def try_key(tx: Transaction, key: str, value: bytes, wait: float, delete: bool) -> bool:
    """As `lock_items`, for one key. After a `wait` of more than 0 seconds, this fails with a lock timeout."""
    is_free = lock_items(tx, [(key, value)], skip_locked=True, delete=delete)
    if is_free or not wait:
        return is_free
    with on_mysql(tx).limited_waits(wait):
        return lock_items(tx, [(key, value)], skip_locked=False, delete=delete)


def lock_items(tx: Transaction, items: Sequence[tuple[str, bytes]], *, skip_locked: bool, delete: bool) -> bool:
    """Lock the keys that have these values, and `delete` them if asked to. Returns False if one was skipped."""
    wanted = set(items)
    rows = tx.rows(statements.READ_KEYS, keys=_listed(key for key, _ in items))
    found = [key for key, value in rows if (key, value) in wanted]
    if not found:
        return True
    locked = tx.rows(statements.TRY_KEYS if skip_locked else statements.LOCK_KEYS, keys=_listed(found))
    if delete and locked:
        tx.change(statements.DELETE_MANY, keys=_listed(key for key, value in locked if (key, value) in wanted))
    return not skip_locked or len(locked) == len(found)


def _listed(keys: Iterable[str]) -> str:
    return listed(sorted({key.encode() for key in keys}))
