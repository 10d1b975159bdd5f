"""The SQL statements that publish, ack and change messages of the transport on PostgreSQL.

Each `Statement` is a SQLAlchemy `text()` clause, which `Statement.clause` in `backends/sql.py` makes.
`docs/sql.md` shows the main statements in full, as the database receives them.

`formats/postgresql.py` describes the tables. Claims are in `claims.py`.

`t.now` is the time of the server. `float8send` returns a `lock_expiry` as 8 bytes: as text, it could be rounded,
depending on the session's `extra_float_digits`.

Some expressions are written for the query planner, which keeps a plan that it made while the tables were small.
`= ANY (ARRAY(SELECT …))`, `= (SELECT …)` and `(SELECT …) IS NULL` make it look up each row by its key, where for a join
or NOT EXISTS it could scan the table. `(… IN …) IS TRUE` and FULL JOIN use a hash table. For `CASE … END <> 0` it
expects that nearly all rows match, and for `seq = seq + 0` that few do.
"""

from qstore.backends.dialects import DIALECTS
from qstore.backends.postgresql.notifier import NOTIFY_IN_SEND
from qstore.backends.sql import LIMIT_LOCK_WAIT, SERVER_LOCK_TIMEOUT, SERVER_NOW, Statement, is_chosen
from qstore.queues import states
from qstore.queues.cancelling import FIRST_IS_CHOSEN, HAS_CHOSEN_MESSAGE
from qstore.queues.peeking import messages_in_ranges
from qstore.queues.pins import has_pin
from qstore.transport.postgresql.leases import HAS_LEASE, HAVE_LEASES, HAVE_SAME_LEASE

LOCK_KEY = "hashtextextended(i.group_id, CAST(CAST('{messages}' AS regclass) AS bigint))"
"""The number of a group's advisory lock. Publishers hold it until they commit, so they wait for each other."""

# Takes the lock with a limited wait, also in a caller's transaction, and then restores the caller's `lock_timeout`.
# PostgreSQL evaluates the three expressions from left to right.
_LOCK = f"""CASE i.lock_timeout WHEN '0' THEN set_config('lock_timeout', '{SERVER_LOCK_TIMEOUT}', true) END,
             pg_advisory_xact_lock({LOCK_KEY}),
             CASE i.lock_timeout WHEN '0' THEN set_config('lock_timeout', '0', true) END"""

# The seq is assigned under the lock, so the messages of a group are committed in the order of their seqs. INSERT … ON
# CONFLICT finds out whether the group exists: unlike a SELECT, it sees what was committed while the statement waited
# for the lock. If another program has deleted the group, it is inserted again.
# Returns no row, and inserts nothing, if the group has no messages and its stored priority differs. Then the caller
# runs SET_PRIORITIES first.
PUBLISH = Statement(f"""
    WITH l (group_id, priority) AS MATERIALIZED (
      SELECT i.group_id, (SELECT priority FROM {{groups}} WHERE group_id = CAST(:group_id AS text)), {_LOCK}
        FROM (SELECT CAST(:group_id AS text) AS group_id, current_setting('lock_timeout') AS lock_timeout
              OFFSET 0) AS i),
    m AS (
      INSERT INTO {{messages}} (group_id, event, has_group)
      SELECT group_id, CAST(:event AS text), true FROM l
       WHERE priority IS NULL OR priority = CAST(:priority AS integer)
          OR EXISTS (SELECT FROM {{messages}} WHERE group_id = CAST(:group_id AS text))
      RETURNING seq, group_id),
    i AS (
      INSERT INTO {{group_ids}} (group_id) SELECT group_id FROM m ON CONFLICT (group_id) DO NOTHING RETURNING group_id),
    g AS (
      INSERT INTO {{groups}} (group_id, priority, head)
      SELECT group_id, CAST(:priority AS integer), seq FROM m
       WHERE EXISTS (SELECT FROM i) OR (SELECT priority FROM l) IS NULL
      ON CONFLICT (group_id) DO NOTHING)
    SELECT seq, {NOTIFY_IN_SEND} FROM m
""")

# The caller sorts the group ids, so the locks are always taken in the same order, which avoids deadlocks.
_LOCK_ALL = f"""SELECT i.group_id, i.priority, (SELECT priority FROM {{groups}} WHERE group_id = i.group_id), {_LOCK}
        FROM (SELECT i.group_id, i.priority, current_setting('lock_timeout') AS lock_timeout
                FROM unnest(CAST(:group_ids AS text[]), CAST(:priorities AS integer[])) AS i (group_id, priority)
              OFFSET 0) AS i"""

