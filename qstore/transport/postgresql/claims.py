"""The SQL statements that claim messages of the transport on PostgreSQL, and count those that can be claimed.

Each `Statement` is a SQLAlchemy `text()` clause, which `Statement.clause` in `backends/sql.py` makes.
`docs/sql.md` shows the main statements in full, as the database receives them.

The docstring of `statements.py` explains the expressions that are written for the query planner.
"""

from functools import cache

from qstore.backends.sql import COMMIT_WITHOUT_SYNC, LIMIT_LOCK_WAIT, NO_LIMIT, SERVER_NOW, Statement
from qstore.queues.pins import has_pin
from qstore.queues.states import has_worker

IS_FREE = "g.parked_until <= 0 AND CASE WHEN g.until >= (SELECT now FROM t) THEN 0 ELSE 1 END <> 0"
"""The condition for a group without a lease or delay."""

_FREE = f"""{{groups}} AS g CROSS JOIN LATERAL (
        SELECT seq, locked_by FROM {{messages}} WHERE group_id = g.group_id ORDER BY seq LIMIT 1) AS m
       WHERE {IS_FREE}"""

_COLUMNS = "g.ctid AS row, g.last_claimed_at, g.head, m.seq, m.locked_by"

# The groups that MAKE_AVAILABLE changes.
_DELAY_IS_OVER = """SELECT ctid AS row, group_id, priority FROM {groups}
        WHERE parked_until > 0 AND parked_until < (SELECT now FROM t) ORDER BY parked_until"""
_IN_FUTURE = """SELECT ctid AS row, group_id, priority FROM {groups}
        WHERE parked_until <= 0 AND last_claimed_at > (SELECT now FROM t) ORDER BY last_claimed_at DESC, head DESC"""


def _lock_due(min_priority: str) -> str:
    """Return the query that locks the groups of MAKE_AVAILABLE one by one, and skips groups that are locked."""
    return f"""SELECT d.group_id, g.row <> d.row AS is_changed
        FROM (({_DELAY_IS_OVER} {NO_LIMIT}) UNION ALL ({_IN_FUTURE} {NO_LIMIT})) AS d
       CROSS JOIN LATERAL (
        SELECT g.ctid AS row FROM {{groups}} AS g WHERE g.group_id = d.group_id AND (g.ctid = d.row OR {IS_FREE})
           AND d.priority >= {min_priority} FOR NO KEY UPDATE SKIP LOCKED) AS g"""


def _next_groups(max_groups: int, min_priority: int, skip_locked_due: bool, skip_seqs: bool) -> str:
    """Return the query that locks the next free groups and their first messages. Its result can be out of date.

    A transaction can have locked a message without its group, before the message became the first one. Such a group is
    skipped, as is one with a pinned lease. A group that has changed since the snapshot stays in the result, so that the
    claim is repeated.
    """
    skipped = "WHEN f.seq = ANY (CAST(:skipped AS bigint[])) THEN NULL " if skip_seqs else ""
    return f"""SELECT * FROM ({_free_groups(min_priority, skip_locked_due)}) AS f
       WHERE CASE {skipped}WHEN (SELECT 1 FROM {{groups}} WHERE ctid = f.row) IS NULL THEN 1
             WHEN {has_worker("f.locked_by")} AND {has_pin("f.seq")} THEN NULL
             ELSE (SELECT 1 FROM {{messages}} WHERE seq = f.seq FOR NO KEY UPDATE SKIP LOCKED) END IS NOT NULL
       LIMIT {max_groups}"""


