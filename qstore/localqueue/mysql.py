"""The operations of the queue on MySQL and MariaDB. `formats/postgresql.py` describes `ready` and `given_back`.

Each `Statement` is a SQLAlchemy `text()` clause, which `Statement.clause` in `backends/sql.py` makes.

An UPDATE of one table evaluates its assignments from left to right, and each sees the new values of the earlier ones.
Without the client flag FOUND_ROWS, it counts no row whose values stay the same. So a count of 0 needs a second look.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple
from uuid import uuid4

from qstore.backends.database.transaction import Row, Transaction
from qstore.backends.database.watcher import Available, FirstDue
from qstore.backends.mysql.sql import by_id, for_update, in_parts, listed
from qstore.backends.mysql.transaction import on_mysql
from qstore.backends.sql import MYSQL_MILLISECONDS as NOW
from qstore.backends.sql import BatchStatement, Statement
from qstore.common.clock import milliseconds
from qstore.localqueue.interface import Receipt, gone_error, not_held_error, stale_receipt_error
from qstore.localqueue.records import ReceivedMessage, queued_message
from qstore.queues import mysql as shared
from qstore.queues import states
from qstore.queues.peeking import Ranges
from qstore.queues.records import QueuedMessage

SPARE = 32
"""How many more candidates a receive reads than it needs, because other receivers have locked some."""

MOST_LAPSED = 1000
"""The most messages with an ended delay or timeout that one statement reads."""

_ID_IN_RECEIPT = 2**48 - 1
"""The last 12 hex digits of a receipt's UUID are those of the message's id, so one UPDATE gives each its own UUID."""

_LISTED = by_id("messages", "m", "id")
_IS_HELD = "abs(given_back) <> attempt"
_HAS_RECEIPT = "id = :id AND receipt_handle = :receipt"
_STATE = states.in_localqueue(NOW, "nullif(given_back, 0)")
_READY = f"{{messages}} FORCE INDEX ({{idx_messages_ready}}) WHERE ready = true AND visible_at <= {NOW}"
_WAITING = "{messages} FORCE INDEX ({idx_messages_waiting}) WHERE ready = false"
_LAPSED = f"{_WAITING} AND visible_at <= {NOW}"

_INSERT = "INSERT INTO {messages} (payload_type, payload_data, enqueued_at, visible_at, ready) VALUES"

SEND = Statement(f"{_INSERT} (:payload_type, :payload_data, {NOW}, {NOW} + :delay, :delay = 0)")

SEND_MANY = BatchStatement(f"{_INSERT} <rows>", row="(%s, %s, %s, %s, %s)")

CANDIDATES = Statement(f"""
    (SELECT enqueued_at, id, true FROM {_READY} ORDER BY enqueued_at, id LIMIT :limit)
    UNION ALL (SELECT enqueued_at, id, false FROM {_LAPSED} ORDER BY visible_at LIMIT {MOST_LAPSED})
""")

LOCK_VISIBLE = Statement(f"""
    SELECT m.id, payload_type, payload_data, attempt, given_back, enqueued_at FROM {_LISTED}
     WHERE visible_at <= {NOW} LIMIT :limit {for_update("m")} SKIP LOCKED
""")

LOCK_LAPSED = Statement(f"""
    SELECT m.id FROM {_LISTED} WHERE NOT ready AND visible_at <= {NOW} {for_update("m")} SKIP LOCKED
""")

MAKE_READY = Statement(f"UPDATE {_LISTED} SET ready = true")

DELIVER = Statement(f"""
    UPDATE {_LISTED} SET visible_at = {NOW} + :hidden, attempt = attempt + 1, ready = false,
           receipt_handle = concat(:receipt_start, lower(lpad(hex(id & {_ID_IN_RECEIPT}), 12, '0')))
""")

_NEXT_IN = f"(SELECT visible_at FROM {_WAITING} ORDER BY visible_at LIMIT 1) - {NOW}"

COUNT_AVAILABLE = Statement(f"SELECT (SELECT count(*) FROM (SELECT 1 FROM {_READY} LIMIT :at_most) AS m), {_NEXT_IN}")

FIRST_DUE = FirstDue(f"CASE WHEN EXISTS (SELECT 1 FROM {_READY}) THEN 0 ELSE ({_NEXT_IN}) / 1e3 END", is_relative=True)

COUNT_READY = Statement(f"""
    SELECT count(*) FROM (
      (SELECT 1 FROM {_READY} LIMIT :at_most) UNION ALL (SELECT 1 FROM {_LAPSED} LIMIT :at_most)) AS m