PUBLISH_MANY = Statement(f"""
    WITH l (group_id, priority, old_priority) AS MATERIALIZED ({_LOCK_ALL}),
    m AS (
      INSERT INTO {{messages}} (group_id, event, has_group)
      SELECT group_id, event, true
        FROM unnest(CAST(:message_groups AS text[]), CAST(:events AS text[])) AS i (group_id, event)
       WHERE (SELECT bool_and(old_priority IS NULL OR old_priority = priority
           OR (SELECT seq FROM {{messages}} WHERE group_id = l.group_id LIMIT 1) IS NOT NULL) FROM l)
      RETURNING seq, group_id),
    i AS (
      INSERT INTO {{group_ids}} (group_id) SELECT group_id FROM l WHERE EXISTS (SELECT FROM m)
      ON CONFLICT (group_id) DO NOTHING RETURNING group_id),
    g AS (
      INSERT INTO {{groups}} (group_id, priority, head)
      SELECT l.group_id, l.priority, min(m.seq) FROM l JOIN m ON m.group_id = l.group_id
       WHERE l.old_priority IS NULL OR (l.group_id IN (SELECT group_id FROM i)) IS TRUE
       GROUP BY l.group_id, l.priority
      ON CONFLICT (group_id) DO NOTHING)
    SELECT seq, {NOTIFY_IN_SEND} FROM m
""")

LOCK_GROUPS = Statement(_LOCK_ALL)

# Runs under the locks of the groups. The priority of an empty group is that of its next message.
# The JSON object replaces a join, whose time would grow with the square of the number of groups.
SET_PRIORITIES = Statement(f"""
    WITH f AS MATERIALIZED (
      SELECT * FROM unnest(CAST(:group_ids AS text[]), CAST(:priorities AS integer[])) AS f (group_id, priority)
       WHERE (SELECT priority FROM {{groups}} WHERE group_id = f.group_id) <> f.priority
         AND (SELECT seq FROM {{messages}} WHERE group_id = f.group_id LIMIT 1) IS NULL)
    UPDATE {{groups}} AS g
       SET priority = CAST((SELECT jsonb_object_agg(group_id, priority) FROM f) ->> g.group_id AS integer)
     WHERE g.group_id = ANY (ARRAY(SELECT group_id FROM f)) AND {LIMIT_LOCK_WAIT}
""")

# A group keeps its lease if another program deletes the message.
_HAS_MESSAGE = "(SELECT seq FROM {messages} WHERE seq = head) IS NOT NULL"

_HAS_NEXT = """(SELECT seq FROM {messages} WHERE group_id = g.group_id AND seq > g.head
                 ORDER BY seq LIMIT 1) IS NOT NULL AS has_next"""
"""Whether an ack makes another message available."""


def _acked(has_lease: str) -> str:
    return f"""
    WITH acked AS (
      UPDATE {{groups}} AS g SET holder = NULL, until = NULL
       WHERE {has_lease}
      RETURNING g.head, {_HAS_NEXT}),
    m AS (DELETE FROM {{messages}} WHERE seq = (SELECT head FROM acked))"""


ACK = Statement(f"{_acked(HAS_LEASE)} SELECT * FROM acked")

ACKED = _acked(f"{HAS_LEASE} AND {_HAS_MESSAGE}")

ACK_EXISTING = Statement(f"{ACKED} SELECT * FROM acked")


def _ack_many(have_leases: str) -> Statement:
    """Return the statement that acks all messages or none.

    It returns the messages whose groups it could lock. If any group cannot be locked, nothing is changed. It does not
    wait for a lock, because a statement that locks several groups could then deadlock with a claim.
    """
    return Statement(f"""
    WITH l AS MATERIALIZED (
      SELECT group_id, head FROM {{groups}}
       WHERE group_id = ANY (CAST(:group_ids AS text[])) AND {have_leases}
         FOR NO KEY UPDATE SKIP LOCKED),
    a AS MATERIALIZED (SELECT (SELECT count(*) FROM l) = cardinality(CAST(:seqs AS bigint[])) AS are_all),
    g AS (
      UPDATE {{groups}} SET holder = NULL, until = NULL
       WHERE group_id = ANY (CASE WHEN (SELECT are_all FROM a) THEN CAST(:group_ids AS text[]) END)),
    m AS (
      DELETE FROM {{messages}} WHERE seq = ANY (CASE WHEN (SELECT are_all FROM a) THEN CAST(:seqs AS bigint[]) END))
    SELECT head, {_HAS_NEXT} FROM l AS g
""")


ACK_MANY = _ack_many(HAVE_LEASES)