def _free_groups(min_priority: int, skip_locked_due: bool) -> str:
    """Return the query for the free groups with a message, in the order of claims. It locks each group that is read."""
    due = f"({_lock_due('0')} LIMIT 1) AS due" if skip_locked_due else "due"
    is_ready = f"(CAST(:anyway AS boolean) OR NOT EXISTS (SELECT FROM {due}))"
    if min_priority == 0:
        return f"""SELECT {_COLUMNS} FROM {_FREE} AND {is_ready}
       ORDER BY g.last_claimed_at, g.head {NO_LIMIT} FOR NO KEY UPDATE OF g SKIP LOCKED"""
    # Each priority has its own part of the index. Only the first groups of all parts are locked.
    parts = "\n        UNION ALL ".join(
        f"""SELECT * FROM (SELECT {_COLUMNS}
        FROM {_FREE} AND g.priority = {priority} ORDER BY g.last_claimed_at, g.head {NO_LIMIT}) AS p"""
        for priority in range(min_priority, 5)
    )
    return f"""SELECT l.row, f.last_claimed_at, f.head, f.seq, f.locked_by FROM (
        {parts}
        ORDER BY last_claimed_at, head {NO_LIMIT}) AS f CROSS JOIN LATERAL (
        SELECT g.ctid AS row FROM {{groups}} AS g
         WHERE g.ctid = f.row AND g.last_claimed_at = f.last_claimed_at AND {IS_FREE}
           FOR NO KEY UPDATE SKIP LOCKED) AS l
       WHERE {is_ready} {NO_LIMIT}"""


@cache
def claim_statement(
    max_groups: int, min_priority: int, *, skip_locked_due: bool = False, skip_seqs: bool = False
) -> Statement:
    """Return the statement that claims messages.

    Its result has a row for each message, or one row without a message. `is_outdated`: a free group was found, but it
    has changed since the snapshot of the statement. `is_due`: MAKE_AVAILABLE has to run first.

    The row of a group is locked first, and then updated by its ctid, the address of a row version. A row that was
    changed after the snapshot has another ctid, and is not updated. So the message in the snapshot is still the first
    one of its group, and the group is still free.

    `last_worker`: if the message still has a worker, its lease has expired, and this delivery is counted.

    `skip_locked_due`: also claim if `is_due`, provided that other transactions have locked all these groups. This is
    not the default: the test locks a row if there is a free one, and then the statement has to wait for the disk.

    `skip_seqs`: skip the groups whose first message is in `:skipped`.

    `max_groups` is part of the text: for a parameter in LIMIT, the planner expects a tenth of all rows.
    """
    few = ""
    heads = "(SELECT head FROM g)"
    joined = "g CROSS JOIN m) ON true"
    if max_groups > 1:
        few = " AND c.seq = c.seq + 0 AND c.head = c.head + 0"
        heads = "ANY (ARRAY(SELECT head FROM g))"
        joined = """g FULL JOIN m ON m.seq = g.head) ON (m.seq IS NULL) IS FALSE
     ORDER BY g.last_claimed_at, g.last"""
    return Statement(f"""
    WITH t AS MATERIALIZED (SELECT {SERVER_NOW} AS now),
    due AS MATERIALIZED (({_DELAY_IS_OVER} LIMIT 1) UNION ALL ({_IN_FUTURE} LIMIT 1)),
    c AS MATERIALIZED ({_next_groups(max_groups, min_priority, skip_locked_due, skip_seqs)}),
    g AS (
      UPDATE {{groups}} AS g SET last_claimed_at = t.now, head = c.seq, holder = CAST(:worker_id AS text),
             until = t.now + CAST(:visibility AS double precision),
             tried_seq = CASE WHEN c.locked_by <> '__parked__' THEN c.seq ELSE g.tried_seq END,
             attempts = CASE WHEN c.locked_by <> '__parked__'
               THEN CASE g.tried_seq WHEN c.seq THEN g.attempts ELSE 0 END + 1 ELSE g.attempts END
        FROM c, t WHERE g.ctid = c.row{few}
      RETURNING g.head, until, tried_seq, attempts, locked_by AS last_worker, c.last_claimed_at, c.head AS last),
    m AS (
      UPDATE {{messages}} SET locked_by = CAST(:worker_id AS text), lock_expiry = (SELECT until FROM g LIMIT 1)
       WHERE seq = {heads}
      RETURNING seq, group_id, event, float8send(lock_expiry) AS lock_expiry)
    SELECT m.seq, m.group_id, m.event, m.lock_expiry, g.tried_seq, g.attempts, g.last_worker,
           EXISTS (SELECT FROM c) AS is_outdated, EXISTS (SELECT FROM due) AS is_due
      FROM t LEFT JOIN ({joined}
""")


