"""The operations of the queue on PostgreSQL. Receivers work in parallel and skip messages that another one has locked.

Each `Statement` is a SQLAlchemy `text()` clause, which `Statement.clause` in `backends/sql.py` makes.

Times are epoch milliseconds of the server's clock. The column `ready` is false after a delivery, until a nack or
RELEASE_EXPIRED makes the message available again.
"""

from collections.abc import Mapping, Sequence

from qstore.backends.database.transaction import Row, Transaction
from qstore.backends.database.waits import Available, FirstDue
from qstore.backends.postgresql.isolation import is_snapshot_isolated
from qstore.backends.sql import LIMIT_LOCK_WAIT, SERVER_MILLISECONDS, AckInsert, Statement
from qstore.localqueue.interface import Receipt, gone_error, not_held_error, stale_receipt_error
from qstore.localqueue.postgresql import statements
from qstore.localqueue.records import ReceivedMessage, queued_message
from qstore.queues.ids import chosen
from qstore.queues.locks import RowLocked
from qstore.queues.peeking import Ranges, read_on_server
from qstore.queues.records import QueuedMessage

MAX_RELEASES = 5
"""How often a receive runs RELEASE_EXPIRED before it takes messages. Later receives make the others ready."""

FIRST_DUE = FirstDue(statements.FIRST_DUE, is_relative=True)

# Each part of the UNION can use an index.
COUNT_READY = Statement(f"""
    SELECT count(*) FROM (
      SELECT 1 FROM {{messages}} WHERE ready AND visible_at <= (SELECT {SERVER_MILLISECONDS})
      UNION ALL SELECT 1 FROM {{messages}} WHERE NOT ready AND visible_at <= (SELECT {SERVER_MILLISECONDS})
      LIMIT CAST(:at_most AS bigint)) AS m
""")

LOCK_MESSAGE = Statement(f"SELECT 1 FROM {{messages}} WHERE id = CAST(:id AS bigint) AND {LIMIT_LOCK_WAIT} FOR UPDATE")


def send(tx: Transaction, payload_type: str, payload_data: str, delay: int) -> int:
    """Add a message that can be received after a delay. Returns its id."""
    [(id, _)] = tx.rows(
        statements.SEND, payload_type=payload_type, payload_data=payload_data, delay=delay, notify=tx.notify_in_send()
    )
    return int(id)


def send_many(tx: Transaction, payloads: Sequence[tuple[str, str]], delay: int) -> list[int]:
    """Add messages in order, all with the same time. Returns their ids."""
    types = [kind for kind, _ in payloads]
    datas = [data for _, data in payloads]
    rows = tx.rows(
        statements.SEND_MANY, payload_types=types, payload_datas=datas, delay=delay, notify=tx.notify_in_send()
    )
    return sorted(int(id) for id, _ in rows)


def receive(tx: Transaction, max_messages: int, visibility_timeout: int) -> list[ReceivedMessage]:
    """Deliver the first visible messages, each with a new receipt."""
    tx.skip_notification()
    binds = {"max_messages": max_messages, "visibility_timeout": visibility_timeout}
    # RECEIVE finds nothing as long as an open transaction has locked a message whose timeout has expired.
    known = tx.context.locked_due
    rows = _receive_lapsed(tx, binds, at_most=known) if known else []
    statement = statements.RECEIVE if max_messages <= statements.FEW else statements.RECEIVE_MANY
    rows = rows or tx.rows(statement, **binds) or _receive_expired(tx, binds)
    return [
        ReceivedMessage(id, f"{id}:{receipt}", attempt, expired, payload_type.encode(), payload_data.encode(), sent)
        for id, receipt, payload_type, payload_data, attempt, expired, sent in rows
    ]


def count_available(tx: Transaction, at_most: int) -> Available:
    """Count the visible messages, and return the seconds until the next message is due."""
    [(count, next_in)] = tx.rows(statements.COUNT_AVAILABLE, at_most=at_most)
    if next_in is None:
        return count, None
    return (count, next_in / 1000) if next_in > 0 else (count + 1, None)  # a receive makes expired messages ready


def ack(tx: Transaction, receipt: Receipt) -> None:
    """Remove a message, if it still has this receipt."""
    tx.skip_notification()
    id, uuid = receipt
    if not tx.change(statements.ACK, id=id, receipt=uuid):
        _raise_if_stale(tx, id, "ack")


def ack_many(tx: Transaction, receipts: Sequence[Receipt]) -> None:
    """Remove messages, if they still have these receipts. If any message was delivered again, remove none."""
    tx.skip_notification()
    rows = tx.rows(statements.ACK_MANY, ids=[id for id, _ in receipts], receipts=[uuid for _, uuid in receipts])
    for id, is_valid in rows:
        if not is_valid:
            raise stale_receipt_error(id, "ack")
    if is_snapshot_isolated(tx):
        for id in {id for id, _ in receipts} - {id for id, _ in rows}:
            _raise_if_stale(tx, id, "ack")


