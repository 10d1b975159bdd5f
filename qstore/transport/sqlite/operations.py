"""The operations of the transport on SQLite. Each operation has the write lock from its start.

Each `Statement` is a SQLAlchemy `text()` clause, which `Statement.clause` in `backends/sql.py` makes.

Times are epoch seconds.
"""

from collections.abc import Sequence
from dataclasses import replace

from pydantic import TypeAdapter

from qstore.backends.database.transaction import Transaction
from qstore.backends.database.waits import Available, FirstDue
from qstore.backends.sql import READ_SCHEMA_VERSION, Statement
from qstore.formats import TRANSPORT
from qstore.queues import states
from qstore.queues.ids import listed
from qstore.queues.peeking import Ranges, read_on_sqlite
from qstore.queues.records import QueuedMessage
from qstore.queues.states import PARKED
from qstore.transport.interface import gone_error, overtaken_error, stale_error
from qstore.transport.records import Lease, queued_message
from qstore.transport.sqlite import statements

FIRST_DUE = FirstDue(statements.FIRST_DUE, is_relative=False)

COUNT_READY = Statement(f"""
    SELECT count(*) FROM (SELECT 1 FROM {{messages}} WHERE {states.is_backlog(":now")}
      LIMIT CAST(:at_most AS bigint)) AS m
""")


def publish(tx: Transaction, group_id: str, event: str, priority: int) -> int:
    """Add a message, and its group if there is none. Returns the seq."""
    # The group first: then its entry in the index of `group_schedule` is written once.
    if tx.last_group != group_id:
        tx.change(statements.PUBLISH_GROUP, group_id=group_id, priority=priority, now=tx.now())
        tx.last_group = group_id
    return tx.insert(statements.PUBLISH, group_id=group_id, event=event)


def publish_many(tx: Transaction, messages: Sequence[tuple[str, str, int]]) -> list[int]:
    """Add messages (group id, event, priority) in order. Returns their seqs."""
    priorities = dict[str, int]()
    for group_id, _, priority in messages:
        priorities.setdefault(group_id, priority)
    tx.batch(statements.PUBLISH_GROUPS, list(priorities.items()), tx.now())
    return sorted([seq for (seq,) in tx.batch(statements.PUBLISH_MANY, [message[:2] for message in messages])])


def claim[EventT](
    tx: Transaction,
    worker_id: str,
    visibility: float,
    min_priority: int,
    adapter: TypeAdapter[EventT],
    now: float | None = None,
) -> Lease[EventT] | None:
    """Lease the first message of the group that was claimed longest ago, among groups with nothing in flight."""
    if now is None:
        now = tx.now()
    [(schema_version,)] = tx.rows(READ_SCHEMA_VERSION)
    binds = {"now": now, "min_priority": min_priority, "schema_version": schema_version}
    row = tx.row(statements.NEXT, **binds)
    if row is None and _refresh_schedule(tx, now):
        row = tx.row(statements.NEXT, **binds)
    if row is None:
        return None
    seq, group_id, event, has_expired, attempts = row
    lock_expiry = now + visibility
    # The message first: then its group waits for the lock, and the new last_claimed_at does not change the index.
    tx.change(statements.CLAIM_MESSAGE, worker_id=worker_id, lock_expiry=lock_expiry, seq=seq)
    is_replaced = min_priority > 0 and tx.change(statements.CLAIM_GROUP_OUT_OF_TURN, now=now, group_id=group_id) > 0
    if not is_replaced:
        tx.change(statements.CLAIM_GROUP, now=now, group_id=group_id)
    if has_expired or (is_replaced and attempts):  # with PRAGMA recursive_triggers, REPLACE forgets the attempts
        tx.change(statements.SET_ATTEMPTS, seq=seq, group_id=group_id, attempts=attempts)
    group = group_id.decode(errors="surrogateescape")
    return Lease(seq, group, worker_id, lock_expiry, attempts + 1, has_expired == 1, event, adapter)


def claim_many[EventT](
    tx: Transaction,
    max_groups: int,
    worker_id: str,
    visibility: float,
    min_priority: int,
    adapter: TypeAdapter[EventT],
) -> list[Lease[EventT]]:
    """Lease the first message of several groups, as `max_groups` calls of `claim` would."""
    leases = list[Lease[EventT]]()
    now = tx.now()  # the same for all: otherwise a short lease could expire before the last message is claimed
    while len(leases) < max_groups:
        lease = claim(tx, worker_id, visibility, min_priority, adapter, now)
        if lease is None:
            break
        leases.append(lease)
    return leases


def undo_claim[EventT](tx: Transaction, lease: Lease[EventT], delay: float = 0, strict: bool = False) -> None:
    """Undo a claim. The delivery does not count as an attempt. `strict`: StaleLease as in `ack_strictly`."""
    is_returned = _update_lease(tx, lease, PARKED, tx.now() + delay) if delay > 0 else _give_back(tx, lease)
    if strict and not is_returned:
        _raise_if_stale(tx, lease, "return")
        raise gone_error(lease, "return")