ACK_MANY_EXISTING = _ack_many(f"{HAVE_LEASES} AND {_HAS_MESSAGE}")

# As ACK_MANY, for messages that were claimed together.
ACK_SAME_LEASE = _ack_many(HAVE_SAME_LEASE)

# Parameters for nack: :new_holder and :hold are NULL. For nack with a delay: '__parked__' and the delay. For extend:
# the worker and the visibility. :attempts is how many deliveries have ended, or NULL if that does not change.
UPDATE_LEASE = Statement(f"""
    WITH g AS (
      UPDATE {{groups}} AS g SET holder = CAST(:new_holder AS text), until = t.now + CAST(:hold AS double precision),
             parked_until = CASE CAST(:new_holder AS text) WHEN '__parked__'
               THEN t.now + CAST(:hold AS double precision) ELSE 0 END,
             tried_seq = CASE WHEN CAST(:attempts AS integer) IS NULL THEN g.tried_seq ELSE g.head END,
             attempts = coalesce(CAST(:attempts AS integer), g.attempts)
        FROM (SELECT {SERVER_NOW} AS now) AS t
       WHERE {HAS_LEASE} AND EXISTS (SELECT FROM {{messages}} WHERE seq = CAST(:seq AS bigint))
      RETURNING g.head, g.holder, g.until)
    UPDATE {{messages}} AS m SET locked_by = g.holder, lock_expiry = g.until FROM g WHERE m.seq = (SELECT head FROM g)
    RETURNING float8send(m.lock_expiry)
""")

_HAD_EXPIRED = "= ANY (CAST(:expired AS bigint[]))"

# Locks each group before its message. Like ACK_MANY, it waits for no group, and so cannot deadlock.
# `:expired`: the messages whose previous lease had expired. They get an expired lease again, as before the claim.
GIVE_BACK_MANY = Statement(f"""
    WITH t AS MATERIALIZED (SELECT {SERVER_NOW} - 1 AS past),
    l AS MATERIALIZED (
      SELECT group_id FROM {{groups}}
       WHERE group_id = ANY (CAST(:group_ids AS text[])) AND {HAVE_LEASES} AND {_HAS_MESSAGE}
         FOR NO KEY UPDATE SKIP LOCKED),
    g AS (
      UPDATE {{groups}} SET holder = CASE WHEN head {_HAD_EXPIRED} THEN holder END,
             until = CASE WHEN head {_HAD_EXPIRED} THEN (SELECT past FROM t) END,
             attempts = CASE WHEN head {_HAD_EXPIRED} THEN attempts - 1 ELSE attempts END
       WHERE group_id = ANY (ARRAY(SELECT group_id FROM l))
      RETURNING head)
    UPDATE {{messages}} SET locked_by = CASE WHEN seq {_HAD_EXPIRED} THEN locked_by END,
           lock_expiry = CASE WHEN seq {_HAD_EXPIRED} THEN (SELECT past FROM t) END
     WHERE seq = ANY (ARRAY(SELECT head FROM g))
    RETURNING seq
""")

TRY_GROUP = Statement("SELECT 1 FROM {groups} WHERE group_id = CAST(:group_id AS text) FOR NO KEY UPDATE SKIP LOCKED")

POSTPONE_MANY = Statement(f"""
    WITH g AS (
      UPDATE {{groups}} AS g SET holder = '__parked__', until = t.now + i.delay, parked_until = t.now + i.delay
        FROM unnest(CAST(:group_ids AS text[]), CAST(:delays AS double precision[])) AS i (group_id, delay),
             (SELECT {SERVER_NOW} AS now) AS t
       WHERE g.group_id = ANY (CAST(:group_ids AS text[])) AND g.group_id = i.group_id
      RETURNING g.head, g.until)
    UPDATE {{messages}} AS m SET locked_by = '__parked__', lock_expiry = g.until FROM g
     WHERE m.seq = ANY (ARRAY(SELECT head FROM g)) AND m.seq = g.head
""")

_IS_GROUP = f"g.group_id = (SELECT group_id FROM {{messages}} WHERE seq = CAST(:seq AS bigint)) AND {LIMIT_LOCK_WAIT}"

