"""Locks and pins the messages of calls on MySQL and MariaDB. `key` is the column with the ids: `id` or `seq`.

`skipping.py` and `pins.py` explain both. Here, a pin is a named lock, which has only one owner. So a message has two
names, and a new connection can pin it before the previous one lets go.
"""

import math
from collections.abc import Sequence

from qstore.backends.database.transaction import Row, Transaction
from qstore.backends.mysql.sql import LIST_OF_IDS, by_bytes, by_id, for_update, listed, lock_name
from qstore.backends.mysql.transaction import on_mysql
from qstore.backends.sql import Statement, statement_of
from qstore.errors import StoreBusy
from qstore.queues.ids import is_transport

_LOCK_GROUPS = Statement(f"SELECT g.group_id FROM {by_bytes('groups', 'g', 'group_id')} {for_update('g')}")

_TRY_GROUPS = Statement(f"{_LOCK_GROUPS.text} SKIP LOCKED")

_WITH_GROUPS = f"{by_id('messages', 'm', 'seq')} STRAIGHT_JOIN {{groups}} AS g ON g.group_id = m.group_id"

_GROUPS_OF_MESSAGES = Statement(f"SELECT m.seq, m.group_id FROM {_WITH_GROUPS}")

_GROUPS_OF_FIRST_MESSAGES = Statement(f"""
    SELECT m.group_id FROM {_WITH_GROUPS} WHERE g.head = m.seq OR m.seq = (
      SELECT seq FROM {{messages}} FORCE INDEX ({{idx_messages_next}}) WHERE group_id = m.group_id
       ORDER BY group_id, seq LIMIT 1)
""")

_LIMIT_IDLE_TIME = Statement("SET wait_timeout = :seconds")


def try_lock(tx: Transaction, key: str, id: int) -> bool:
    """Lock a message if it exists. Returns False if another transaction has locked it."""
    return not locked_among(tx, key, [id])


def locked_among(tx: Transaction, key: str, ids: Sequence[int]) -> set[int]:
    """Lock the free messages, each after its group. Returns those that another transaction has locked."""
    locked = _in_locked_groups(tx, ids) if is_transport(key) else set()
    others = set(ids) - locked
    select = f"SELECT m.{key} FROM {by_id('messages', 'm', key)}"
    rows = tx.rows(statement_of(f"{select} {for_update('m')} SKIP LOCKED"), keys=listed(others))
    locked_or_gone = others - {id for (id,) in rows}
    if locked_or_gone:
        locked |= {id for (id,) in tx.rows(statement_of(select), keys=listed(locked_or_gone))}
    return locked


def _in_locked_groups(tx: Transaction, seqs: Sequence[int]) -> set[int]:
    messages = tx.rows(_GROUPS_OF_MESSAGES, keys=listed(seqs))
    rows = tx.rows(_TRY_GROUPS, keys=listed({group for _, group in messages}))
    free = {group for (group,) in rows}
    return {seq for seq, group in messages if group not in free}


def lock_rows(tx: Transaction, key: str, columns: str, table: str, ids: Sequence[int]) -> Sequence[Row]:
    """Lock and read messages or dead letters. StoreBusy if one has changed since the caller's snapshot.

    The other rows of its call can then be outdated too. As on PostgreSQL, a snapshot hides newer messages. To lock a
    missing message would block all senders.
    """
    rows = by_id(table, "m", key)
    keys = listed(sorted(ids))
    if is_transport(key) and table == "messages":
        groups = {group for (group,) in tx.rows(_GROUPS_OF_FIRST_MESSAGES, keys=keys)}
        tx.rows(_LOCK_GROUPS, keys=listed(sorted(groups)))
    if on_mysql(tx).has_snapshot:
        seen = tx.rows(statement_of(f"SELECT m.* FROM {rows}"), keys=keys)
        if not seen:
            return []
        keys = listed(row[0] for row in seen)
        latest = tx.rows(statement_of(f"SELECT m.* FROM {rows} {for_update('m')}"), keys=keys)
        if latest != seen:
            raise StoreBusy(
                "another transaction has changed the call since your transaction first read. Roll back and repeat the"
                " whole transaction. READ COMMITTED avoids this error"
            )
    return tx.rows(statement_of(f"SELECT {columns} FROM {rows} {for_update('m')}"), keys=keys)


def refresh(tx: Transaction, key: str, id: int, only_if_hidden: bool) -> bool:
    """Lock a message, and let the caller's snapshot show its latest row. Returns False if it is found to be gone.

    A snapshot always shows the rows that its own transaction has changed. So this changes the row, and changes it back.
    """
    if not on_mysql(tx).has_snapshot:
        return True
    if only_if_hidden and tx.rows(statement_of(f"SELECT 1 FROM {{messages}} WHERE {key} = :id"), id=id):
        return True
    column = "event" if is_transport(key) else "payload_type"
    reverse = statement_of(f"UPDATE {{messages}} SET {column} = reverse({column}) WHERE {key} = :id")
    changed = tx.change(reverse, id=id)
    if changed:
        tx.change(reverse, id=id)
    return changed > 0


def has_pin(id: str) -> str:
    """Return the condition that a message is pinned."""
    first, second = _pin_names(id)
    return f"(coalesce(is_used_lock({first}), is_used_lock({second})) IS NOT NULL)"


def pin(tx: Transaction, ids: Sequence[int], seconds: float) -> None:
    """Pin messages until the connection is closed. The server closes it if it is idle for `seconds`."""
    first, second = _pin_names("k")
    take = f"""
        SELECT CASE WHEN connection_id() IN (is_used_lock({first}), is_used_lock({second})) THEN 1
                    WHEN get_lock({first}, 0) THEN 1 ELSE get_lock({second}, 0) END
          FROM {LIST_OF_IDS}"""
    tx.change(_LIMIT_IDLE_TIME, seconds=math.ceil(seconds))
    tx.rows(statement_of(take), keys=listed(ids))


def is_pinned(tx: Transaction, id: int) -> bool:
    """Whether a worker has pinned a message."""
    return bool(tx.rows(statement_of(f"SELECT {has_pin(':id')}"), id=id)[0][0])


def _pin_names(id: str) -> tuple[str, str]:
    return lock_name("{messages}", "'a'", id), lock_name("{messages}", "'b'", id)