def give_back_many[EventT](tx: Transaction, leases: Sequence[Lease[EventT]]) -> list[int]:
    """Undo claims, and return their seqs. Skip stale leases."""
    return [lease.seq for lease in leases if _give_back(tx, lease)]


def postpone_many[EventT](tx: Transaction, delays: Sequence[tuple[Lease[EventT], float]]) -> None:
    """Undo claims that this transaction has made, and delay each message by its own delay, which is above 0."""
    for lease, delay in delays:
        undo_claim(tx, lease, delay)


def count_available(tx: Transaction, at_most: int, min_priority: int) -> Available:
    """Count the groups that have a message to claim, and return the seconds until the next message is due."""
    now = tx.now()
    if any(tx.rows(statements.NEEDS_REFRESH, now=now)[0]):
        return 1, None  # the next claim updates `group_schedule`
    [(count, locked_until)] = tx.rows(statements.AVAILABLE, at_most=at_most, min_priority=min_priority)
    return count, None if locked_until is None else locked_until - now


def ack[EventT](tx: Transaction, lease: Lease[EventT]) -> None:
    """Remove a message, and its group if it was the last one."""
    if not _remove(tx, lease):
        _raise_if_stale(tx, lease, "ack")


def ack_strictly[EventT](tx: Transaction, lease: Lease[EventT]) -> None:
    """As `ack`, but StaleLease also if the message is gone."""
    if not _remove(tx, lease):
        _raise_if_stale(tx, lease, "ack")
        raise gone_error(lease, "ack")


def ack_many[EventT](tx: Transaction, leases: Sequence[Lease[EventT]], strict: bool = False) -> None:
    """Remove all messages, or none if a lease is stale. `strict`: also none if a message is gone."""
    stored = {row[0]: (row[1], row[2]) for row in tx.batch(statements.LEASES, [(lease.seq,) for lease in leases])}
    for lease in leases:
        if stored.get(lease.seq) != (lease.worker_id.encode(), lease.lock_expiry):
            if lease.seq in stored:
                _raise_if_stale(tx, lease, "ack")
            if strict:
                raise gone_error(lease, "ack")
    tx.batch(statements.ACK_MANY, [(seq,) for seq in stored])
    groups = dict.fromkeys(lease.group_id for lease in leases if lease.seq in stored)
    tx.batch(statements.ACK_GROUPS, [(group_id.encode(errors="surrogateescape"),) for group_id in groups])


def nack[EventT](tx: Transaction, lease: Lease[EventT], delay: float, must_exist: bool = False) -> None:
    """Make a message available again, at once or after the delay."""
    until = tx.now() + delay if delay > 0 else None
    if _update_lease(tx, lease, None if until is None else PARKED, until):
        _set_attempts(tx, lease, lease.attempt)
    else:
        _raise_if_stale(tx, lease, "nack")
        if must_exist:
            raise gone_error(lease, "nack")


def extend[EventT](tx: Transaction, lease: Lease[EventT], visibility: float) -> Lease[EventT]:
    """Extend a lease to `visibility` seconds from now. Returns the new lease."""
    now = tx.now()
    lock_expiry = now + visibility
    if lease.lock_expiry < now and tx.row(statements.OTHER_IN_FLIGHT, seq=lease.seq, now=now) is not None:
        raise overtaken_error(lease, "extend")
    if not _update_lease(tx, lease, lease.worker_id, lock_expiry):
        _raise_if_stale(tx, lease, "extend")
        raise gone_error(lease, "extend")
    return replace(lease, lock_expiry=lock_expiry)


def dead_letter[EventT](tx: Transaction, lease: Lease[EventT], reason: str, must_exist: bool = False) -> None:
    """Move a message to the dead letters. Its group continues with the next message."""
    fence = {"seq": lease.seq, "worker_id": lease.worker_id, "lock_expiry": lease.lock_expiry}
    if tx.change(statements.DEAD_LETTER, **fence, attempts=lease.attempt, reason=reason, now=tx.now()):
        tx.change(statements.FORGET_ATTEMPTS, seq=lease.seq, group_id=lease.group_id.encode(errors="surrogateescape"))
        ack(tx, lease)
    else:
        _raise_if_stale(tx, lease, "dead_letter")
        if must_exist:
            raise gone_error(lease, "dead_letter")


def redrive(tx: Transaction, seqs: Sequence[int] | None) -> int:
    """Return the given dead letters, or all for None, to their groups. Returns their number."""
    is_list = seqs is not None
    binds = listed(seqs)
    tx.change(statements.REDRIVE_GROUPS[is_list], **binds, now=tx.now())
    return delete_dead_letters(tx, [seq for (seq,) in tx.rows(statements.REDRIVE[is_list], **binds)])


def delete_dead_letters(tx: Transaction, seqs: Sequence[int] | None) -> int:
    """Delete the given dead letters, or all for None. Returns their number."""
    return tx.change(statements.DELETE_DEAD_LETTERS[seqs is not None], **listed(seqs))


