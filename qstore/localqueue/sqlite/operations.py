"""The operations of the queue on SQLite. Each operation has the write lock from its start.

Each `Statement` is a SQLAlchemy `text()` clause, which `Statement.clause` in `backends/sql.py` makes.

Times are epoch milliseconds. A message is visible, or due, if `visible_at <= now`.
"""

import os
from collections.abc import Sequence

from qstore.backends.database.transaction import Row, Transaction
from qstore.backends.database.waits import Available, FirstDue
from qstore.backends.sql import READ_SCHEMA_VERSION, Statement
from qstore.common.clock import milliseconds
from qstore.errors import FormatError
from qstore.formats import LOCALQUEUE
from qstore.localqueue.interface import Receipt, gone_error, not_held_error, stale_receipt_error
from qstore.localqueue.records import ReceivedMessage, queued_message
from qstore.localqueue.sqlite import statements
from qstore.queues.ids import listed
from qstore.queues.peeking import Ranges, read_on_sqlite
from qstore.queues.records import QueuedMessage

FIRST_DUE = FirstDue(statements.FIRST_DUE, is_relative=False)

COUNT_READY = Statement(
    "SELECT count(*) FROM (SELECT 1 FROM {messages} WHERE visible_at <= :now LIMIT CAST(:at_most AS bigint))"
)


def send(tx: Transaction, payload_type: str, payload_data: str, delay: int) -> int:
    """Add a message that can be received after a delay. Returns its id."""
    now = milliseconds(tx.now())
    return tx.insert(
        statements.SEND, payload_type=payload_type, payload_data=payload_data, now=now, visible_at=now + delay
    )


def send_many(tx: Transaction, payloads: Sequence[tuple[str, str]], delay: int) -> list[int]:
    """Add messages (payload type, payload data) in order, all with the same time. Returns their ids."""
    now = milliseconds(tx.now())
    rows = [(kind, data, now, now + delay) for kind, data in payloads]
    return sorted([id for (id,) in tx.batch(statements.SEND_MANY, rows)])


def receive(tx: Transaction, max_messages: int, visibility_timeout: int) -> list[ReceivedMessage]:
    """Deliver the first visible messages, each with a new receipt."""
    now = milliseconds(tx.now())
    ids = _due(tx, now, max_messages)
    if len(ids) != 1:
        return _deliver_many(tx, ids, now + visibility_timeout) if ids else []
    id = ids[0]
    receipt = _new_uuid()
    rows = tx.rows(statements.RECEIVE, visible_at=now + visibility_timeout, receipt=receipt, id=id)
    if not rows:
        raise _damaged_index_error(id)
    [(payload_type, payload_data, attempt, sent, given_back)] = rows
    if given_back is not None:
        tx.change(statements.FORGET_GIVEN_BACK, id=id)
    expired = attempt > 1 and not given_back
    return [ReceivedMessage(id, f"{id}:{receipt}", attempt, expired, payload_type, payload_data, sent)]


def _deliver_many(tx: Transaction, ids: Sequence[int], visible_at: int) -> list[ReceivedMessage]:
    keys = [(id,) for id in ids]
    rows = {row[0]: row for row in tx.batch(statements.RECEIVE_MANY, keys, visible_at, _new_uuid()[:24])}
    given_back = {row[0]: row[1] for row in tx.batch(statements.TAKE_GIVEN_BACK, keys)}
    received = []
    for id in ids:
        if id not in rows:
            raise _damaged_index_error(id)
        _, receipt, payload_type, payload_data, attempt, sent = rows[id]
        expired = attempt > 1 and given_back.get(id) != attempt - 1
        received.append(ReceivedMessage(id, f"{id}:{receipt}", attempt, expired, payload_type, payload_data, sent))
    return received


def count_available(tx: Transaction, at_most: int) -> Available:
    """Count the visible messages, and return the seconds until the next message is due."""
    now = milliseconds(tx.now())
    if any(tx.rows(statements.NEEDS_REFRESH, now=now)[0]):
        return 1, None  # the next receive updates `redeliveries`
    count = len(_first_due(tx, now, at_most))
    [visible_at] = tx.row(statements.NEXT_VISIBLE, now=now) or [None]
    return count, None if visible_at is None else (visible_at - now) / 1000


def ack(tx: Transaction, receipt: Receipt) -> None:
    """Remove a message, if it still has this receipt."""
    id, uuid = receipt
    if not tx.change(statements.ACK, id=id, receipt=uuid):
        _raise_if_stale(tx, id, "ack")


def ack_many(tx: Transaction, receipts: Sequence[Receipt]) -> None:
    """Remove messages, if they still have these receipts. If any message was delivered again, remove none."""
    removed = {row[0]: row[1] for row in tx.batch(statements.ACK_MANY, [(id,) for id, _ in receipts])}
    for id, uuid in receipts:
        if id in removed and removed[id] != uuid.encode():
            raise stale_receipt_error(id, "ack")