# Ends the delivery to a worker, which counts, or the delay. Does not change a message that is available.
RELEASE = Statement(f"""
    WITH g AS (
      UPDATE {{groups}} AS g SET holder = NULL, until = NULL, parked_until = 0,
             tried_seq = CASE g.holder WHEN '__parked__' THEN g.tried_seq ELSE g.head END,
             attempts = CASE WHEN g.holder = '__parked__' THEN g.attempts WHEN g.tried_seq = g.head THEN g.attempts + 1
                             ELSE 1 END
       WHERE {_IS_GROUP} AND g.head = CAST(:seq AS bigint) AND g.until >= {SERVER_NOW}
      RETURNING g.head)
    UPDATE {{messages}} SET locked_by = NULL, lock_expiry = NULL WHERE seq = (SELECT head FROM g)
""")


# `calls/limits/postgresql.py` repeats this as a part of the statement that wakes calls.
MAKE_DUE = Statement(f"""
    WITH g AS (
      UPDATE {{groups}} SET holder = NULL, until = NULL, parked_until = 0 WHERE group_id = ANY (ARRAY(
        SELECT group_id FROM {{groups}}
         WHERE group_id = ANY (ARRAY(SELECT group_id FROM {{messages}} WHERE {is_chosen("seq")}))
           AND {is_chosen("head")} AND holder = '__parked__' AND until >= {SERVER_NOW} AND {LIMIT_LOCK_WAIT}
         ORDER BY group_id FOR NO KEY UPDATE))
      RETURNING head)
    UPDATE {{messages}} SET locked_by = NULL, lock_expiry = NULL WHERE seq = ANY (ARRAY(SELECT head FROM g))
""")

# Changes the group also if another message is in flight: then a claim that is running at the same time cannot claim
# the message, because it finds a changed group.
DELETE = Statement(f"""
    WITH g AS (
      UPDATE {{groups}} AS g SET holder = CASE g.head WHEN CAST(:seq AS bigint) THEN NULL ELSE g.holder END,
             until = CASE g.head WHEN CAST(:seq AS bigint) THEN NULL ELSE g.until END,
             parked_until = CASE g.head WHEN CAST(:seq AS bigint) THEN 0 ELSE g.parked_until END
       WHERE {_IS_GROUP}
      RETURNING g.head)
    DELETE FROM {{messages}} WHERE seq = CAST(:seq AS bigint) AND (SELECT count(*) FROM g) >= 0
""")

# As DELETE, for many messages that `cancelling.lock` has locked. If one has become the first of its group since, a
# claim of qstore 0.4 can hold the group and wait for the message. Waiting for that group would be a deadlock.
DELETE_LOCKED = Statement(f"""
    WITH g AS (
      UPDATE {{groups}} AS g SET holder = CASE WHEN {is_chosen("head")} THEN NULL ELSE holder END,
             until = CASE WHEN {is_chosen("head")} THEN NULL ELSE until END,
             parked_until = CASE WHEN {is_chosen("head")} THEN 0 ELSE parked_until END
       WHERE {HAS_CHOSEN_MESSAGE} AND CASE WHEN {is_chosen("head")} THEN true WHEN {FIRST_IS_CHOSEN}
         THEN (SELECT true FROM {{groups}} WHERE group_id = g.group_id FOR NO KEY UPDATE SKIP LOCKED) END)
    DELETE FROM {{messages}} WHERE {is_chosen("seq")}
""")

PEEK = Statement(f"""
    SELECT seq, group_id, {states.attempts(states.ended_attempts(DIALECTS["postgresql"]))},
           {states.in_transport(SERVER_NOW)} = 'in flight' OR ({states.has_worker()} AND {has_pin("seq")}), event
      FROM ({messages_in_ranges("seq")}) AS m ORDER BY seq
""")

# For the first message of a group, this locks the group, so that claims skip it and do not wait for the caller. For a
# later one it does not: the worker of the first one could then neither extend its lease nor ack.
REWRITE = Statement(f"""
    WITH s AS MATERIALIZED (
      SELECT group_id, tried_seq, attempts FROM {{groups}}
       WHERE group_id = (SELECT group_id FROM {{messages}} WHERE seq = CAST(:seq AS bigint)) AND {LIMIT_LOCK_WAIT}),
    l AS MATERIALIZED (
      SELECT group_id, tried_seq, attempts FROM {{groups}} AS g WHERE group_id = (SELECT group_id FROM s)
         AND CAST(:seq AS bigint) = (SELECT seq FROM {{messages}} WHERE group_id = g.group_id ORDER BY seq LIMIT 1)
         FOR NO KEY UPDATE)
    UPDATE {{messages}} SET event = CAST(:event AS text)
     WHERE seq = CAST(:seq AS bigint) AND NOT {states.has_worker()} AND NOT EXISTS (
       SELECT FROM (TABLE l UNION ALL TABLE s) AS g WHERE tried_seq = CAST(:seq AS bigint) AND attempts > 0)
""")