def ack_strictly(tx: Transaction, receipt: Receipt) -> None:
    """Remove a message. StaleReceipt unless it has this receipt and was not given back."""
    tx.skip_notification()
    id, uuid = receipt
    if not tx.change(statements.ACK_HELD, id=id, receipt=uuid):
        raise not_held_error(id, "ack", exists=_exists(tx, id))


def ack_with_insert(tx: Transaction, receipt: Receipt, extra: AckInsert) -> None:
    """As `ack_strictly`. If the ack succeeds, the same statement runs the INSERT `extra`."""
    tx.skip_notification()
    id, uuid = receipt
    if not tx.change(statements.ack_then(extra.insert), **extra.binds, id=id, receipt=uuid):
        raise not_held_error(id, "ack", exists=_exists(tx, id))


def ack_many_strictly(tx: Transaction, receipts: Sequence[Receipt]) -> None:
    """Remove all messages as `ack_strictly` does, or none. The receipts are distinct."""
    tx.skip_notification()
    ids = [id for id, _ in receipts]
    rows = tx.rows(statements.ACK_MANY_HELD, ids=ids, receipts=[uuid for _, uuid in receipts])
    failed = {id for id, is_valid in rows if not is_valid} | (set(ids) - {id for id, _ in rows})
    for id in ids:
        if id in failed:
            raise not_held_error(id, "ack", exists=_exists(tx, id))


def ack_unless_locked(tx: Transaction, receipts: Sequence[Receipt], extra: AckInsert | None = None) -> None:
    """As `ack_many_strictly`, but RowLocked in place of a wait. `extra`: an INSERT for the same statement."""
    tx.skip_notification()
    ids = [id for id, _ in receipts]
    statement = statements.ACK_MANY_UNLOCKED if extra is None else statements.ack_many_then(extra.insert)
    rows = tx.rows(statement, ids=ids, receipts=[uuid for _, uuid in receipts], **(extra.binds if extra else {}))
    is_valid = dict(map(tuple, rows))
    for id in ids:
        if not is_valid.get(id):
            exists = id in is_valid or _exists(tx, id)
            raise RowLocked if exists and id not in is_valid else not_held_error(id, "ack", exists=exists)


def nack(tx: Transaction, receipt: Receipt, delay: int, must_exist: bool = False) -> None:
    """Make a message visible again after a delay, if it still has this receipt."""
    id, uuid = receipt
    if not tx.change(statements.HIDE, id=id, receipt=uuid, hidden=delay, is_nack=True):
        _raise_if_stale(tx, id, "nack", or_gone=must_exist)


def extend(tx: Transaction, receipt: Receipt, visibility_timeout: int) -> None:
    """Hide a message for longer, if it still has this receipt. StaleReceipt also if the message is gone."""
    id, uuid = receipt
    if not tx.change(statements.HIDE, id=id, receipt=uuid, hidden=visibility_timeout, is_nack=False):
        _raise_if_stale(tx, id, "extend", or_gone=True)


def extend_strictly(
    tx: Transaction, receipt: Receipt, visibility_timeout: int, payload_data: str | None = None
) -> None:
    """Hide a message for longer, and replace its JSON if that is given. StaleReceipt as in `ack_strictly`."""
    id, uuid = receipt
    statement = statements.HIDE_HELD if payload_data is None else statements.HIDE_AND_REWRITE_HELD
    binds = {"hidden": visibility_timeout, "is_nack": False, "payload_data": payload_data}
    if not tx.change(statement, id=id, receipt=uuid, **binds):
        raise not_held_error(id, "extend", exists=_exists(tx, id))


def dead_letter(tx: Transaction, receipt: Receipt, reason: str, must_exist: bool = False) -> None:
    """Move a message to the dead letters, if it still has this receipt."""
    id, uuid = receipt
    if not tx.change(statements.DEAD_LETTER, id=id, receipt=uuid, reason=tx.storable(reason)):
        _raise_if_stale(tx, id, "dead_letter", or_gone=must_exist)


def redrive(tx: Transaction, ids: Sequence[int] | None) -> int:
    """Return the given dead letters, or all for None, to the queue. Returns their number."""
    return tx.change(statements.REDRIVE, **chosen(ids))


def delete_dead_letters(tx: Transaction, ids: Sequence[int] | None) -> int:
    """Delete the given dead letters, or all for None. Returns their number."""
    return tx.change(statements.DELETE_DEAD_LETTERS, **chosen(ids))


