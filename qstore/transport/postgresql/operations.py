"""The transport on PostgreSQL. Workers claim messages of different groups in parallel.

Each `Statement` is a SQLAlchemy `text()` clause, which `Statement.clause` in `backends/sql.py` makes.

Each operation is one statement. Claims and acks lock the row of a group, and publishers take its advisory lock. So
claims and acks do not wait for publishers. Times are epoch seconds of the server's clock.

A group that has no messages keeps its row for a while, and so its position in the round robin of the groups.
`tidy.py` deletes the row.
"""

import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Any

from pydantic import TypeAdapter

from qstore.backends.database.transaction import Row, Transaction
from qstore.backends.database.waits import Available, FirstDue
from qstore.backends.sql import (
    LIMIT_LOCK_WAIT,
    LOCK_TIMEOUT,
    SERVER_NOW,
    AckInsert,
    Statement,
    ack_and_insert,
    as_float,
)
from qstore.errors import StaleLease, StoreBusy
from qstore.queues import states
from qstore.queues.ids import chosen
from qstore.queues.locks import RowLocked
from qstore.queues.peeking import Ranges, read_on_server
from qstore.queues.records import QueuedMessage
from qstore.queues.states import PARKED
from qstore.transport import own_messages
from qstore.transport.interface import gone_error
from qstore.transport.postgresql import claims, dead_letters, statements
from qstore.transport.postgresql.leases import HOLDERS, check_message_is_gone, find_leased
from qstore.transport.postgresql.tidy import tidy, tidy_after_ack, tidy_after_claim, tidy_sometimes
from qstore.transport.records import Lease, queued_message

MAX_REPEATS = 20
"""How often a claim or publish is repeated because its group was changed at the same time."""

MAX_LOCKS = 1000
"""The most groups that a redrive locks one by one. PostgreSQL has memory for a limited number of locks."""

PAUSE = Statement("SELECT pg_sleep(0.002)")

FIRST_DUE = FirstDue(claims.FIRST_DUE, is_relative=True)

SHORT_WAIT = 0.02
"""Seconds that `ack_unless_locked` waits for a locked group. A claim holds its lock for a shorter time."""

COUNT_READY = Statement(f"""
    SELECT count(*) FROM (SELECT 1 FROM {{messages}} WHERE {states.is_backlog(f"(SELECT {SERVER_NOW})")}
      LIMIT CAST(:at_most AS bigint)) AS m
""")

LOCK_MESSAGE = Statement(f"""
    SELECT 1 FROM {{groups}} WHERE group_id = (SELECT group_id FROM {{messages}} WHERE seq = CAST(:id AS bigint))
       AND {LIMIT_LOCK_WAIT} FOR NO KEY UPDATE
""")


def publish(tx: Transaction, group_id: str, event: str, priority: int) -> int:
    """Add a message, and create its group if necessary. Returns the seq."""
    binds = {"group_id": group_id, "event": event, "priority": priority}
    [seq] = _publish(tx, statements.PUBLISH, binds, {"group_ids": [group_id], "priorities": [priority]})
    own_messages.remember(tx, [(seq, group_id)])
    return seq


def publish_many(tx: Transaction, messages: Sequence[tuple[str, str, int]]) -> list[int]:
    """Add messages (group id, event, priority) in order. Returns their seqs."""
    if not messages:
        return []
    groups = _groups([(group_id, priority) for group_id, _, priority in messages])
    binds = {"message_groups": [message[0] for message in messages], "events": [message[1] for message in messages]}
    seqs = _publish(tx, statements.PUBLISH_MANY, groups | binds, groups)
    own_messages.remember(tx, zip(seqs, binds["message_groups"], strict=True))
    return seqs


def claim[EventT](
    tx: Transaction, worker_id: str, visibility: float, min_priority: int, adapter: TypeAdapter[EventT]
) -> Lease[EventT] | None:
    """Lease the first message of the group that was claimed longest ago. Skips groups with a message in flight."""
    return next(iter(claim_many(tx, 1, worker_id, visibility, min_priority, adapter)), None)


