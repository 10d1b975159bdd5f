"""The transport on MySQL and MariaDB. An operation locks the rows of its groups and messages, and decides in Python.

`publish`, `claim` and `ack` first try their usual case with conditions in SQL, which saves round trips.

The statements are `text()` clauses in `statements.py`. Times are epoch seconds of the server's clock. A group
that has no messages keeps its row for a while, and so its position in the round robin of the groups.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby
from operator import attrgetter, itemgetter
from typing import Any

from pydantic import TypeAdapter

from qstore.backends.database.cooldown import note_send
from qstore.backends.database.transaction import Row, Transaction
from qstore.backends.database.waits import Available, FirstDue
from qstore.backends.mysql.sql import in_parts, listed
from qstore.backends.mysql.transaction import on_mysql
from qstore.errors import StaleLease
from qstore.queues import mysql as shared
from qstore.queues.locks import RowLocked
from qstore.queues.mysql_locks import locked_among
from qstore.queues.peeking import Ranges
from qstore.queues.records import QueuedMessage
from qstore.queues.states import PARKED
from qstore.transport import own_messages
from qstore.transport.interface import gone_error, overtaken_error, stale_error
from qstore.transport.mysql import groups, statements
from qstore.transport.mysql.groups import Group
from qstore.transport.records import Lease, queued_message

SPARE = 32
"""How many more groups a claim reads than it needs, because other claims have locked some."""

MOST_OUTDATED = 1000
"""The most groups whose delay a claim ends. In a caller's transaction, it ends few, because they stay locked."""

FIRST_DUE = FirstDue(statements.FIRST_DUE, is_relative=True)


def publish(tx: Transaction, group_id: str, event: str, priority: int) -> int:
    """Add a message, and create its group if necessary. Returns the seq."""
    note_send(tx.context.names)
    group = group_id.encode()
    # With a lock on the table, a publisher that waits for a caller's gap lock would hold back all other publishers.
    if tx.is_own and not on_mysql(tx).server.locks_table_for_ids:
        seq = tx.insert(statements.PUBLISH_TO_KNOWN_GROUP, group_id=group, event=event, priority=priority)
        if seq:
            return seq
    with tx.atomic():
        new_groups = groups.lock_for_publishing(tx, [(group, priority)])
        seq = tx.insert(statements.PUBLISH, group_id=group, event=event)
        groups.add(tx, new_groups, [(group, seq)])
    own_messages.remember(tx, [(seq, group_id)])
    return seq


def publish_many(tx: Transaction, messages: Sequence[tuple[str, str, int]]) -> list[int]:
    """Add messages (group id, event, priority) in order. Returns their seqs."""
    note_send(tx.context.names)
    rows = [(group_id.encode(), event) for group_id, event, _ in messages]
    new_groups = groups.lock_for_publishing(tx, [(group_id.encode(), priority) for group_id, _, priority in messages])
    seqs = on_mysql(tx).insert_many(statements.PUBLISH_MANY, rows)
    groups.add(tx, new_groups, [(group, seq) for (group, _), seq in zip(rows, seqs, strict=True)])
    own_messages.remember(tx, zip(seqs, (group_id for group_id, _, _ in messages), strict=True))
    return seqs


def claim[EventT](
    tx: Transaction, worker_id: str, visibility: float, min_priority: int, adapter: TypeAdapter[EventT]
) -> Lease[EventT] | None:
    """Lease the first message of the group that was claimed longest ago, among groups with nothing in flight."""
    leases = claim_many(tx, 1, worker_id, visibility, min_priority, adapter)
    return leases[0] if leases else None


