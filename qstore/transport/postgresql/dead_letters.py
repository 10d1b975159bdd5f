"""The SQL statements for dead letters on PostgreSQL.

Each `Statement` is a SQLAlchemy `text()` clause, which `Statement.clause` in `backends/sql.py` makes.
"""

from qstore.backends.sql import LIMIT_LOCK_WAIT, SERVER_NOW, Statement, is_chosen
from qstore.transport.postgresql.leases import HAS_LEASE

# `dead_letter`: like ACK, but it moves the message. Its attempts are forgotten. If another program has copied a dead
# letter to the queue, its seq is in use, and the new dead letter gets another one.
DEAD_LETTER = Statement(f"""
    WITH g AS (
      UPDATE {{groups}} AS g SET holder = NULL, until = NULL,
             tried_seq = CASE g.tried_seq WHEN g.head THEN 0 ELSE g.tried_seq END
       WHERE {HAS_LEASE}
      RETURNING g.head, g.priority),
    m AS (DELETE FROM {{messages}} WHERE seq = (SELECT head FROM g) RETURNING seq, group_id, event),
    d AS (
      INSERT INTO {{dead_letters}} (seq, group_id, event, priority, attempts, reason, dead_at)
      SELECT CASE WHEN (SELECT seq FROM {{dead_letters}} WHERE seq = m.seq) IS NULL THEN m.seq
               ELSE (SELECT max(seq) + 1 FROM {{dead_letters}}) END,
             m.group_id, m.event, g.priority, CAST(:attempts AS integer), CAST(:reason AS text), {SERVER_NOW}
        FROM m, g)
    SELECT head FROM g
""")

# The dead letters that a redrive can return: no message has their seq.
FIND_DEAD_LETTERS = Statement(f"""
    SELECT seq, group_id, priority FROM {{dead_letters}} AS d
     WHERE {is_chosen("seq")}
       AND (SELECT m.seq FROM {{messages}} AS m WHERE m.seq = d.seq) IS NULL AND {LIMIT_LOCK_WAIT} ORDER BY seq
""")

# Runs under the locks of the groups, like PUBLISH_MANY. FULL JOIN: for a LEFT JOIN, the planner can compare each dead
# letter with each new group.
REDRIVE = Statement(f"""
    WITH d AS (
      DELETE FROM {{dead_letters}} WHERE {is_chosen("seq")}
      RETURNING seq, group_id, event, priority),
    m AS (
      INSERT INTO {{messages}} (seq, group_id, event, has_group) SELECT seq, group_id, event, true FROM d
      RETURNING seq),
    i AS (
      INSERT INTO {{group_ids}} (group_id) SELECT DISTINCT group_id FROM d
      ON CONFLICT (group_id) DO NOTHING RETURNING group_id),
    g AS (
      INSERT INTO {{groups}} (group_id, priority, head)
      SELECT DISTINCT ON (d.group_id) d.group_id, d.priority, d.seq FROM d FULL JOIN i ON i.group_id = d.group_id
       WHERE i.group_id IS NOT NULL OR (SELECT head FROM {{groups}} WHERE group_id = d.group_id) IS NULL
       ORDER BY d.group_id, d.seq
      ON CONFLICT (group_id) DO NOTHING)
    SELECT count(*) FROM m
""")

# Keeps publishers out, if a redrive has too many groups to take the advisory lock of each of them.
LOCK_MESSAGES = Statement("LOCK TABLE {messages} IN EXCLUSIVE MODE")

# Then `tidy` does not delete these groups, which can still be empty: it skips locked rows.
KEEP_GROUPS = Statement("""
    SELECT 1 FROM {groups} WHERE (group_id IN (SELECT unnest((SELECT CAST(:group_ids AS text[]))))) IS TRUE
       FOR KEY SHARE
""")

DELETE_DEAD_LETTERS = Statement(f"""
    DELETE FROM {{dead_letters}}
     WHERE {is_chosen("seq")} AND {LIMIT_LOCK_WAIT}
""")
