"""Checks leases on PostgreSQL: conditions for statements, and the reason why a statement did not find a lease.

Each `Statement` is a SQLAlchemy `text()` clause, which `Statement.clause` in `backends/sql.py` makes.
"""

from collections.abc import Iterable

from qstore.backends.database.transaction import Transaction
from qstore.backends.postgresql.isolation import is_snapshot_isolated
from qstore.backends.sql import LIMIT_LOCK_WAIT, Statement, as_float
from qstore.errors import StoreBusy
from qstore.transport.interface import overtaken_error, stale_error
from qstore.transport.records import Lease

HAS_LEASE = f"""g.group_id = CAST(:group_id AS text) AND g.head = CAST(:seq AS bigint)
         AND g.holder = CAST(:worker_id AS text) AND g.until = CAST(:lock_expiry AS double precision)
         AND {LIMIT_LOCK_WAIT}"""
"""The condition for a group whose message has a lease."""

HAVE_LEASES = """((head, holder, until) IN (SELECT * FROM unnest(
         CAST(:seqs AS bigint[]), CAST(:worker_ids AS text[]), CAST(:lock_expiries AS double precision[])))) IS TRUE"""
"""The condition for groups whose messages have these leases."""

HAVE_SAME_LEASE = """(head IN (SELECT unnest(CAST(:seqs AS bigint[])))) IS TRUE
         AND holder = CAST(:worker_id AS text) AND until = CAST(:lock_expiry AS double precision)"""
"""As `HAVE_LEASES`, for messages that were claimed together: they have the same worker and the same lease expiry."""

HOLDERS = Statement(
    "SELECT seq, locked_by, float8send(lock_expiry) FROM {messages} WHERE seq = ANY (CAST(:seqs AS bigint[]))"
)

ATTEMPTS = Statement(
    "SELECT attempts FROM {groups} WHERE group_id = CAST(:group_id AS text) AND tried_seq = CAST(:seq AS bigint)"
)

# For transactions with snapshot isolation: PostgreSQL reports a conflict if the group has changed since the snapshot.
FIND_GROUP = Statement("SELECT head FROM {groups} WHERE group_id = CAST(:group_id AS text) FOR NO KEY UPDATE")

# Detects a group that was created after the snapshot: inserting its id causes a conflict. Otherwise the id is deleted.
INSERT_GROUP_ID = Statement(
    "INSERT INTO {group_ids} (group_id) VALUES (CAST(:group_id AS text)) ON CONFLICT (group_id) DO NOTHING"
)
DELETE_GROUP_ID = Statement("DELETE FROM {group_ids} WHERE group_id = CAST(:group_id AS text)")


def find_leased[EventT](tx: Transaction, leases: Iterable[Lease[EventT]], operation: str) -> set[int]:
    """Return the messages that still have these leases. StaleLease if a message has another lease, or none."""
    leases = list(leases)
    if is_snapshot_isolated(tx):
        _check_snapshot(tx, {lease.group_id for lease in leases})
    rows = tx.rows(HOLDERS, seqs=[lease.seq for lease in leases])
    holders = {seq: (locked_by, None if until is None else as_float(until)) for seq, locked_by, until in rows}
    for lease in leases:
        if lease.seq in holders and holders[lease.seq] != (lease.worker_id, lease.lock_expiry):
            (locked_by, until) = holders[lease.seq]
            ended = None
            if locked_by == lease.worker_id:
                [ended] = tx.row(ATTEMPTS, seq=lease.seq, group_id=lease.group_id) or [0]
            raise stale_error(lease, operation, locked_by, until, ended)
    return set(holders)


def check_message_is_gone[EventT](tx: Transaction, lease: Lease[EventT], operation: str) -> None:
    """Find out why a statement did not find a lease. StaleLease if the message has another lease, or none."""
    if find_leased(tx, [lease], operation):
        group = tx.row(FIND_GROUP, group_id=lease.group_id)
        if group is not None and group[0] != lease.seq:
            raise overtaken_error(lease, operation)
        if find_leased(tx, [lease], operation):  # otherwise, another worker has just claimed or removed the message
            raise StoreBusy(
                f"cannot {operation} message {lease.seq}: the message has this lease, but its group does not. Nothing"
                " was changed. Another program has changed the table of groups: run qstore.migrate.repair, and repeat"
                " the call"
            )


def _check_snapshot(tx: Transaction, group_ids: Iterable[str]) -> None:
    """Raise StoreBusy if a group has changed since the snapshot of the caller's transaction."""
    for group_id in group_ids:
        if tx.row(FIND_GROUP, group_id=group_id) is None:
            tx.change(INSERT_GROUP_ID, group_id=group_id)
            tx.change(DELETE_GROUP_ID, group_id=group_id)