def claim_many[EventT](
    tx: Transaction, max_groups: int, worker_id: str, visibility: float, min_priority: int, adapter: TypeAdapter[EventT]
) -> list[Lease[EventT]]:
    """Lease the first message of several groups, as `max_groups` calls of `claim` would.

    A claim ends with the first candidates that give a lease. But if it has joined a transaction of qstore, it reads on
    until no further group is free, because a worker that parks a backlog takes a short batch for the backlog's end.
    """
    is_joined_to_own = on_mysql(tx).is_in_own and not tx.is_own
    enough = max_groups if is_joined_to_own else 1
    leases: list[Lease[EventT]] = []
    tried: set[bytes] = set()
    limit = max_groups + SPARE
    # A caller's snapshot can hide the first message of a group. A server that refuses newer rows would fail this
    # statement, even under READ COMMITTED, whenever another claim has just taken one of its candidates.
    if tx.is_own and not on_mysql(tx).server.refuses_newer_rows:
        messages = tx.rows(statements.TRY_NEXT_MESSAGES, min_priority=min_priority, limit=limit, max_groups=max_groups)
        leases = _lease(tx, messages, worker_id, visibility, adapter)
    while len(leases) < enough:
        missing = max_groups - len(leases)
        candidates = _next_in_turn(tx, min_priority, limit, max_groups)
        untried = [group_id for group_id in candidates if group_id not in tried]
        rows = tx.rows(statements.TRY_FREE_GROUPS, keys=listed(untried), limit=missing) if untried else ()
        if rows:
            locked = {row[0]: Group(*row) for row in rows}
            tried.update(locked)
            messages = _with_ended_deliveries(_try_first_messages(tx, locked), locked)
            leases += _lease(tx, messages, worker_id, visibility, adapter)
        elif len(candidates) == limit:  # other transactions have all of them
            limit *= 8
        else:
            break
    groups.tidy_sometimes(tx, len(leases))
    return leases


def _next_in_turn(tx: Transaction, min_priority: int, limit: int, max_groups: int) -> list[bytes]:
    """Return the groups with a message to claim, in their order. This first ends the delays that are over."""
    most_outdated = MOST_OUTDATED if tx.is_own else max_groups + SPARE
    binds = {"min_priority": min_priority, "limit": limit}
    rows = tx.rows(statements.CANDIDATES, most_outdated=most_outdated, **binds)
    outdated = groups.lock(tx, [group_id for is_outdated, group_id, *_ in rows if is_outdated], statements.TRY_GROUPS)
    if outdated:
        tx.change(statements.REFRESH, keys=listed(outdated))
        rows = tx.rows(statements.CANDIDATES, most_outdated=0, **binds)
    turns = [(claimed_at, head, group_id) for is_outdated, group_id, claimed_at, head in rows if not is_outdated]
    return [group_id for _, _, group_id in sorted(turns)]


def _with_ended_deliveries(messages: Sequence[Row], locked: dict[bytes, Group]) -> list[Row]:
    """Add a column to the row of each message: how many of its deliveries have ended."""
    return [(seq, group_id, *rest, locked[group_id].ended_deliveries(seq)) for seq, group_id, *rest in messages]


def _lease[EventT](
    tx: Transaction, messages: Sequence[Row], worker_id: str, visibility: float, adapter: TypeAdapter[EventT]
) -> list[Lease[EventT]]:
    """Lease the locked first messages of locked groups. The rows have the columns of `TRY_NEXT_MESSAGES`."""
    if not messages:
        return []
    *_, now, _ = messages[0]
    leases = []
    for seq, group_id, event, last_holder, _, ended_before in messages:
        has_expired = last_holder not in (None, PARKED)
        ended = ended_before + 1 if has_expired else ended_before
        if has_expired:
            tx.change(statements.SET_ATTEMPTS, group_id=group_id, seq=seq, attempts=ended)
        name = group_id.decode(errors="surrogateescape")
        leases.append(Lease(seq, name, worker_id, now + visibility, ended + 1, has_expired, event.encode(), adapter))
    _hold(tx, [lease.seq for lease in leases], worker_id, now + visibility, claimed_at=now)
    return leases


