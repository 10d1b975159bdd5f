"""The SQL statements of the transport for SQLite. Times are epoch seconds.

Each `Statement` is a SQLAlchemy `text()` clause, which `Statement.clause` in `backends/sql.py` makes.
`docs/sql.md` shows the main statements in full, as the database receives them.

`messages` and `groups` are the tables of the format. `formats/group_schedule.py` describes the side table.
"""

from qstore.backends.dialects import DIALECTS
from qstore.backends.sql import SCHEMA_VERSION, BatchStatement, Statement
from qstore.formats import TRANSPORT
from qstore.formats.group_schedule import DRAINED, REFRESHED, REMEMBERED, first_deliverable
from qstore.queues import states
from qstore.queues.ids import IN_LIST, range_or_list
from qstore.queues.states import PARKED

# A claim has three main statements, which `claim` in `operations.py` runs under the write lock. NEXT finds the first
# message of the group whose turn it is. CLAIM_MESSAGE leases this message, and CLAIM_GROUP sends its group to the end
# of the line. A priority does not change the turn: it only lets `min_priority` leave a group out.
#
# `group_schedule` has a row for each group. Triggers keep its `head_seq`, the group's first message, and
# `locked_until`, the end of that message's lease or delay. So a group with a leased message is not among the candidates
# of NEXT. The row with the id 0 tells whether the table is up to date, and a `locked_until` of -9e999 marks a stale
# row. A delayed message has PARKED in place of a worker.

_SCHEDULE = "{group_schedule} INDEXED BY {idx_group_schedule} WHERE head_seq IS NOT NULL"
_LOCK_EXPIRED = f"EXISTS (SELECT 1 FROM {_SCHEDULE} AND locked_until < :now)"

# The group with the lowest last_claimed_at, from `group_schedule`. Returns no row as long as the table has to be
# updated first. SQLite merges the sorted parts, one for each priority, up to the first row and without a temporary
# b-tree. INDEXED BY keeps the plan the same after an ANALYZE. Texts are read as bytes: another program may have stored
# some that are not valid UTF-8, and these must not stop the claims.
#
# If the message still has a worker, then its lease has expired: the worker neither acked nor returned it.
_GROUPS = "\n        UNION ALL ".join(
    f"SELECT last_claimed_at, head_seq, id FROM {_SCHEDULE} AND locked_until IS NULL"
    f" AND priority = {priority} AND :min_priority <= {priority}"
    for priority in range(5)
)
_HAS_EXPIRED = f"coalesce(m.locked_by <> '{PARKED}', 0)"
ENDED_ATTEMPTS = "coalesce((SELECT attempts FROM {group_schedule} WHERE id = first.id AND tried_seq = m.seq), 0)"
NEXT = Statement(f"""
    SELECT m.seq, CAST(m.group_id AS BLOB), CAST(m.event AS BLOB), {_HAS_EXPIRED},
        {_HAS_EXPIRED} + {ENDED_ATTEMPTS}
      FROM (
        {_GROUPS}
        ORDER BY last_claimed_at, head_seq LIMIT 1) AS first CROSS JOIN {{messages}} AS m ON m.seq = first.head_seq
      WHERE EXISTS (SELECT 1 FROM {{group_schedule}}
        WHERE id = 0 AND last_claimed_at <= :now AND schema_version = :schema_version)
      AND NOT {_LOCK_EXPIRED}
""")

CLAIM_MESSAGE = Statement("UPDATE {messages} SET locked_by = :worker_id, lock_expiry = :lock_expiry WHERE seq = :seq")

CLAIM_GROUP = Statement("UPDATE {groups} SET last_claimed_at = :now WHERE group_id = CAST(:group_id AS TEXT)")

# Has the schema changed? Is a last_claimed_at in the future? Has a lock expired, or is a row stale?
NEEDS_REFRESH = Statement(f"""
    SELECT NOT EXISTS (SELECT 1 FROM {{group_schedule}} WHERE id = 0 AND schema_version = {SCHEMA_VERSION}),
           EXISTS (SELECT 1 FROM {{group_schedule}} WHERE id = 0 AND last_claimed_at > :now),
           {_LOCK_EXPIRED}
""")

AVAILABLE = Statement(f"""
    SELECT (SELECT count(*) FROM (
             SELECT 1 FROM {_SCHEDULE} AND locked_until IS NULL AND priority BETWEEN :min_priority AND 4
              LIMIT :at_most)),
           (SELECT locked_until FROM {_SCHEDULE} AND locked_until IS NOT NULL ORDER BY locked_until LIMIT 1)
""")

# When the first group is free. NULL sorts first. After a change of the schema, `group_schedule` may be out of date.
FIRST_DUE = f"""CASE WHEN EXISTS (SELECT 1 FROM {{group_schedule}} WHERE id = 0 AND schema_version = {SCHEMA_VERSION})
    THEN (SELECT coalesce(locked_until, -9e999) FROM {_SCHEDULE} ORDER BY locked_until LIMIT 1) ELSE -9e999 END"""