def claim_many[EventT](
    tx: Transaction, max_groups: int, worker_id: str, visibility: float, min_priority: int, adapter: TypeAdapter[EventT]
) -> list[Lease[EventT]]:
    """Lease the first message of several groups, as `max_groups` calls of `claim` would."""
    tx.skip_notification()
    is_one = max_groups == 1
    statement = claims.CLAIMS[min_priority] if is_one else claims.claim_statement(max_groups, min_priority)
    binds = {"worker_id": worker_id, "visibility": visibility, "anyway": False}
    skipped = _seqs_that_could_overtake(tx)
    if skipped:
        statement = claims.claim_statement(max_groups, min_priority, skip_seqs=True)
        binds["skipped"] = skipped
    has_made_available = False
    for _ in range(MAX_REPEATS):
        if tx.context.locked_due and not binds["anyway"]:
            despite_due = claims.claim_statement(
                max_groups, min_priority, skip_locked_due=True, skip_seqs=bool(skipped)
            )
            rows = tx.rows(despite_due, **binds)
        else:
            rows = tx.rows(statement, **binds)
        *_, is_outdated, is_due = rows[0]
        if not is_due:
            tx.context.locked_due = 0
        if rows[0][0] is not None:
            tidy_after_claim(tx, len(rows))
            return [_lease(row, worker_id, adapter) for row in rows]
        if is_due and not has_made_available:
            # In a caller's transaction, these groups stay locked until the caller commits.
            limit = 1000 if tx.is_own else max(max_groups, 10)
            # The first run is for all priorities. It may reach its limit before it finds a group for this claim.
            floor = min_priority if binds["anyway"] else 0
            [(was_outdated, has_found)] = tx.rows(claims.MAKE_AVAILABLE, max_groups=limit, min_priority=floor)
            if not has_found:
                tx.context.locked_due = 1
            has_made_available = not was_outdated and floor == min_priority
            binds["anyway"] = True
        elif not is_outdated:
            break
    tidy_sometimes(tx, 0.2)
    return []


def _seqs_that_could_overtake(tx: Transaction) -> list[int]:
    """Return the messages of the caller's transaction before which its snapshot can hide an earlier message."""
    group_ids = set(own_messages.groups_by_seq(tx).values())
    if not group_ids:
        return []
    rows = tx.rows(claims.MAY_HIDE_MESSAGES, group_ids=list(group_ids))
    own_messages.keep_only(tx, {group_id for (group_id,) in rows})  # the next claim need not ask about the others
    return list(own_messages.groups_by_seq(tx))


def undo_claim[EventT](tx: Transaction, lease: Lease[EventT], delay: float = 0, strict: bool = False) -> None:
    """Undo a claim. The delivery does not count as an attempt. `strict`: StaleLease as in `ack_strictly`."""
    with nullcontext() if strict else suppress(StaleLease):
        if delay > 0:
            _update_lease(tx, lease, "return", PARKED, delay)
        elif lease.previous_lease_expired:  # an expired lease, as before the claim
            _update_lease(tx, lease, "return", lease.worker_id, -1, attempts=lease.attempt - 2)
        else:
            _update_lease(tx, lease, "return", None, None)


def give_back_many[EventT](tx: Transaction, leases: Sequence[Lease[EventT]]) -> list[int]:
    """Undo claims, and return their seqs. Skip stale leases, and groups that another transaction has locked."""
    rows = tx.rows(
        statements.GIVE_BACK_MANY,
        seqs=[lease.seq for lease in leases],
        group_ids=[lease.group_id for lease in leases],
        worker_ids=[lease.worker_id for lease in leases],
        lock_expiries=[lease.lock_expiry for lease in leases],
        expired=[lease.seq for lease in leases if lease.previous_lease_expired],
    )
    return [seq for (seq,) in rows]