""")

ACK = Statement(f"DELETE FROM {{messages}} WHERE {_HAS_RECEIPT}")

ACK_HELD = Statement(f"{ACK.text} AND {_IS_HELD}")

LOCK = Statement(f"SELECT m.id, receipt_handle, {_IS_HELD} FROM {_LISTED} {for_update('m')}")

DELETE = Statement(f"DELETE m FROM {_LISTED}")

HIDE = Statement(f"""
    UPDATE {{messages}} SET visible_at = {NOW} + :hidden, ready = :hidden = 0,
           given_back = CASE WHEN :is_nack THEN attempt WHEN abs(given_back) < attempt THEN given_back ELSE 0 END
     WHERE {_HAS_RECEIPT}
""")

HIDE_HELD = Statement(f"{HIDE.text} AND {_IS_HELD}")

UNDO_RECEIVE = Statement(f"""
    UPDATE {{messages}} SET visible_at = {NOW} + :delay, ready = :delay = 0,
           receipt_handle = CASE WHEN attempt > 1 THEN receipt_handle END,
           given_back = CASE WHEN :had_expired THEN 1 - attempt ELSE attempt - 1 END, attempt = attempt - 1
     WHERE {_HAS_RECEIPT} AND attempt = :attempt
""")

ADD_LETTER = Statement(f"""
    INSERT INTO {{dead_letters}} (id, payload_type, payload_data, enqueued_at, attempts, reason, dead_at)
    SELECT :letter_id, payload_type, payload_data, enqueued_at, attempt, :reason, {NOW} FROM {{messages}}
     WHERE id = :id FOR UPDATE
""")

REDRIVE = Statement(f"""
    INSERT INTO {{messages}} (id, payload_type, payload_data, enqueued_at, visible_at)
    SELECT id, payload_type, payload_data, enqueued_at, least(enqueued_at, {NOW})
      FROM {by_id("dead_letters", "d", "id")}
""")

_PEEKED = f"id, attempt, {_STATE} = 'in flight', payload_type, payload_data"

RELEASE = Statement(f"""
    UPDATE {{messages}} SET visible_at = {NOW}, ready = true, given_back = attempt WHERE id = :id AND visible_at > {NOW}