SCHEMA_CHECKED = Statement(f"UPDATE {{group_schedule}} SET schema_version = {SCHEMA_VERSION} WHERE id = 0")

REBUILD = tuple(map(Statement, TRANSPORT.schemas["sqlite"].backfill))

# After a clock was ahead and was corrected, a last_claimed_at in the future counts as now. Otherwise its group would
# wait behind all others until that time. Locks that had expired by the old clock are read again.
CORRECT_CLOCK = (
    Statement("UPDATE {groups} SET last_claimed_at = :now WHERE last_claimed_at > :now"),
    Statement("UPDATE {group_schedule} SET locked_until = -9e999 WHERE locked_count > 0"),
    Statement("UPDATE {group_schedule} SET last_claimed_at = :now WHERE id = 0"),
)

# First the stale rows, then the locks that have expired.
REFRESH = (
    Statement(f"""
        DELETE FROM {{group_schedule}} WHERE id IN (SELECT id FROM {_SCHEDULE} AND locked_until = -9e999)
          AND priority IS NULL AND {first_deliverable("{group_schedule}.group_id")} IS NULL
    """),
    Statement(f"""
        UPDATE {{group_schedule}} SET (head_seq, locked_until, locked_count) = (SELECT {REFRESHED})
          WHERE id IN (SELECT id FROM {_SCHEDULE} AND locked_until = -9e999)
    """),
    Statement(f"""
        UPDATE {{group_schedule}} SET locked_until = NULL
          WHERE id IN (SELECT id FROM {_SCHEDULE} AND locked_until < :now)
    """),
    Statement("UPDATE {group_schedule} SET last_claimed_at = :now WHERE id = 0 AND last_claimed_at < :now"),
)

# The trigger of CLAIM_GROUP forgets the drained groups that were claimed before this group, because it assumes that no
# group has waited longer. With `min_priority`, a group of a lower priority may have waited longer. Then this statement
# replaces the row, which runs only the trigger for INSERT. Otherwise it changes nothing.
_OTHER_GROUP_WAITS_LONGER = " OR ".join(
    f"""EXISTS (SELECT 1 FROM {_SCHEDULE} AND locked_until IS NULL AND priority = {priority}
          AND last_claimed_at > 0 AND last_claimed_at < g.last_claimed_at)"""
    for priority in range(4)
)
CLAIM_GROUP_OUT_OF_TURN = Statement(f"""
    INSERT OR REPLACE INTO {{groups}} (group_id, priority, last_claimed_at)
    SELECT group_id, priority, :now FROM {{groups}} AS g
      WHERE group_id = CAST(:group_id AS TEXT) AND ({_OTHER_GROUP_WAITS_LONGER})
""")

SET_ATTEMPTS = Statement("""
    UPDATE {group_schedule} SET tried_seq = :seq, attempts = :attempts WHERE group_id = CAST(:group_id AS TEXT)
""")

ATTEMPTS = Statement(
    "SELECT attempts FROM {group_schedule} WHERE group_id = CAST(:group_id AS TEXT) AND tried_seq = :seq"
)

PUBLISH = Statement("INSERT INTO {messages} (group_id, event) VALUES (:group_id, :event)")

# A group that comes back soon after it was drained keeps its last_claimed_at. See `group_schedule`.
_LAST_CLAIMED_AT = f"""coalesce((
      SELECT last_claimed_at FROM {{{{group_schedule}}}} AS s
        WHERE s.group_id = {{}} AND {DRAINED} AND last_claimed_at > :now - {REMEMBERED}), 0.0)"""
PUBLISH_GROUP = Statement(f"""
    INSERT INTO {{groups}} (group_id, priority, last_claimed_at)
    VALUES (:group_id, :priority, {_LAST_CLAIMED_AT.format(":group_id")})
    ON CONFLICT (group_id) DO NOTHING
""")

PUBLISH_MANY = BatchStatement("INSERT INTO {messages} (group_id, event) VALUES <rows> RETURNING seq", row="(?, ?)")

# The first parameter is the time. Without a WHERE, SQLite would read ON as part of a join.
PUBLISH_GROUPS = BatchStatement(
    f"""
    INSERT INTO {{groups}} (group_id, priority, last_claimed_at)
    SELECT n.column1, n.column2, {_LAST_CLAIMED_AT.format("n.column1").replace(":now", "?")}
      FROM (VALUES <rows>) AS n WHERE 1 = 1
    ON CONFLICT (group_id) DO NOTHING
    """,
    row="(?, ?)",
)

# The following statements change a message only if it still has the lease of the caller.
ACK = Statement("DELETE FROM {messages} WHERE seq = :seq AND locked_by = :worker_id AND lock_expiry = :lock_expiry")

ACK_GROUP = Statement("""
    DELETE FROM {groups} WHERE group_id = CAST(:group_id AS TEXT)
      AND NOT EXISTS (SELECT 1 FROM {messages} WHERE group_id = CAST(:group_id AS TEXT))
""")

# `ack_many` compares the leases first.
LEASES = BatchStatement("SELECT seq, CAST(locked_by AS BLOB), lock_expiry FROM {messages} WHERE seq IN (<rows>)")