def postpone_many[EventT](tx: Transaction, delays: Sequence[tuple[Lease[EventT], float]]) -> None:
    """Undo claims that this transaction has made, and delay each message by its own delay, which is above 0."""
    group_ids = [lease.group_id for lease, _ in delays]
    tx.change(statements.POSTPONE_MANY, group_ids=group_ids, delays=[delay for _, delay in delays])


def count_available(tx: Transaction, at_most: int, min_priority: int) -> Available:
    """Count the groups that have a message to claim, and return the seconds until the next message is due."""
    statement = claims.COUNT_PRIORITIES if min_priority else claims.COUNT_AVAILABLE
    [(count, next_in, has_foreign)] = tx.rows(statement, at_most=at_most, min_priority=min_priority)
    if has_foreign:
        tidy(tx)
        [(count, next_in, has_foreign)] = tx.rows(statement, at_most=at_most, min_priority=min_priority)
    if next_in is not None and next_in < 0:  # a claim makes a message available whose delay is over
        return 1, None
    # If publishers have locked the groups of these messages, poll again soon.
    return count, 0.05 if has_foreign and not count else next_in


def ack[EventT](tx: Transaction, lease: Lease[EventT]) -> None:
    """Remove a message. Its group keeps its position in the round robin, also if this was the last message."""
    if not (rows := tx.rows(statements.ACK, **_lease_binds(lease))):
        check_message_is_gone(tx, lease, "ack")
    _notify_of_next_messages(tx, rows)
    tidy_after_ack(tx, 1)


def ack_strictly[EventT](tx: Transaction, lease: Lease[EventT], extra: AckInsert | None = None) -> None:
    """As `ack`, but StaleLease also if the message is gone. `extra`: an INSERT for the same statement."""
    statement = statements.ACK_EXISTING if extra is None else ack_and_insert(statements.ACKED, extra.insert)
    if not (rows := tx.rows(statement, **(extra.binds if extra else {}) | _lease_binds(lease))):
        check_message_is_gone(tx, lease, "ack")
        raise gone_error(lease, "ack")
    _notify_of_next_messages(tx, rows)
    tidy_after_ack(tx, 1)


def ack_many[EventT](
    tx: Transaction, leases: Sequence[Lease[EventT]], strict: bool = False, wait: float | None = None
) -> None:
    """Remove all messages, or none if a lease is stale. `strict`: also none if a message is gone."""
    left = {(lease.seq, lease.group_id, lease.worker_id, lease.lock_expiry): lease for lease in leases}
    deadline = time.monotonic() + (LOCK_TIMEOUT if wait is None else wait)
    while left:
        seqs, group_ids, worker_ids, lock_expiries = (list(column) for column in zip(*left, strict=True))
        binds = {"seqs": seqs, "group_ids": group_ids, "worker_ids": worker_ids, "lock_expiries": lock_expiries}
        were_claimed_together = len(set(zip(worker_ids, lock_expiries, strict=True))) == 1
        statement = statements.ACK_SAME_LEASE if were_claimed_together else statements.ACK_MANY
        if strict:
            statement = statements.ACK_MANY_EXISTING
        rows = tx.rows(statement, **binds, worker_id=worker_ids[0], lock_expiry=lock_expiries[0])
        found = {seq for seq, _ in rows}
        if len(found) == len(left):
            _notify_of_next_messages(tx, rows)
            break
        # Groups are locked by another transaction, messages are gone, or there are two leases for one message.
        tx.free_locks()
        found = find_leased(tx, left.values(), "ack")
        if strict and (gone := [lease for lease in left.values() if lease.seq not in found]):
            raise gone_error(gone[0], "ack")
        if found and time.monotonic() > deadline:
            raise StoreBusy(
                "cannot ack the messages: another transaction has locked one of their groups. Nothing was changed:"
                " repeat the call"
            )
        left = {key: lease for key, lease in left.items() if lease.seq in found}
        tx.rows(PAUSE)
    tidy_after_ack(tx, len(leases))


