"""The rows of groups on MySQL and MariaDB: how they are locked, created, and deleted when they are empty.

A publisher locks the row of its group in `group_ids`. All other writes lock the row in `groups`, and then the message.
So claims and acks do not wait for publishers.
"""

import random
from collections.abc import Iterable, Mapping, Sequence
from secrets import randbits
from typing import NamedTuple

from qstore.backends.database.transaction import Transaction
from qstore.backends.mysql.sql import in_parts, listed
from qstore.backends.mysql.transaction import on_mysql
from qstore.backends.sql import Statement
from qstore.formats.group_schedule import REMEMBERED
from qstore.transport.mysql import statements

TIDY_CHANCE = 0.02
"""The chance that a claimed or deleted message is followed by the deletion of empty groups."""

MOST_TIDIED = 500
"""The groups that one pass of `tidy` reads."""

MOST_ROUNDS = 20


class Group(NamedTuple):
    """A row of `groups` that this transaction has locked."""

    id: bytes
    priority: int
    head: int
    holder: str | None
    until: float | None
    tried_seq: int
    attempts: int

    def ended_deliveries(self, seq: int) -> int:
        """Return how many deliveries of a message have ended."""
        return self.attempts if self.tried_seq == seq else 0


def lock(tx: Transaction, ids: Iterable[bytes], statement: Statement = statements.LOCK_GROUPS) -> dict[bytes, Group]:
    """Lock groups in sorted order, which avoids deadlocks."""
    groups = {}
    for keys in in_parts(ids):
        for row in tx.rows(statement, keys=keys):
            groups[row[0]] = Group(*row)
    return groups


def lock_for_publishing(tx: Transaction, priorities: Sequence[tuple[bytes, int]]) -> dict[bytes, int]:
    """Wait for the other publishers of groups. Returns the groups that have no row yet, with their priorities.

    `priorities` has the group and the priority of each message. A group without messages takes the first priority.
    """
    new = dict(sorted(dict(reversed(priorities)).items()))
    parts = list(in_parts(new))
    stamp = randbits(63)
    changed = 0
    for keys in parts:
        changed += tx.change(statements.STAMP, keys=keys, stamp=stamp, first_stamp=randbits(63))
    if changed == len(new):
        return new
    # A group that this does not find has no row, or one that is newer than the snapshot, which `add` keeps.
    for keys in parts:
        for group_id, stored_priority, has_message in tx.rows(statements.PRIORITIES, keys=keys, stamp=stamp):
            priority = new.pop(group_id)
            if not has_message and stored_priority != priority:
                tx.change(statements.SET_PRIORITY, group_id=group_id, priority=priority)
    return new


def add(tx: Transaction, priorities: Mapping[bytes, int], messages: Sequence[tuple[bytes, int]]) -> None:
    """Create the groups in `priorities`. `messages` has the group and the seq of each new message, in order."""
    heads = dict(reversed(messages))
    rows = [(group_id, priority, heads[group_id]) for group_id, priority in priorities.items()]
    on_mysql(tx).change_many(statements.ADD_GROUPS, rows)


def tidy_sometimes(tx: Transaction, messages: int) -> None:
    """After an operation on some messages, delete empty groups now and then."""
    if random.random() < TIDY_CHANCE * max(messages, 1):  # noqa: S311  not for cryptography
        tx.clean_up_after_write(tidy)


def tidy(tx: Transaction) -> None:
    """Delete the empty groups whose turn no longer matters: no waiting group is before them, or they are old."""
    for _ in range(MOST_ROUNDS):
        # Groups that were never claimed come first. While they wait, the second pass finds the groups behind them.
        candidates = {*_needless_groups(tx, claimed_after=-1), *_needless_groups(tx, claimed_after=0)}
        deleted = _delete_empty(tx, sorted(candidates))
        if deleted < MOST_TIDIED:
            return


def _needless_groups(tx: Transaction, claimed_after: float) -> list[bytes]:
    candidates = []
    is_behind_waiting_group = False
    for group_id, age, has_message in tx.rows(statements.OLDEST_TURNS, after=claimed_after, limit=MOST_TIDIED):
        if has_message:
            is_behind_waiting_group = True
        elif age > REMEMBERED or not is_behind_waiting_group:
            candidates.append(group_id)
    return candidates


def _delete_empty(tx: Transaction, candidates: Sequence[bytes]) -> int:
    """Delete the groups that are still empty, and that no other transaction has locked. Returns their number."""
    if not candidates:
        return 0
    without_publisher = [group_id for (group_id,) in tx.rows(statements.TRY_GROUP_IDS, keys=listed(candidates))]
    locked = lock(tx, without_publisher, statements.TRY_GROUPS)
    refilled = {group_id for (group_id,) in tx.rows(statements.LOCK_MESSAGES_OF_GROUPS, keys=listed(locked))}
    empty = [group_id for group_id in locked if group_id not in refilled]
    if empty:
        tx.change(statements.DELETE_GROUPS, keys=listed(empty))
        tx.change(statements.DELETE_GROUP_IDS, keys=listed(empty))
    return len(empty)