ACK_MANY = BatchStatement("DELETE FROM {messages} WHERE seq IN (<rows>)")

ACK_GROUPS = BatchStatement(
    """
    DELETE FROM {groups} WHERE group_id IN (<rows>)
      AND NOT EXISTS (SELECT 1 FROM {messages} AS m WHERE m.group_id = {groups}.group_id)
    """,
    row="CAST(? AS TEXT)",
)

# nack and extend.
UPDATE_LEASE = Statement("""
    UPDATE {messages} SET locked_by = :new_locked_by, lock_expiry = :new_lock_expiry
      WHERE seq = :seq AND locked_by = :worker_id AND lock_expiry = :lock_expiry
""")

OTHER_IN_FLIGHT = Statement("""
    SELECT 1 FROM {messages} AS m JOIN {messages} AS o ON o.group_id = m.group_id
      WHERE m.seq = :seq AND o.seq <> m.seq AND o.locked_by IS NOT NULL AND o.lock_expiry >= :now
""")

HOLDER = Statement("SELECT CAST(locked_by AS BLOB), lock_expiry FROM {messages} WHERE seq = :seq")

# `dead_letter`. `dead_at` is in epoch seconds. If another program has copied a dead letter to the queue, its seq is in
# use, and the new dead letter gets another one.
DEAD_LETTER = Statement("""
    INSERT INTO {dead_letters} (seq, group_id, event, priority, attempts, reason, dead_at)
    SELECT iif(seq IN (SELECT seq FROM {dead_letters}), (SELECT max(seq) + 1 FROM {dead_letters}), seq),
        group_id, event, coalesce((SELECT priority FROM {groups} AS g WHERE g.group_id = m.group_id), 0),
        :attempts, :reason, :now
      FROM {messages} AS m WHERE seq = :seq AND locked_by = :worker_id AND lock_expiry = :lock_expiry
""")

FORGET_ATTEMPTS = Statement(
    "UPDATE {group_schedule} SET tried_seq = NULL WHERE tried_seq = :seq AND group_id = CAST(:group_id AS TEXT)"
)

_REDRIVEN = """{dead_letters} AS d
      WHERE seq <chosen> AND NOT EXISTS (SELECT 1 FROM {messages} AS m WHERE m.seq = d.seq)"""

# If the group has no messages, the first one sets its priority.
REDRIVE_GROUPS = range_or_list(f"""
    INSERT INTO {{groups}} (group_id, priority, last_claimed_at)
    SELECT group_id, priority, {_LAST_CLAIMED_AT.format("d.group_id")}
      FROM {_REDRIVEN} ORDER BY seq
    ON CONFLICT (group_id) DO NOTHING
""")

REDRIVE = range_or_list(f"""
    INSERT INTO {{messages}} (seq, group_id, event) SELECT seq, group_id, event FROM {_REDRIVEN} RETURNING seq
""")

DELETE_DEAD_LETTERS = range_or_list("DELETE FROM {dead_letters} WHERE seq <chosen>")

# `release` ends the delivery to a worker. It does not change a message that is available.
_HELD = "seq = :seq AND locked_by IS NOT NULL AND coalesce(lock_expiry >= :now, 1)"
COUNT_RELEASED = Statement(f"""
    UPDATE {{group_schedule}} SET tried_seq = :seq, attempts = iif(tried_seq = :seq, attempts, 0) + 1
      WHERE group_id = (SELECT group_id FROM {{messages}} WHERE {_HELD} AND locked_by <> '{PARKED}')
""")
RELEASE = Statement(f"UPDATE {{messages}} SET locked_by = NULL, lock_expiry = NULL WHERE {_HELD}")

MAKE_DUE = Statement(f"""
    UPDATE {{messages}} SET locked_by = NULL, lock_expiry = NULL
      WHERE seq {IN_LIST} AND {states.in_transport(":now")} = 'delayed'
""")

GROUP = Statement("SELECT CAST(group_id AS BLOB) FROM {messages} WHERE seq = :seq")

DELETE = Statement("DELETE FROM {messages} WHERE seq = :seq")

DELETE_MANY = Statement(f"DELETE FROM {{messages}} WHERE seq {IN_LIST} RETURNING CAST(group_id AS BLOB)")

PEEK = range_or_list(f"""
    SELECT seq, CAST(group_id AS BLOB), {states.attempts(states.ended_attempts(DIALECTS["sqlite"]))},
        {states.in_transport(":now")} = 'in flight', CAST(event AS BLOB)
      FROM {{messages}} AS m WHERE seq <chosen> ORDER BY seq LIMIT :limit
""")

REWRITE = Statement(f"""
    UPDATE {{messages}} SET event = :event WHERE seq = :seq AND NOT {states.has_worker()} AND NOT EXISTS (
      SELECT 1 FROM {{group_schedule}}
       WHERE group_id = (SELECT group_id FROM {{messages}} WHERE seq = :seq) AND tried_seq = :seq AND attempts > 0)
""")