def undo_receive(tx: Transaction, messages: Sequence[ReceivedMessage], delay: int = 0, strict: bool = False) -> None:
    """Return messages to the queue as if they had not been received. `strict`: StaleReceipt if a receipt is stale."""
    for message in sorted(messages, key=lambda message: message.id):
        is_returned = tx.change(
            statements.UNDO_RECEIVE,
            id=message.id,
            receipt=message.receipt_handle.partition(":")[2],
            attempt=message.attempt,
            has_expired=message.previous_lease_expired and not delay,
            delay=delay,
        )
        if strict and not is_returned:
            _raise_if_stale(tx, message.id, "return", or_gone=True)


def give_back_many(tx: Transaction, messages: Sequence[ReceivedMessage]) -> list[int]:
    """Undo receives, and return their ids. Skip stale receipts, and rows that another transaction has locked."""
    rows = tx.rows(
        statements.GIVE_BACK_MANY,
        ids=[message.id for message in messages],
        receipts=[message.receipt_handle.partition(":")[2] for message in messages],
        attempts=[message.attempt for message in messages],
        expired=[message.id for message in messages if message.previous_lease_expired],
    )
    return [id for (id,) in rows]


def postpone_many(tx: Transaction, delays: Sequence[tuple[ReceivedMessage, int]]) -> None:
    """Undo receives that this transaction has made, and delay each message by its own delay, which is above 0."""
    tx.change(
        statements.POSTPONE_MANY, ids=[message.id for message, _ in delays], delays=[delay for _, delay in delays]
    )


def peek(tx: Transaction, ids: Ranges, limit: int) -> list[QueuedMessage]:
    """Read up to `limit` messages whose ids are in the ranges `ids`, in ascending order."""
    return [queued_message(*row) for row in read_on_server(tx, statements.PEEK, ids, limit)]


def release(tx: Transaction, id: int) -> bool:
    """Make a message visible now, whichever worker has it. Returns whether it exists."""
    return tx.change(statements.RELEASE, id=id) > 0 or tx.row(statements.EXISTS, id=id) is not None


def make_due(tx: Transaction, ids: Sequence[int]) -> int:
    """End the delay of the given messages. Returns how many of them were delayed."""
    return tx.change(statements.MAKE_DUE, **chosen(ids))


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
    tx.change(statements.DELETE_LOCKED, **chosen(ids))


def purge(tx: Transaction) -> int:
    """Remove all messages. Returns their number."""
    return tx.change(statements.PURGE)


def _receive_expired(tx: Transaction, binds: Mapping[str, int]) -> Sequence[Row]:
    """Receive again, including the messages whose delay or visibility timeout is over."""
    if not tx.is_own:  # RELEASE_EXPIRED would lock all of them until the caller commits
        return _receive_lapsed(tx, binds)
    releases = 0
    while True:
        releases += 1
        [(changed, was_outdated, has_messages)] = tx.rows(statements.RELEASE_EXPIRED)
        has_more = changed == statements.MAX_RELEASED
        if not has_more or releases >= MAX_RELEASES:
            rows = _receive_lapsed(tx, binds) if has_messages else []
            if rows or not (was_outdated or has_more):
                return rows


def _receive_lapsed(
    tx: Transaction, binds: Mapping[str, int], at_most: int = statements.MAX_RELEASED - 1
) -> Sequence[Row]:
    """Run RECEIVE_LAPSED. If it sees 1 to `at_most` expired timeouts, the next receive tries this statement first."""
    rows = tx.rows(statements.RECEIVE_LAPSED, **binds)
    lapsed = rows[0][-1] if rows else 0
    tx.context.locked_due = lapsed if lapsed <= at_most else 0
    return [row[:-1] for row in rows]


def _raise_if_stale(tx: Transaction, id: int, operation: str, *, or_gone: bool = False) -> None:
    """After a receipt has matched no row, raise StaleReceipt if the message exists. `or_gone`: also if it is gone."""
    if _exists(tx, id):
        raise stale_receipt_error(id, operation)
    if or_gone:
        raise gone_error(id, operation)


def _exists(tx: Transaction, id: int) -> bool:
    """Whether a message exists. StoreBusy if it has changed since the snapshot of the caller's transaction."""
    if is_snapshot_isolated(tx) and tx.change(statements.LOCK, id=id):
        tx.change(statements.UNLOCK, id=id)
    return tx.row(statements.EXISTS, id=id) is not None


def count_ready(tx: Transaction, at_most: int) -> int:
    """Count the messages that are neither in flight nor delayed, up to `at_most`."""
    return int(tx.rows(COUNT_READY, at_most=at_most)[0][0])


def lock_message(tx: Transaction, id: int) -> None:
    """Lock a message until the transaction ends."""
    tx.rows(LOCK_MESSAGE, id=id)