""")

MAKE_DUE = Statement(f"UPDATE {_LISTED} SET visible_at = {NOW}, ready = true WHERE {_STATE} = 'delayed'")

LOCK_UNDELIVERED = Statement("SELECT 1 FROM {messages} WHERE id = :id AND attempt = 0 FOR UPDATE")

REWRITE = Statement("UPDATE {messages} SET payload_type = :type, payload_data = :data WHERE id = :id")

PURGE = Statement("DELETE FROM {messages}")


class _Locked(NamedTuple):
    """A message that this transaction has locked."""

    receipt: str | None
    is_held: bool
    """Whether the message was not given back since its last delivery."""


def send(tx: Transaction, payload_type: str, payload_data: str, delay: int) -> int:
    """Add a message that can be received after a delay. Returns its id."""
    return tx.insert(SEND, payload_type=payload_type, payload_data=payload_data, delay=delay)


def send_many(tx: Transaction, payloads: Sequence[tuple[str, str]], delay: int) -> list[int]:
    """Add messages in order, all with the same time. Returns their ids."""
    now = milliseconds(tx.now())
    rows = [(payload_type, data, now, now + delay, not delay) for payload_type, data in payloads]
    return on_mysql(tx).insert_many(SEND_MANY, rows)


def receive(tx: Transaction, max_messages: int, visibility_timeout: int) -> list[ReceivedMessage]:
    """Deliver the first visible messages, each with a new receipt."""
    rows = _lock_first_visible(tx, max_messages)
    if not rows:
        return []
    receipt_start = str(uuid4())[:-12]
    tx.change(DELIVER, keys=listed(row[0] for row in rows), hidden=visibility_timeout, receipt_start=receipt_start)
    messages = []
    for id, payload_type, data, earlier_attempts, given_back, enqueued_at in rows:
        handle = f"{id}:{receipt_start}{id & _ID_IN_RECEIPT:012x}"
        had_expired = earlier_attempts > 0 and earlier_attempts != given_back
        attempt = earlier_attempts + 1
        messages.append(
            ReceivedMessage(id, handle, attempt, had_expired, payload_type.encode(), data.encode(), enqueued_at)
        )
    return messages


def _lock_first_visible(tx: Transaction, count: int) -> Sequence[Row]:
    """Lock up to `count` visible messages, the oldest first. While all candidates are locked, this reads more."""
    limit = count + SPARE
    while True:
        candidates = sorted(tuple(row) for row in tx.rows(CANDIDATES, limit=limit))
        lapsed = [id for _, id, is_ready in candidates if not is_ready]
        if len(lapsed) > SPARE and tx.is_own:  # otherwise, each receive would read them again
            made_ready = _make_ready(tx, lapsed)
            if made_ready == MOST_LAPSED:
                continue
        if not candidates:
            return []
        rows = tx.rows(LOCK_VISIBLE, keys=listed(id for _, id, _ in candidates), limit=count)
        has_more = len(candidates) - len(lapsed) == limit
        if rows or not has_more:
            return rows
        limit *= 8


def _make_ready(tx: Transaction, ids: Sequence[int]) -> int:
    """Mark messages whose delay or timeout has ended as ready, unless they are locked. Returns their number."""
    locked = [id for (id,) in tx.rows(LOCK_LAPSED, keys=listed(ids))]
    return tx.change(MAKE_READY, keys=listed(locked))


def count_available(tx: Transaction, at_most: int) -> Available:
    """Count the visible messages, and return the seconds until the next message is due."""
    [(count, next_in)] = tx.rows(COUNT_AVAILABLE, at_most=at_most)
    if next_in is None:
        return count, None
    if next_in <= 0:
        return count + 1, None
    return count, next_in / 1000


def count_ready(tx: Transaction, at_most: int) -> int:
    """Count the messages that are neither in flight nor delayed, up to `at_most`."""
    return min(at_most, int(tx.rows(COUNT_READY, at_most=at_most)[0][0]))


def ack(tx: Transaction, receipt: Receipt) -> None:
    """Remove a message, if it still has this receipt."""
    id, uuid = receipt
    deleted = tx.change(ACK, id=id, receipt=uuid)
    if not deleted:
        _raise_if_stale(tx, id, "ack")


def ack_strictly(tx: Transaction, receipt: Receipt) -> None:
    """Remove a message. StaleReceipt unless it has this receipt and was not given back."""
    id, uuid = receipt
    deleted = tx.change(ACK_HELD, id=id, receipt=uuid)
    if not deleted:
        raise not_held_error(id, "ack", exists=lock_message(tx, id))


def ack_many(tx: Transaction, receipts: Sequence[Receipt]) -> None:
    """Remove messages, if they still have these receipts. If any message was delivered again, remove none."""
    locked = _lock(tx, [id for id, _ in receipts])
    for id, uuid in receipts:
        if id in locked and locked[id].receipt != uuid:
            raise stale_receipt_error(id, "ack")
    _delete(tx, list(locked))


def ack_many_strictly(tx: Transaction, receipts: Sequence[Receipt]) -> None:
    """Remove all messages as `ack_strictly` does, or none. The receipts are distinct."""
    locked = _lock(tx, [id for id, _ in receipts])
    for id, uuid in receipts:
        if locked.get(id) != _Locked(uuid, is_held=True):
            raise not_held_error(id, "ack", exists=id in locked)
    _delete(tx, list(locked))


def nack(tx: Transaction, receipt: Receipt, delay: int, must_exist: bool = False) -> None:
    """Make a message visible again after a delay, if it still has this receipt."""
    id, uuid = receipt
    changed = tx.change(HIDE, id=id, receipt=uuid, hidden=delay, is_nack=True)
    if not changed and not _has_receipt(tx, receipt):
        _raise_if_stale(tx, id, "nack", or_gone=must_exist)


def extend(tx: Transaction, receipt: Receipt, visibility_timeout: int) -> None:
    """Hide a message for longer, if it still has this receipt. StaleReceipt also if the message is gone."""
    id, uuid = receipt
    changed = tx.change(HIDE, id=id, receipt=uuid, hidden=visibility_timeout, is_nack=False)
    if not changed and not _has_receipt(tx, receipt):
        _raise_if_stale(tx, id, "extend", or_gone=True)


def extend_strictly(tx: Transaction, receipt: Receipt, visibility_timeout: int) -> None:
    """Hide a message for longer. StaleReceipt unless it has this receipt and was not given back."""
    id, uuid = receipt
    changed = tx.change(HIDE_HELD, id=id, receipt=uuid, hidden=visibility_timeout, is_nack=False)
    if not changed:
        locked = _lock(tx, [id])
        if locked.get(id) != _Locked(uuid, is_held=True):
            raise not_held_error(id, "extend", exists=id in locked)


def dead_letter(tx: Transaction, receipt: Receipt, reason: str, must_exist: bool = False) -> None:
    """Move a message to the dead letters, if it still has this receipt."""
    id, _ = receipt
    if not _has_receipt(tx, receipt):
        _raise_if_stale(tx, id, "dead_letter", or_gone=must_exist)
        return
    tx.change(ADD_LETTER, id=id, letter_id=shared.free_letter_id(tx, "id", id), reason=reason)
    _delete(tx, [id])


def redrive(tx: Transaction, ids: Sequence[int] | None) -> int:
    """Return the given dead letters, or all for None, to the queue. Returns their number."""
    count = 0
    for locked in shared.lock_letters_to_redrive(tx, "id", ids):
        tx.change(REDRIVE, keys=listed(locked))
        count += shared.delete_locked_letters(tx, "id", locked)
    return count


def delete_dead_letters(tx: Transaction, ids: Sequence[int] | None) -> int:
    """Delete the given dead letters, or all for None. Returns their number."""
    return shared.delete_letters(tx, "id", ids)


def undo_receive(tx: Transaction, messages: Sequence[ReceivedMessage], delay: int = 0, strict: bool = False) -> None:
    """Return messages to the queue as if they had not been received. `strict`: StaleReceipt if a receipt is stale."""
    for message in sorted(messages, key=lambda message: message.id):
        changed = tx.change(
            UNDO_RECEIVE,
            id=message.id,
            receipt=message.receipt_handle.partition(":")[2],
            attempt=message.attempt,
            delay=delay,
            had_expired=message.previous_lease_expired and not delay,
        )
        if strict and not changed:
            _raise_if_stale(tx, message.id, "return", or_gone=True)


def peek(tx: Transaction, ids: Ranges, limit: int) -> list[QueuedMessage]:
    """Read up to `limit` messages whose ids are in the ranges `ids`, in ascending order."""
    return [queued_message(*row) for row in shared.read_messages(tx, "id", _PEEKED, ids, limit)]


def release(tx: Transaction, id: int) -> bool:
    """Make a message visible now, whichever worker has it. Returns whether it exists."""
    exists = lock_message(tx, id)
    if exists:
        tx.change(RELEASE, id=id)
    return exists


def make_due(tx: Transaction, ids: Sequence[int]) -> int:
    """End the delay of the given messages. Returns how many of them were delayed."""
    count = 0
    for keys in in_parts(ids):
        count += tx.change(MAKE_DUE, keys=keys)
    return count


def rewrite(tx: Transaction, id: int, payload_type: str, payload_data: str) -> bool:
    """Replace the payload of a message that waits for its first delivery. Returns whether it was replaced."""
    if tx.row(LOCK_UNDELIVERED, id=id) is None:
        return False
    tx.change(REWRITE, id=id, type=payload_type, data=payload_data)
    return True


def delete(tx: Transaction, id: int) -> bool:
    """Remove a message, whichever worker has it. Returns whether it existed."""
    return _delete(tx, [id]) > 0


def purge(tx: Transaction) -> int:
    """Remove all messages. Returns their number. Under REPEATABLE READ, this blocks senders until the commit."""
    return tx.change(PURGE)


def lock_message(tx: Transaction, id: int) -> bool:
    """Lock a message, and return whether it exists. A plain read could miss one that is newer than the snapshot."""
    return bool(_lock(tx, [id]))


def _lock(tx: Transaction, ids: Sequence[int]) -> dict[int, _Locked]:
    locked = {}
    for keys in in_parts(ids):
        for id, receipt, is_held in tx.rows(LOCK, keys=keys):
            locked[id] = _Locked(receipt, bool(is_held))
    return locked


def _has_receipt(tx: Transaction, receipt: Receipt) -> bool:
    """Lock a message, and return whether it exists and has this receipt."""
    id, uuid = receipt
    message = _lock(tx, [id]).get(id)
    return message is not None and message.receipt == uuid


def _delete(tx: Transaction, ids: Sequence[int]) -> int:
    count = 0
    for keys in in_parts(ids):
        count += tx.change(DELETE, keys=keys)
    return count


def _raise_if_stale(tx: Transaction, id: int, operation: str, *, or_gone: bool = False) -> None:
    """After a receipt has matched no row, raise StaleReceipt if the message exists. `or_gone`: also if it is gone."""
    exists = lock_message(tx, id)
    if exists:
        raise stale_receipt_error(id, operation)
    if or_gone:
        raise gone_error(id, operation)