def _try_first_messages(tx: Transaction, locked: dict[bytes, Group]) -> Sequence[Row]:
    """Lock and read the first message of each group, unless another transaction has locked or deleted it."""
    own_groups = own_messages.groups_by_seq(tx)
    if not own_groups:
        return tx.rows(statements.TRY_FIRST_MESSAGES, keys=listed(locked))
    seqs = []  # before a message of this transaction, the snapshot can hide others
    for (seq,) in tx.rows(statements.FIRST_MESSAGES, keys=listed(locked)):
        if seq in own_groups:
            group_id = own_groups[seq].encode(errors="surrogateescape")
            seqs += [first for (first,) in tx.rows(statements.LOCK_FIRST_MESSAGE, group_id=group_id)]
        elif seq is not None:
            seqs.append(seq)
    return tx.rows(statements.TRY_MESSAGES, keys=listed(seqs))


def count_available(tx: Transaction, at_most: int, min_priority: int) -> Available:
    """Count the groups that have a message to claim, and return the seconds until the next message is due."""
    [(count, next_in)] = tx.rows(statements.COUNT_AVAILABLE, at_most=at_most, min_priority=min_priority)
    if next_in < 0:
        return count + 1, None
    return count, None if next_in > statements.NEVER / 2 else next_in


def count_ready(tx: Transaction, at_most: int) -> int:
    """Count the messages that are neither in flight nor delayed, up to `at_most`."""
    return int(tx.rows(statements.COUNT_READY, at_most=at_most)[0][0])


def ack[EventT](tx: Transaction, lease: Lease[EventT]) -> None:
    """Remove a message. Its group keeps its position in the round robin, also if this was the last message."""
    was_deleted = _delete_if_leased(tx, lease)
    if not was_deleted:
        ack_many(tx, [lease])


def ack_strictly[EventT](tx: Transaction, lease: Lease[EventT]) -> None:
    """As `ack`, but StaleLease also if the message is gone."""
    was_deleted = _delete_if_leased(tx, lease)
    if not was_deleted:
        ack_many(tx, [lease], strict=True)


def _delete_if_leased(tx: Transaction, lease: Lease[Any]) -> bool:
    """Free the group and delete the message, if their rows have this lease. Returns whether the message was deleted.

    If another program has changed only the message, this frees the group. The rollback after StaleLease undoes that.
    """
    if not math.isfinite(lease.lock_expiry):  # the drivers cannot send it
        return False
    group_id = lease.group_id.encode(errors="surrogateescape")
    binds = {"seq": lease.seq, "holder": lease.worker_id, "until": lease.lock_expiry}
    freed = tx.change(statements.FREE_LEASED_GROUP, group_id=group_id, **binds)
    if not freed:
        return False
    return tx.change(statements.DELETE_LEASED, **binds) > 0


def ack_many[EventT](tx: Transaction, leases: Sequence[Lease[EventT]], strict: bool = False) -> None:
    """Remove all messages, or none if a lease is stale. `strict`: also none if a message is gone."""
    _delete_heads(tx, _lock_leased(tx, leases, "ack", must_exist=strict))


def nack[EventT](tx: Transaction, lease: Lease[EventT], delay: float, must_exist: bool = False) -> None:
    """Make a message available again, at once or after the delay."""
    for group in _lock_leased(tx, [lease], "nack", must_exist=must_exist):
        _delay(tx, lease.seq, delay)
        tx.change(statements.SET_ATTEMPTS, group_id=group.id, seq=lease.seq, attempts=lease.attempt)


def extend[EventT](tx: Transaction, lease: Lease[EventT], visibility: float) -> Lease[EventT]:
    """Extend a lease to `visibility` seconds from now. Returns the new lease."""
    _lock_leased(tx, [lease], "extend", must_exist=True)
    until = tx.now() + visibility
    _hold(tx, [lease.seq], lease.worker_id, until)
    return replace(lease, lock_expiry=until)