def peek[EventT](tx: Transaction, ids: Ranges, limit: int, adapter: TypeAdapter[EventT]) -> list[QueuedMessage[EventT]]:
    """Read up to `limit` messages whose seqs are in the ranges `ids`, in ascending order."""
    return [queued_message(row, adapter) for row in read_on_sqlite(tx, statements.PEEK, ids, limit, tx.now())]


def release(tx: Transaction, seq: int) -> bool:
    """Make a message available now, whichever worker has it. Returns whether it exists."""
    now = tx.now()
    tx.change(statements.COUNT_RELEASED, seq=seq, now=now)
    return tx.change(statements.RELEASE, seq=seq, now=now) > 0 or tx.row(statements.GROUP, seq=seq) is not None


def make_due(tx: Transaction, seqs: Sequence[int]) -> int:
    """End the delay of the given messages. Returns how many of them were delayed."""
    return tx.change(statements.MAKE_DUE, **listed(seqs), now=tx.now())


def rewrite(tx: Transaction, seq: int, event: str) -> bool:
    """Replace the payload of a message that waits for its first delivery. Returns whether it was replaced."""
    return tx.change(statements.REWRITE, seq=seq, event=event) > 0


def delete(tx: Transaction, seq: int) -> bool:
    """Remove a message, whichever worker has it. Returns whether it existed."""
    row = tx.row(statements.GROUP, seq=seq)
    if row is None:
        return False
    tx.change(statements.DELETE, seq=seq)
    tx.change(statements.ACK_GROUP, group_id=row[0])
    return True


def delete_locked(tx: Transaction, seqs: Sequence[int]) -> None:
    """Remove messages, whichever workers have them, and the groups that have no others."""
    groups = dict.fromkeys(group_id for (group_id,) in tx.rows(statements.DELETE_MANY, **listed(seqs)))
    tx.batch(statements.ACK_GROUPS, [(group_id,) for group_id in groups])


def _refresh_schedule(tx: Transaction, now: float) -> bool:
    """Update `group_schedule` if the schema has changed, a lock has expired or the clock went back.

    Returns whether this was necessary.
    """
    needed = tx.rows(statements.NEEDS_REFRESH, now=now)[0]
    schema_changed, clock_went_back, lock_expired = needed
    if schema_changed:
        tx.require_schema(TRANSPORT)
        if not tx.change(statements.SCHEMA_CHECKED):  # another program has emptied the table
            for statement in statements.REBUILD:
                tx.change(statement)
            return _refresh_schedule(tx, now)
    for statement in (
        *(statements.CORRECT_CLOCK if clock_went_back else ()),
        *(statements.REFRESH if clock_went_back or lock_expired else ()),
    ):
        tx.change(statement, now=now)
    return any(needed)


def _remove[EventT](tx: Transaction, lease: Lease[EventT]) -> bool:
    if not tx.change(statements.ACK, seq=lease.seq, worker_id=lease.worker_id, lock_expiry=lease.lock_expiry):
        return False
    tx.change(statements.ACK_GROUP, group_id=lease.group_id.encode(errors="surrogateescape"))
    return True


def _give_back[EventT](tx: Transaction, lease: Lease[EventT]) -> int:
    if not lease.previous_lease_expired:
        return _update_lease(tx, lease, None, None)
    if is_returned := _update_lease(tx, lease, lease.worker_id, tx.now() - 1):  # expired, as before the claim
        _set_attempts(tx, lease, lease.attempt - 2)
    return is_returned


def _update_lease[EventT](
    tx: Transaction, lease: Lease[EventT], locked_by: str | None, lock_expiry: float | None
) -> int:
    return tx.change(
        statements.UPDATE_LEASE,
        seq=lease.seq,
        worker_id=lease.worker_id,
        lock_expiry=lease.lock_expiry,
        new_locked_by=locked_by,
        new_lock_expiry=lock_expiry,
    )


def _set_attempts[EventT](tx: Transaction, lease: Lease[EventT], attempts: int) -> None:
    """Store how many deliveries of a message have ended."""
    group_id = lease.group_id.encode(errors="surrogateescape")
    tx.change(statements.SET_ATTEMPTS, seq=lease.seq, group_id=group_id, attempts=attempts)


def _raise_if_stale[EventT](tx: Transaction, lease: Lease[EventT], operation: str) -> None:
    """After a lease has matched no row, raise StaleLease if the message exists, because it has another lease."""
    row = tx.row(statements.HOLDER, seq=lease.seq)
    if row is not None:
        holder, until = row
        locked_by = holder and holder.decode(errors="replace")
        ended = None
        if locked_by == lease.worker_id:
            group_id = lease.group_id.encode(errors="surrogateescape")
            [ended] = tx.row(statements.ATTEMPTS, seq=lease.seq, group_id=group_id) or [0]
        raise stale_error(lease, operation, locked_by, until, ended)


def count_ready(tx: Transaction, at_most: int) -> int:
    """Count the messages that are neither in flight nor delayed, up to `at_most`."""
    return int(tx.rows(COUNT_READY, at_most=at_most, now=tx.now())[0][0])


def lock_message(_tx: Transaction, _id: int) -> None:
    """Do nothing: the write lock is enough."""