CLAIMS = [claim_statement(1, min_priority) for min_priority in range(5)]
"""The statements that claim one message, by `min_priority`."""

# Among groups to which the transaction has added messages, those in which its snapshot can hide an earlier message. No
# statement can read that message. A group has none if the transaction has created it. `age` counts from the id of the
# transaction, so it is 0 for its own rows, and negative for those of its savepoints.
MAY_HIDE_MESSAGES = Statement("""
    SELECT i.group_id FROM unnest(CAST(:group_ids AS text[])) AS i (group_id)
     WHERE current_setting('transaction_isolation') IN ('repeatable read', 'serializable')
       AND (SELECT 1 FROM {group_ids} WHERE group_id = i.group_id AND age(xmin) <= 0) IS NULL
""")

# Makes groups available whose delay is over. Waits for another worker that does the same. If a last_claimed_at is in
# the future, because a clock was ahead, it is set to the current time. Otherwise the group would wait until then.
#
# `is_outdated`: a group has become available since the snapshot. The statement stops at this group and changes nothing.
# PostgreSQL also locks a changed row that no longer matches. If the statement went on, it would lock all groups that
# the other worker has made available, and claims would skip them.
MAKE_AVAILABLE = Statement(f"""
    WITH t AS MATERIALIZED (SELECT {SERVER_NOW} AS now, CASE WHEN CAST(:is_own AS boolean) THEN pg_advisory_xact_lock(
      hashtextextended('', CAST(CAST('{{groups}}' AS regclass) AS bigint))) END,
      {COMMIT_WITHOUT_SYNC} WHERE {LIMIT_LOCK_WAIT}),
    l AS MATERIALIZED (
      {_lock_due("CAST(:min_priority AS integer)")}
       LIMIT (SELECT CAST(:max_groups AS bigint))),
    o AS MATERIALIZED (SELECT EXISTS (SELECT FROM l WHERE is_changed) AS is_outdated),
    u AS (
      UPDATE {{groups}} SET parked_until = 0, last_claimed_at = least(last_claimed_at, (SELECT now FROM t))
       WHERE group_id = ANY (CASE WHEN NOT (SELECT is_outdated FROM o) THEN ARRAY(SELECT group_id FROM l) END))
    SELECT is_outdated, EXISTS (SELECT FROM l) AS has_found FROM o
""")


def _count_available(priority: str) -> Statement:
    """Return the statement that counts the messages that can be claimed, up to a limit.

    `next_in`: if there are none, the seconds until the next one is available. `has_foreign`: another program has
    inserted messages, for which `tidy` has to run first.
    """
    return Statement(f"""
    WITH t AS MATERIALIZED (SELECT {SERVER_NOW} AS now),
    c AS MATERIALIZED (SELECT count(*) AS number FROM (
      SELECT FROM {_FREE} AND {priority} LIMIT (SELECT CAST(:at_most AS bigint))) AS f)
    SELECT number, CASE number WHEN 0 THEN least(
             (SELECT min(until) FROM {{groups}} AS g WHERE parked_until <= 0 AND until >= now AND {priority}),
             (SELECT parked_until FROM {{groups}} WHERE parked_until > 0 ORDER BY parked_until LIMIT 1)) - now END
             AS next_in,
           EXISTS (SELECT FROM {{messages}} WHERE NOT has_group) AS has_foreign
      FROM t, c
""")


COUNT_AVAILABLE = _count_available("true")

# The seconds until a message of any priority is available.
FIRST_DUE = f"""(SELECT CASE WHEN number > 0 OR has_foreign THEN 0 ELSE next_in END
    FROM ({COUNT_AVAILABLE.text.replace(":at_most", "1")}) AS c)"""

# The condition `> 0` lets PostgreSQL use the index on priorities, which does not contain the lowest one.
COUNT_PRIORITIES = _count_available("g.priority > 0 AND g.priority >= CAST(:min_priority AS integer)")