def ack_strictly(tx: Transaction, receipt: Receipt) -> None:
    """Remove a message. StaleReceipt unless it has this receipt and was not given back."""
    id, uuid = receipt
    if not tx.change(statements.ACK_HELD, id=id, receipt=uuid):
        raise not_held_error(id, "ack", exists=tx.row(statements.EXISTS, id=id) is not None)


def ack_many_strictly(tx: Transaction, receipts: Sequence[Receipt]) -> None:
    """Remove all messages as `ack_strictly` does, or none. The receipts are distinct."""
    removed = {row[0]: row[1] for row in tx.batch(statements.ACK_MANY_HELD, [(id,) for id, _ in receipts])}
    for id, uuid in receipts:
        if removed.get(id) != uuid.encode():
            raise not_held_error(id, "ack", exists=id in removed or tx.row(statements.EXISTS, id=id) is not None)


def nack(tx: Transaction, receipt: Receipt, delay: int, must_exist: bool = False) -> None:
    """Make a message visible again after a delay, if it still has this receipt."""
    id, uuid = receipt
    if not tx.change(statements.HIDE, visible_at=milliseconds(tx.now()) + delay, id=id, receipt=uuid):
        _raise_if_stale(tx, id, "nack", or_gone=must_exist)
        return
    _mark_given_back(tx, id)


def extend(tx: Transaction, receipt: Receipt, visibility_timeout: int) -> None:
    """Hide a message for longer, if it still has this receipt. StaleReceipt also if the message is gone."""
    id, uuid = receipt
    if not tx.change(statements.HIDE, visible_at=milliseconds(tx.now()) + visibility_timeout, id=id, receipt=uuid):
        _raise_if_stale(tx, id, "extend", or_gone=True)
    tx.change(statements.FORGET_GIVEN_BACK, id=id)


def extend_strictly(
    tx: Transaction, receipt: Receipt, visibility_timeout: int, payload_data: str | None = None
) -> None:
    """Hide a message for longer, and replace its JSON if that is given. StaleReceipt as in `ack_strictly`."""
    id, uuid = receipt
    statement = statements.HIDE_HELD if payload_data is None else statements.HIDE_AND_REWRITE_HELD
    visible_at = milliseconds(tx.now()) + visibility_timeout
    if not tx.change(statement, visible_at=visible_at, id=id, receipt=uuid, payload_data=payload_data):
        raise not_held_error(id, "extend", exists=tx.row(statements.EXISTS, id=id) is not None)


def dead_letter(tx: Transaction, receipt: Receipt, reason: str, must_exist: bool = False) -> None:
    """Move a message to the dead letters, if it still has this receipt."""
    id, uuid = receipt
    if not tx.change(statements.DEAD_LETTER, id=id, receipt=uuid, reason=reason, now=milliseconds(tx.now())):
        _raise_if_stale(tx, id, "dead_letter", or_gone=must_exist)
    tx.change(statements.ACK, id=id, receipt=uuid)
    tx.change(statements.FORGET_GIVEN_BACK, id=id)


def redrive(tx: Transaction, ids: Sequence[int] | None) -> int:
    """Return the given dead letters, or all for None, to the queue. Returns their number."""
    redriven = tx.rows(statements.REDRIVE[ids is not None], **listed(ids), now=milliseconds(tx.now()))
    return delete_dead_letters(tx, [id for (id,) in redriven])


def delete_dead_letters(tx: Transaction, ids: Sequence[int] | None) -> int:
    """Delete the given dead letters, or all for None. Returns their number."""
    return tx.change(statements.DELETE_DEAD_LETTERS[ids is not None], **listed(ids))


def undo_receive(tx: Transaction, messages: Sequence[ReceivedMessage], delay: int = 0, strict: bool = False) -> None:
    """Return messages to the queue as if they had not been received. `strict`: StaleReceipt if a receipt is stale."""
    for message in messages:
        if not _give_back(tx, message, delay) and strict:
            _raise_if_stale(tx, message.id, "return", or_gone=True)


def give_back_many(tx: Transaction, messages: Sequence[ReceivedMessage]) -> list[int]:
    """Undo receives, and return their ids. Skip stale receipts."""
    return [message.id for message in messages if _give_back(tx, message, 0)]


def postpone_many(tx: Transaction, delays: Sequence[tuple[ReceivedMessage, int]]) -> None:
    """Undo receives that this transaction has made, and delay each message by its own delay, which is above 0."""
    for message, delay in delays:
        undo_receive(tx, [message], delay)


def peek(tx: Transaction, ids: Ranges, limit: int) -> list[QueuedMessage]:
    """Read up to `limit` messages whose ids are in the ranges `ids`, in ascending order."""
    return [queued_message(*row) for row in read_on_sqlite(tx, statements.PEEK, ids, limit, milliseconds(tx.now()))]


def release(tx: Transaction, id: int) -> bool:
    """Make a message visible now, whichever worker has it. Returns whether it exists."""
    if not tx.change(statements.RELEASE, id=id, now=milliseconds(tx.now())):
        return tx.row(statements.EXISTS, id=id) is not None
    _mark_given_back(tx, id)
    return True