def undo_claim[EventT](tx: Transaction, lease: Lease[EventT], delay: float = 0, strict: bool = False) -> None:
    """Undo a claim. The delivery does not count as an attempt. `strict`: StaleLease as in `ack_strictly`."""
    try:
        [group] = _lock_leased(tx, [lease], "return", must_exist=True)
    except StaleLease:
        if strict:
            raise
        return
    if lease.previous_lease_expired and delay <= 0:  # restore an expired lease, which the next claim counts again
        _hold(tx, [lease.seq], lease.worker_id, tx.now() - 1)
        tx.change(statements.SET_ATTEMPTS, group_id=group.id, seq=lease.seq, attempts=lease.attempt - 2)
    else:
        _delay(tx, lease.seq, delay)


def give_back_many(tx: Transaction, leases: Sequence[Lease[Any]]) -> list[int]:
    """Undo claims, and return their seqs. Skip stale leases and locked messages."""
    held, _ = _held_and_locked(tx, leases)
    for lease in held:
        if lease.previous_lease_expired:
            undo_claim(tx, lease)
    _hold(tx, [lease.seq for lease in held if not lease.previous_lease_expired], None, None)
    return [lease.seq for lease in held]


def postpone_many[EventT](tx: Transaction, delays: Sequence[tuple[Lease[EventT], float]]) -> None:
    """Undo claims that this transaction has made, and delay each message by its own delay, which is above 0."""
    now = tx.now()
    for delay, pairs in groupby(delays, itemgetter(1)):
        _hold(tx, [lease.seq for lease, _ in pairs], PARKED, now + delay)


def ack_unless_locked(tx: Transaction, leases: Sequence[Lease[Any]]) -> None:
    """A strict `ack_many` that raises RowLocked in place of a wait."""
    locked = locked_among(tx, "seq", [lease.seq for lease in leases])
    if locked:
        raise RowLocked
    ack_many(tx, leases, strict=True)


def renew_unlocked(tx: Transaction, leases: Sequence[Lease[Any]], seconds: float) -> dict[int, Lease[Any] | None]:
    """Renew leases. Returns them by seq, with None for a locked message, and without stale ones."""
    held, locked = _held_and_locked(tx, leases)
    until = tx.now() + seconds
    shorter = [lease for lease in held if lease.lock_expiry < until]
    for worker_id, of_worker in groupby(shorter, attrgetter("worker_id")):
        _hold(tx, [lease.seq for lease in of_worker], worker_id, until)
    renewed = {lease.seq: replace(lease, lock_expiry=max(until, lease.lock_expiry)) for lease in held}
    return dict.fromkeys(locked) | renewed


def _held_and_locked(tx: Transaction, leases: Sequence[Lease[Any]]) -> tuple[list[Lease[Any]], set[int]]:
    """Lock and return the valid leases. Also returns the seqs that other transactions have locked."""
    locked = locked_among(tx, "seq", [lease.seq for lease in leases])
    free = [lease for lease in leases if lease.seq not in locked]
    stored = {tuple(row[1:]) for row in tx.rows(statements.GROUPS_OF_HEADS, keys=listed(lease.seq for lease in free))}
    return [lease for lease in free if (lease.seq, lease.worker_id, lease.lock_expiry) in stored], locked


def dead_letter[EventT](tx: Transaction, lease: Lease[EventT], reason: str, must_exist: bool = False) -> None:
    """Move a message to the dead letters. Its group continues with the next message."""
    for group in _lock_leased(tx, [lease], "dead_letter", must_exist=must_exist):
        tx.change(
            statements.ADD_LETTER,
            letter_seq=shared.free_letter_id(tx, "seq", lease.seq),
            seq=lease.seq,
            priority=group.priority,
            attempts=lease.attempt,
            reason=shared.fitting_reason(tx, reason),
        )
        if group.tried_seq == lease.seq:  # after a redrive, the attempts begin again
            tx.change(statements.SET_ATTEMPTS, group_id=group.id, seq=0, attempts=0)
        _delete_heads(tx, [group])


