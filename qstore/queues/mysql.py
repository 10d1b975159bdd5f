"""The operations that both queues share on MySQL and MariaDB. `key` is the column with the ids: `id` or `seq`."""

from collections.abc import Iterator, Sequence

from qstore.backends.database.transaction import Row, Transaction
from qstore.backends.mysql.sql import by_id, for_update, in_parts, listed
from qstore.backends.mysql.transaction import on_mysql
from qstore.backends.sql import statement_of
from qstore.queues.peeking import Ranges
from qstore.queues.reasons import shortened_reason


def free_letter_id(tx: Transaction, key: str, id: int) -> int:
    """Return the id for a new dead letter. Its own is in use if another program has copied it to the queue."""
    is_in_use = f"EXISTS (SELECT 1 FROM {{dead_letters}} WHERE {key} = :id)"
    [(other_id,)] = tx.rows(statement_of(f"SELECT max({key}) + 1 FROM {{dead_letters}} WHERE {is_in_use}"), id=id)
    return id if other_id is None else int(other_id)


def fitting_reason(tx: Transaction, reason: str) -> str:
    """Return the reason for a new dead letter, shortened if the server would refuse it."""
    return reason if on_mysql(tx).fits_in_packet(reason) else shortened_reason(reason)


def lock_letters(tx: Transaction, key: str, ids: Sequence[int] | None) -> Iterator[list[int]]:
    """Lock the dead letters with these ids, or all for None. Yields the ids that exist, in parts."""
    if ids is None:
        ids = [id for (id,) in tx.rows(statement_of(f"SELECT {key} FROM {{dead_letters}}"))]
    lock = statement_of(f"SELECT d.{key} FROM {by_id('dead_letters', 'd', key)} {for_update('d')}")
    for keys in in_parts(ids):
        locked = [id for (id,) in tx.rows(lock, keys=keys)]
        if locked:
            yield locked


def lock_letters_to_redrive(tx: Transaction, key: str, ids: Sequence[int] | None) -> Iterator[list[int]]:
    """As `lock_letters`, without the dead letters whose id another program has given to a message."""
    in_queue = statement_of(f"SELECT m.{key} FROM {by_id('messages', 'm', key)}")
    for locked in lock_letters(tx, key, ids):
        in_use = {id for (id,) in tx.rows(in_queue, keys=listed(locked))}
        free = [id for id in locked if id not in in_use]
        if free:
            yield free


def delete_locked_letters(tx: Transaction, key: str, ids: Sequence[int]) -> int:
    """Delete dead letters that this transaction has locked. Returns their number."""
    return tx.change(statement_of(f"DELETE d FROM {by_id('dead_letters', 'd', key)}"), keys=listed(ids))


def delete_letters(tx: Transaction, key: str, ids: Sequence[int] | None) -> int:
    """Delete the given dead letters, or all for None. Returns their number."""
    count = 0
    for locked in lock_letters(tx, key, ids):
        count += delete_locked_letters(tx, key, locked)
    return count


def read_messages(tx: Transaction, key: str, columns: str, ids: Ranges, limit: int) -> list[Row]:
    """Read `columns` of the first messages whose ids are in the ranges. Texts are returned as bytes, as on SQLite."""
    rows: list[Row] = []
    if len(ids) == 1:
        in_range = f"{{messages}} AS m WHERE {key} BETWEEN :first AND :last"
        query = statement_of(f"SELECT {columns} FROM {in_range} ORDER BY {key} LIMIT :limit")
        rows += tx.rows(query, first=ids[0][0], last=ids[0][1], limit=limit)
    else:  # several ranges come from a list of ids
        query = statement_of(f"SELECT {columns} FROM {by_id('messages', 'm', key)} ORDER BY m.{key} LIMIT :limit")
        for keys in in_parts(id for first, last in ids for id in range(first, last + 1)):
            if len(rows) < limit:
                rows += tx.rows(query, keys=keys, limit=limit - len(rows))
    return [[value.encode() if isinstance(value, str) else value for value in row] for row in rows]