def make_due(tx: Transaction, ids: Sequence[int]) -> int:
    """End the delay of the given messages. Returns how many of them were delayed."""
    return tx.change(statements.MAKE_DUE, **listed(ids), now=milliseconds(tx.now()))


def rewrite(tx: Transaction, id: int, payload_type: str, payload_data: str) -> bool:
    """Replace the payload of a message that waits for its first delivery. Returns whether it was replaced."""
    return tx.change(statements.REWRITE, id=id, payload_type=payload_type, payload_data=payload_data) > 0


def delay_until(tx: Transaction, id: int, visible_at: int) -> None:
    """Let a message that waits for its first delivery become due at a time in epoch milliseconds."""
    tx.change(statements.DELAY_UNTIL, id=id, visible_at=visible_at)


def delete(tx: Transaction, id: int) -> bool:
    """Remove a message, whichever worker has it. Returns whether it existed."""
    return tx.change(statements.DELETE, id=id) > 0


def delete_locked(tx: Transaction, ids: Sequence[int]) -> None:
    """Remove messages that this transaction has locked, whichever workers have them."""
    tx.change(statements.DELETE_MANY, **listed(ids))


def purge(tx: Transaction) -> int:
    """Remove all messages. Returns their number."""
    removed = tx.change(statements.PURGE)
    for statement in statements.PURGE_SIDE_TABLES:
        tx.change(statement)
    return removed


def _due(tx: Transaction, now: int, max_messages: int) -> list[int]:
    """Return the ids of the first due messages, in the order of delivery."""
    while True:
        rows = _first_due(tx, now, max_messages)
        if not rows and _refresh(tx, now):
            continue
        if all(message_exists for _, message_exists in rows):
            return [id for id, _ in rows]
        tx.change(statements.FORGET_DELETED, limit=max_messages + 100)


def _first_due(tx: Transaction, now: int, max_messages: int) -> Sequence[Row]:
    """Read the ids of the first due messages, and whether each exists. No rows if `_refresh` has to run first."""
    [(schema_version,)] = tx.rows(READ_SCHEMA_VERSION)
    return tx.rows(statements.DUE, now=now, max_messages=max_messages, schema_version=schema_version)


def _refresh(tx: Transaction, now: int) -> bool:
    """Move the watermark of `redeliveries` to now, if it is in the future or if there are due messages beyond it.

    Returns whether this was necessary, or whether the schema has changed.
    """
    needed = tx.rows(statements.NEEDS_REFRESH, now=now)[0]
    schema_changed, in_future, behind = needed
    if schema_changed:
        tx.require_schema(LOCALQUEUE)
        tx.change(statements.SCHEMA_CHECKED)
    for statement in (
        *(statements.REWIND_WATERMARK if in_future else ()),
        *(statements.ADVANCE_WATERMARK if behind else ()),
    ):
        tx.change(statement, now=now)
    return any(needed)


def _give_back(tx: Transaction, message: ReceivedMessage, delay: int) -> bool:
    """Undo a receive. Returns False if the receipt is stale."""
    binds = {"id": message.id, "receipt": message.receipt_handle.partition(":")[2], "attempt": message.attempt}
    if not tx.change(statements.UNDO_RECEIVE, visible_at=milliseconds(tx.now()) + delay, **binds):
        return False
    expired = message.previous_lease_expired and not delay
    tx.change(statements.MARK_STILL_EXPIRED if expired else statements.MARK_GIVEN_BACK, id=message.id)
    return True


def _mark_given_back(tx: Transaction, id: int) -> None:
    """Remember that the visibility timeout of the latest delivery did not expire."""
    tx.change(statements.FORGET_OUTDATED)
    tx.change(statements.MARK_GIVEN_BACK, id=id)


def _raise_if_stale(tx: Transaction, id: int, operation: str, *, or_gone: bool = False) -> None:
    """After a receipt has matched no row, raise StaleReceipt if the message exists. `or_gone`: also if it is gone."""
    if tx.row(statements.EXISTS, id=id) is not None:
        raise stale_receipt_error(id, operation)
    if or_gone:
        raise gone_error(id, operation)


def _damaged_index_error(id: int) -> FormatError:
    return FormatError(
        "the file is damaged: an index contains a message that the table does not have. Restore a backup or run"
        " REINDEX",
        found=f"no message {id}",
        supported="a SQLite database that passes PRAGMA integrity_check",
        target="localqueue",
    )


def _new_uuid() -> str:
    """Return a random UUID (version 4). `uuid.uuid4` takes more than twice as long."""
    digits = os.urandom(16).hex()
    return f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-a{digits[17:20]}-{digits[20:]}"


def count_ready(tx: Transaction, at_most: int) -> int:
    """Count the messages that are neither in flight nor delayed, up to `at_most`."""
    return int(tx.rows(COUNT_READY, at_most=at_most, now=milliseconds(tx.now()))[0][0])


def lock_message(_tx: Transaction, _id: int) -> None:
    """Do nothing: the write lock is enough."""