def redrive(tx: Transaction, seqs: Sequence[int] | None) -> int:
    """Return the given dead letters, or all for None, to their groups. Returns their number."""
    count = 0
    for locked in shared.lock_letters_to_redrive(tx, "seq", seqs):
        letters = tx.rows(statements.LOCK_LETTERS, keys=listed(locked))
        new_groups = groups.lock_for_publishing(tx, [(group_id, priority) for _, group_id, priority in letters])
        tx.change(statements.REDRIVE, keys=listed(locked))
        groups.add(tx, new_groups, [(group_id, seq) for seq, group_id, _ in letters])
        own_messages.remember(tx, [(seq, group_id.decode(errors="surrogateescape")) for seq, group_id, _ in letters])
        count += shared.delete_locked_letters(tx, "seq", locked)
    return count


def delete_dead_letters(tx: Transaction, seqs: Sequence[int] | None) -> int:
    """Delete the given dead letters, or all for None. Returns their number."""
    return shared.delete_letters(tx, "seq", seqs)


def peek[EventT](tx: Transaction, ids: Ranges, limit: int, adapter: TypeAdapter[EventT]) -> list[QueuedMessage[EventT]]:
    """Read up to `limit` messages whose seqs are in the ranges `ids`, in ascending order."""
    return [queued_message(row, adapter) for row in shared.read_messages(tx, "seq", statements.PEEKED, ids, limit)]


def release(tx: Transaction, seq: int) -> bool:
    """Make a message available now, whichever worker has it. Returns whether it exists."""
    group = _lock_with_groups(tx, [seq]).get(seq)
    if group is None:
        return False
    is_held = group.head == seq and group.until is not None and group.until >= tx.now()
    if is_held:
        _hold(tx, [seq], None, None)
        if group.holder != PARKED:
            tx.change(statements.SET_ATTEMPTS, group_id=group.id, seq=seq, attempts=group.ended_deliveries(seq) + 1)
    return True


def make_due(tx: Transaction, seqs: Sequence[int]) -> int:
    """End the delay of the given messages. Returns how many of them were delayed."""
    locked = _lock_with_groups(tx, seqs)
    now = tx.now()
    parked = {seq: group.until or 0 for seq, group in locked.items() if (group.head, group.holder) == (seq, PARKED)}
    delayed = [seq for seq, until in parked.items() if until >= now]
    _hold(tx, delayed, None, None)
    return len(delayed)


def rewrite(tx: Transaction, seq: int, event: str) -> bool:
    """Replace the payload of a message that waits for its first delivery. Returns whether it was replaced."""
    group = _lock_with_groups(tx, [seq]).get(seq)
    if group is None or group.ended_deliveries(seq):
        return False
    if tx.row(statements.LOCK_UNCLAIMED, seq=seq) is None:
        return False
    tx.change(statements.REWRITE, seq=seq, event=event)
    own_messages.remember(tx, [(seq, group.id.decode(errors="surrogateescape"))])  # the snapshot now shows it
    return True


def delete(tx: Transaction, seq: int) -> bool:
    """Remove a message, whichever worker has it. Returns whether it existed."""
    group = _lock_with_groups(tx, [seq]).get(seq)
    if group is not None and group.head == seq:
        tx.change(statements.FREE_GROUPS, keys=listed([group.id]))
    groups.tidy_sometimes(tx, 1)
    return tx.change(statements.DELETE, keys=listed([seq])) > 0


def delete_locked(tx: Transaction, seqs: Sequence[int]) -> None:
    """Remove messages that this transaction has locked. It has also locked the groups whose heads they are."""
    for keys in in_parts(seqs):
        headed = [group_id for group_id, *_ in tx.rows(statements.GROUPS_OF_HEADS, keys=keys)]
        tx.change(statements.FREE_GROUPS, keys=listed(headed))
        tx.change(statements.DELETE, keys=keys)