def ack_unless_locked[EventT](tx: Transaction, leases: Sequence[Lease[EventT]]) -> None:
    """As a strict `ack_many`, but RowLocked if another transaction locks a group for longer than a claim does."""
    try:
        ack_many(tx, leases, strict=True, wait=SHORT_WAIT)
    except StoreBusy as error:
        if len(leases) > 1 or tx.row(statements.TRY_GROUP, group_id=leases[0].group_id) is None:
            raise RowLocked from error
        ack_strictly(tx, leases[0])  # the group is free, so this finds the real cause


def nack[EventT](tx: Transaction, lease: Lease[EventT], delay: float, must_exist: bool = False) -> None:
    """Make a message available again, at once or after the delay."""
    holder, hold = (PARKED, delay) if delay > 0 else (None, None)
    _update_lease(tx, lease, "nack", holder, hold, attempts=lease.attempt, must_exist=must_exist)


def extend[EventT](tx: Transaction, lease: Lease[EventT], visibility: float) -> Lease[EventT]:
    """Extend a lease to `visibility` seconds from now. Returns the new lease."""
    row = _update_lease(tx, lease, "extend", lease.worker_id, visibility)
    return replace(lease, lock_expiry=as_float(row[0]))


def dead_letter[EventT](tx: Transaction, lease: Lease[EventT], reason: str, must_exist: bool = False) -> None:
    """Move a message to the dead letters. Its group continues with the next message."""
    reason = tx.storable(reason)
    if tx.row(dead_letters.DEAD_LETTER, **_lease_binds(lease), attempts=lease.attempt, reason=reason) is None:
        check_message_is_gone(tx, lease, "dead_letter")
        if must_exist:
            raise gone_error(lease, "dead_letter")


def redrive(tx: Transaction, seqs: Sequence[int] | None) -> int:
    """Return the given dead letters, or all for None, to their groups. Returns their number."""
    with tx.atomic():
        found = tx.rows(dead_letters.FIND_DEAD_LETTERS, **chosen(seqs))
        if not found:
            return 0
        groups = _groups([(group_id, priority) for _, group_id, priority in found])
        if len(groups["group_ids"]) > MAX_LOCKS:
            tx.change(dead_letters.LOCK_MESSAGES)
            tx.rows(dead_letters.KEEP_GROUPS, group_ids=groups["group_ids"])
        else:
            tx.rows(statements.LOCK_GROUPS, **groups)
        tx.change(statements.SET_PRIORITIES, **groups)
        [(count,)] = tx.rows(dead_letters.REDRIVE, **chosen([seq for seq, _, _ in found]))
    own_messages.remember(tx, [(seq, group_id) for seq, group_id, _ in found])
    return int(count)


def delete_dead_letters(tx: Transaction, seqs: Sequence[int] | None) -> int:
    """Delete the given dead letters, or all for None. Returns their number."""
    return tx.change(dead_letters.DELETE_DEAD_LETTERS, **chosen(seqs))


def peek[EventT](tx: Transaction, ids: Ranges, limit: int, adapter: TypeAdapter[EventT]) -> list[QueuedMessage[EventT]]:
    """Read up to `limit` messages whose seqs are in the ranges `ids`, in ascending order."""
    return [queued_message(row, adapter) for row in read_on_server(tx, statements.PEEK, ids, limit)]


def release(tx: Transaction, seq: int) -> bool:
    """Make a message available now, whichever worker has it. Returns whether it exists."""
    return tx.change(statements.RELEASE, seq=seq) > 0 or bool(tx.rows(HOLDERS, seqs=[seq]))


def make_due(tx: Transaction, seqs: Sequence[int]) -> int:
    """End the delay of the given messages. Returns how many of them were delayed."""
    return tx.change(statements.MAKE_DUE, **chosen(seqs))