def lock_message(tx: Transaction, seq: int) -> bool:
    """Lock a message and its group, and return whether the message exists."""
    return bool(_lock_with_groups(tx, [seq]))


def _lock_with_groups(tx: Transaction, seqs: Sequence[int]) -> dict[int, Group]:
    """Lock messages, after their groups. Returns the group of each message that exists."""
    locked: dict[int, Group] = {}
    for keys in in_parts(seqs):
        found = groups.lock(tx, [group_id for _, group_id in tx.rows(statements.GROUPS_OF_MESSAGES, keys=keys)])
        messages = tx.rows(statements.LOCK_MESSAGES, keys=keys)
        # The plain read has missed the messages that are newer than the caller's snapshot.
        found |= groups.lock(tx, [group_id for _, group_id, *_ in messages if group_id not in found])
        locked |= {seq: found[group_id] for seq, group_id, *_ in messages if group_id in found}
    return locked


def _lock_leased(tx: Transaction, leases: Sequence[Lease[Any]], operation: str, *, must_exist: bool) -> list[Group]:
    """Lock the groups and the messages of leases. Returns the groups whose message exists, or raises StaleLease."""
    locked: dict[bytes, Group] = {}
    messages: dict[int, Row] = {}
    for keys in in_parts(lease.group_id.encode(errors="surrogateescape") for lease in leases):
        for *columns, seq, holder, until in tx.rows(statements.LOCK_GROUPS_AND_HEADS, keys=keys):
            found = Group(*columns)
            locked[found.id] = found
            if seq is not None:
                messages[seq] = (found.id, holder, until)
    for keys in in_parts(lease.seq for lease in leases if lease.seq not in messages):
        messages |= {row[0]: row[1:] for row in tx.rows(statements.LOCK_MESSAGES, keys=keys)}
    held = {}
    for lease in leases:
        if lease.seq not in messages:
            if must_exist:
                raise gone_error(lease, operation)
            continue
        group_id, holder, until = messages[lease.seq]
        group = locked.get(group_id)
        if (holder, until) != (lease.worker_id, lease.lock_expiry):
            is_same_worker = group is not None and holder == lease.worker_id
            ended = locked[group_id].ended_deliveries(lease.seq) if is_same_worker else None
            raise stale_error(lease, operation, holder, until, ended)
        if group is None or (group.head, group.holder, group.until) != (lease.seq, holder, until):
            raise overtaken_error(lease, operation)
        held[group_id] = group
    return list(held.values())


def _hold(
    tx: Transaction, seqs: Sequence[int], holder: str | None, until: float | None, *, claimed_at: float | None = None
) -> None:
    """Set the lease or the delay of locked messages. Without a holder, they are available."""
    parked_until = until if holder == PARKED else 0
    binds = {"holder": holder, "until": until, "parked_until": parked_until, "claimed_at": claimed_at}
    if len(seqs) == 1:
        tx.change(statements.HOLD_ONE, seq=seqs[0], **binds)
        return
    for keys in in_parts(seqs):
        tx.change(statements.HOLD, keys=keys, **binds)


def _delay(tx: Transaction, seq: int, delay: float) -> None:
    """End the lease of a locked message, which is available again after the delay."""
    if delay > 0:
        _hold(tx, [seq], PARKED, tx.now() + delay)
    else:
        _hold(tx, [seq], None, None)


def _delete_heads(tx: Transaction, locked: Sequence[Group]) -> None:
    """Delete the leased message of each group."""
    for keys in in_parts(group.id for group in locked):
        tx.change(statements.FREE_GROUPS, keys=keys)
    for keys in in_parts(group.head for group in locked):
        tx.change(statements.DELETE, keys=keys)