def rewrite(tx: Transaction, seq: int, event: str) -> bool:
    """Replace the payload of a message that waits for its first delivery. Returns whether it was replaced."""
    return tx.change(statements.REWRITE, seq=seq, event=event) > 0


def delete(tx: Transaction, seq: int) -> bool:
    """Remove a message, whichever worker has it. Returns whether it existed."""
    return tx.change(statements.DELETE, seq=seq) > 0


def delete_locked(tx: Transaction, seqs: Sequence[int]) -> None:
    """Remove messages, whichever workers have them. This transaction must have locked their groups."""
    tx.change(statements.DELETE_LOCKED, **chosen(seqs))


def _publish(tx: Transaction, statement: Statement, binds: Mapping[str, Any], groups: Mapping[str, Any]) -> list[int]:
    """Insert messages with PUBLISH or PUBLISH_MANY, and return their ids.

    `groups` has the bind values with their group ids and priorities, for a group whose priority must change first.
    """
    binds = {**binds, "notify": tx.notify_in_send()}
    rows = tx.rows(statement, **binds)
    if not rows:  # a group without messages still has another priority
        with tx.atomic():
            tx.rows(statements.LOCK_GROUPS, **groups)
            for _ in range(MAX_REPEATS):  # workers can empty a group between the two statements
                tx.change(statements.SET_PRIORITIES, **groups)
                if rows := tx.rows(statement, **binds):
                    break
            else:
                raise StoreBusy(
                    "nothing was published: the group kept changing, or a trigger in your database discards new"
                    " messages. If there is no such trigger, repeat the call"
                )
    return [int(seq) for seq, _ in rows]


def _notify_of_next_messages(tx: Transaction, acked: Sequence[Row]) -> None:
    """Let an ack notify only if one of its groups has another message. The worker's own threads may wait for it."""
    if not any(has_next for _, has_next in acked):
        tx.skip_notification()


def _groups(priorities: Sequence[tuple[str, int]]) -> dict[str, list[Any]]:
    """Return each group id with its first priority, in the order in which all writers lock the groups."""
    group_ids, first = zip(*sorted(dict(reversed(priorities)).items()), strict=True)
    return {"group_ids": list(group_ids), "priorities": list(first)}


def _lease[EventT](row: Row, worker_id: str, adapter: TypeAdapter[EventT]) -> Lease[EventT]:
    seq, group_id, event, lock_expiry, tried_seq, attempts, last_worker, *_ = row
    attempt = (attempts if tried_seq == seq else 0) + 1
    has_expired = last_worker not in (None, PARKED)
    return Lease(seq, group_id, worker_id, as_float(lock_expiry), attempt, has_expired, event.encode(), adapter)


def _update_lease[EventT](
    tx: Transaction,
    lease: Lease[EventT],
    operation: str,
    new_holder: str | None,
    hold: float | None,
    attempts: int | None = None,
    must_exist: bool = True,
) -> Any:
    row = tx.row(statements.UPDATE_LEASE, **_lease_binds(lease), new_holder=new_holder, hold=hold, attempts=attempts)
    if row is None:
        check_message_is_gone(tx, lease, operation)
        if must_exist:
            raise gone_error(lease, operation)
    return row


def _lease_binds[EventT](lease: Lease[EventT]) -> dict[str, object]:
    return {
        "seq": lease.seq,
        "group_id": lease.group_id,
        "worker_id": lease.worker_id,
        "lock_expiry": lease.lock_expiry,
    }


def count_ready(tx: Transaction, at_most: int) -> int:
    """Count the messages that are neither in flight nor delayed, up to `at_most`."""
    return int(tx.rows(COUNT_READY, at_most=at_most)[0][0])


def lock_message(tx: Transaction, id: int) -> None:
    """Lock the group of a message until the transaction ends."""
    tx.rows(LOCK_MESSAGE, id=id)
