"""The statements of the queue on PostgreSQL.

Each `Statement` is a SQLAlchemy `text()` clause, which `Statement.clause` in `backends/sql.py` makes.
`docs/sql.md` shows the main statements in full, as the database receives them.
"""

from functools import cache

from qstore.backends.dialects import DIALECTS
from qstore.backends.postgresql.notifier import NOTIFY_IN_SEND
from qstore.backends.sql import (
    COMMIT_WITHOUT_SYNC,
    LIMIT_LOCK_WAIT,
    NO_LIMIT,
    SERVER_MILLISECONDS,
    Statement,
    is_chosen,
)
from qstore.queues import states
from qstore.queues.peeking import messages_in_ranges
from qstore.queues.pins import has_pin

MAX_RELEASED = 1000
"""The maximum number of messages that one statement makes available again."""

SEND = Statement(f"""
    INSERT INTO {{messages}} (payload_type, payload_data, enqueued_at, visible_at, ready)
    SELECT CAST(:payload_type AS text), CAST(:payload_data AS text), t.now, t.now + CAST(:delay AS bigint),
           CAST(:delay AS bigint) = 0
      FROM (SELECT {SERVER_MILLISECONDS} AS now) AS t
    RETURNING id, {NOTIFY_IN_SEND}
""")

SEND_MANY = Statement(f"""
    INSERT INTO {{messages}} (payload_type, payload_data, enqueued_at, visible_at, ready)
    SELECT i.payload_type, i.payload_data, t.now, t.now + CAST(:delay AS bigint), CAST(:delay AS bigint) = 0
      FROM (SELECT {SERVER_MILLISECONDS} AS now) AS t,
        unnest(CAST(:payload_types AS text[]), CAST(:payload_datas AS text[]))
          WITH ORDINALITY AS i (payload_type, payload_data, ord)
     ORDER BY i.ord
    RETURNING id, {NOTIFY_IN_SEND}
""")


# Returns no rows if a visibility timeout has expired and RELEASE_EXPIRED has not run since: that message comes first.
# `due` is MATERIALIZED, so that it is evaluated only once and never returns more than :max_messages rows.
#
# CASE … <> 0 is written for the query planner. It assumes that this is true for nearly every row, so it reads the index
# in order and stops at the limit, also with a plan from the time when the table was small. The docstring of
# `transport/postgresql/statements.py` explains = ANY (ARRAY …).
def _receive(rows: str, outer_limit: str = "") -> str:
    return f"""
    WITH due AS MATERIALIZED (
      SELECT m.id, t.now FROM (SELECT {SERVER_MILLISECONDS} AS now) AS t CROSS JOIN LATERAL (
        SELECT m.id FROM {{messages}} AS m
         WHERE m.ready AND CASE WHEN m.visible_at <= t.now THEN 1 ELSE 0 END <> 0
           AND coalesce((SELECT w.visible_at FROM {{messages}} AS w WHERE NOT w.ready
                          ORDER BY w.visible_at LIMIT 1) > t.now, true)
         ORDER BY m.enqueued_at, m.id LIMIT {rows} FOR UPDATE SKIP LOCKED) AS m {outer_limit}),
    r AS (
      UPDATE {{messages}} AS m SET visible_at = (SELECT now FROM due LIMIT 1) + CAST(:visibility_timeout AS bigint),
             attempt = m.attempt + 1, receipt_handle = CAST(gen_random_uuid() AS text), ready = false
       WHERE m.id = ANY (ARRAY(SELECT id FROM due))
      RETURNING m.id, m.receipt_handle, m.payload_type, m.payload_data, m.attempt, m.given_back, m.enqueued_at)
    SELECT r.id, r.receipt_handle, r.payload_type, r.payload_data, r.attempt,
           r.attempt > 1 AND r.given_back <> r.attempt - 1 AS previous_lease_expired, r.enqueued_at
      FROM r ORDER BY r.enqueued_at, r.id
"""


RECEIVE_MANY = Statement(_receive("CAST(:max_messages AS bigint)"))

FEW = 100

# The server plans each execution of RECEIVE_MANY again once the table has statistics of a backlog. Here, it does not
# see the parameter, and keeps its plan. Without the constant limit, it would expect a tenth of the table, and with ten
# million rows compile the statement each time.
# That limit is outside, because the plan for a small table would otherwise sort all rows.
RECEIVE = Statement(_receive("(SELECT CAST(:max_messages AS bigint))", f"LIMIT {FEW}"))

_IS_UNPINNED = f"""CASE WHEN m.ready OR m.receipt_handle IS NULL OR abs(m.given_back) = m.attempt THEN 1
      WHEN {has_pin("m.id")} THEN 0 ELSE 1 END <> 0"""

# Also delivers messages whose visibility timeout has expired (of the 1,000 where it expired first). It is used in a
# caller's transaction, and after RELEASE_EXPIRED, because more timeouts can have expired since.
RECEIVE_LAPSED = Statement(f"""
    WITH t AS MATERIALIZED (SELECT {SERVER_MILLISECONDS} AS now),
    lapsed AS MATERIALIZED (
      SELECT w.id, w.enqueued_at FROM {{messages}} AS w
       WHERE NOT w.ready AND w.visible_at <= (SELECT now FROM t) ORDER BY w.visible_at
       LIMIT (SELECT {MAX_RELEASED})),
    f AS MATERIALIZED (
      (SELECT a.enqueued_at, a.id FROM {{messages}} AS a WHERE a.ready AND a.visible_at <= (SELECT now FROM t)
        ORDER BY a.enqueued_at, a.id LIMIT (SELECT 10000))
      UNION ALL (SELECT l.enqueued_at, l.id FROM lapsed AS l ORDER BY l.enqueued_at, l.id)
      ORDER BY enqueued_at, id LIMIT 10000),
    due AS MATERIALIZED (
      SELECT m.id FROM f CROSS JOIN LATERAL (
        SELECT m.id FROM {{messages}} AS m WHERE m.id = f.id AND m.visible_at <= (SELECT now FROM t)
           AND {_IS_UNPINNED} FOR UPDATE SKIP LOCKED) AS m
       LIMIT CAST(:max_messages AS bigint)),
    r AS (
      UPDATE {{messages}} AS m SET visible_at = (SELECT now FROM t) + CAST(:visibility_timeout AS bigint),
             attempt = m.attempt + 1, receipt_handle = CAST(gen_random_uuid() AS text), ready = false
       WHERE m.id = ANY (ARRAY(SELECT id FROM due))
      RETURNING m.id, m.receipt_handle, m.payload_type, m.payload_data, m.attempt, m.given_back, m.enqueued_at)
    SELECT r.id, r.receipt_handle, r.payload_type, r.payload_data, r.attempt,
           r.attempt > 1 AND r.given_back <> r.attempt - 1 AS previous_lease_expired, r.enqueued_at,
           (SELECT count(*) FROM lapsed) AS lapsed
      FROM r ORDER BY r.enqueued_at, r.id
""")

# Makes messages ready whose visibility timeout has expired, at most 1,000 per call. `seen`: whether a message is
# available. Another receiver can have made the expired ones ready after RECEIVE had found none. If it is doing so now,
# the advisory lock makes this statement wait. Otherwise, it would skip the locked messages and return none.
#
# `is_outdated`: a message has become ready since the snapshot. The statement stops at this message and changes nothing.
# MAKE_AVAILABLE in `transport/postgresql/claims.py` explains why.
RELEASE_EXPIRED = Statement(f"""
    WITH t AS MATERIALIZED (SELECT {SERVER_MILLISECONDS} AS now),
    l AS MATERIALIZED (
      SELECT pg_advisory_xact_lock(hashtextextended('expired', CAST(CAST('{{messages}}' AS regclass) AS bigint))),
             {COMMIT_WITHOUT_SYNC}
        FROM (SELECT w.visible_at FROM {{messages}} AS w WHERE NOT w.ready ORDER BY w.visible_at LIMIT 1) AS w
       WHERE w.visible_at <= (SELECT now FROM t) AND {LIMIT_LOCK_WAIT}),
    p AS MATERIALIZED (
      SELECT m.id, m.ready FROM (
        SELECT w.id FROM {{messages}} AS w
         WHERE NOT w.ready AND w.visible_at <= (SELECT now FROM t) AND (SELECT count(*) FROM l) > 0
         ORDER BY w.visible_at {NO_LIMIT}) AS w
       CROSS JOIN LATERAL (
        SELECT m.id, m.ready FROM {{messages}} AS m WHERE m.id = w.id AND m.visible_at <= (SELECT now FROM t)
           AND {_IS_UNPINNED} FOR UPDATE SKIP LOCKED) AS m
       LIMIT (SELECT {MAX_RELEASED})),
    o AS MATERIALIZED (SELECT EXISTS (SELECT FROM p WHERE ready) AS is_outdated),
    u AS (
      UPDATE {{messages}} AS m SET ready = true
       WHERE m.id = ANY (CASE WHEN NOT (SELECT is_outdated FROM o) THEN ARRAY(SELECT id FROM p) END) RETURNING 1)
    SELECT (SELECT count(*) FROM u) AS changed, (SELECT is_outdated FROM o),
           (SELECT count(*) FROM l) > 0
             OR (SELECT a.id FROM {{messages}} AS a
                  WHERE a.ready AND CASE WHEN a.visible_at <= (SELECT now FROM t) THEN 1 ELSE 0 END <> 0
                  ORDER BY a.enqueued_at, a.id LIMIT 1) IS NOT NULL AS seen
""")

# Counts the ready messages up to a limit, and returns the milliseconds until another one is visible.
COUNT_AVAILABLE = Statement(f"""
    SELECT (SELECT count(*) FROM (
             SELECT FROM {{messages}} WHERE ready AND CASE WHEN visible_at <= now THEN 1 ELSE 0 END <> 0
              ORDER BY enqueued_at, id LIMIT (SELECT CAST(:at_most AS bigint))) AS m),
           (SELECT visible_at FROM {{messages}} WHERE NOT ready ORDER BY visible_at LIMIT 1) - now
      FROM (SELECT {SERVER_MILLISECONDS} AS now) AS t
""")

# The seconds until the first message is visible.
FIRST_DUE = f"""(SELECT CASE number WHEN 0 THEN next_in / 1000.0 ELSE 0 END
    FROM ({COUNT_AVAILABLE.text.replace(":at_most", "1")}) AS c (number, next_in))"""

ACK = Statement(f"DELETE FROM {{messages}} WHERE id = :id AND receipt_handle = :receipt AND {LIMIT_LOCK_WAIT}")

# `given_back` is the number of deliveries at the time when a worker gave the message back. It is negative if the
# visibility timeout of the last delivery that counts has expired all the same.
_IS_HELD = "abs(given_back) <> attempt"

ACK_HELD = Statement(f"{ACK.text} AND {_IS_HELD}")


@cache
def ack_then(insert: str) -> Statement:
    """Return the statement for a handler's transaction that acks a message, and only then runs an INSERT … SELECT.

    A row count is cheaper to read than a row. It must be that of the DELETE, because a trigger can skip the INSERT.
    """
    return Statement(f"""
    WITH held AS MATERIALIZED (
      SELECT id FROM {{messages}} WHERE id = :id AND receipt_handle = :receipt AND {_IS_HELD} FOR UPDATE),
    inserted AS ({insert} FROM held)
    DELETE FROM {{messages}} WHERE id = (SELECT id FROM held)
""")


def _ack_many(is_valid: str, are_all_valid: str, locked: str = "", insert: str | None = None) -> Statement:
    """Return the statement that deletes all messages or none, and returns those that exist.

    They are locked in the order of their ids, which avoids deadlocks. `insert` runs only if they are deleted.
    """
    inserted = "" if insert is None else f",\n    inserted AS ({insert} WHERE (SELECT {are_all_valid} FROM l))"
    return Statement(f"""
    WITH l AS MATERIALIZED (
      SELECT m.id, coalesce({is_valid}, false) AS is_valid
        FROM {{messages}} AS m
        JOIN unnest(CAST(:ids AS bigint[]), CAST(:receipts AS text[])) AS i (id, receipt) ON i.id = m.id
       WHERE m.id = ANY (CAST(:ids AS bigint[])) AND {LIMIT_LOCK_WAIT}
       ORDER BY m.id FOR UPDATE OF m {locked}),
    d AS (
      DELETE FROM {{messages}} WHERE id = ANY (ARRAY(SELECT id FROM l)) AND (SELECT {are_all_valid} FROM l)){inserted}
    SELECT id, is_valid FROM l
""")


ACK_MANY = _ack_many("m.receipt_handle = i.receipt", "bool_and(is_valid)")

_ALL_ARE_HELD = (
    f"m.receipt_handle = i.receipt AND {_IS_HELD}",
    "bool_and(is_valid) AND count(*) = cardinality(CAST(:ids AS bigint[]))",
)

ACK_MANY_HELD = _ack_many(*_ALL_ARE_HELD)

ACK_MANY_UNLOCKED = _ack_many(*_ALL_ARE_HELD, "SKIP LOCKED")


@cache
def ack_many_then(insert: str) -> Statement:
    """Return ACK_MANY_UNLOCKED, with an INSERT … SELECT … FROM that runs if the ack succeeds."""
    return _ack_many(*_ALL_ARE_HELD, "SKIP LOCKED", insert)


EXISTS = Statement("SELECT 1 FROM {messages} WHERE id = :id")

_STATE = states.in_localqueue(SERVER_MILLISECONDS, states.given_back(DIALECTS["postgresql"]))

PEEK = Statement(f"""
    SELECT id, attempt, {_STATE} = 'in flight' OR NOT ({_IS_UNPINNED}), payload_type, payload_data
      FROM ({messages_in_ranges("id")}) AS m ORDER BY id
""")

PURGE = Statement(f"DELETE FROM {{messages}} WHERE {LIMIT_LOCK_WAIT}")

HIDE = Statement(f"""
    UPDATE {{messages}} SET visible_at = {SERVER_MILLISECONDS} + CAST(:hidden AS bigint),
           ready = CAST(:hidden AS bigint) = 0,
           given_back = CASE WHEN CAST(:is_nack AS boolean) THEN attempt
                             WHEN abs(given_back) < attempt THEN given_back ELSE 0 END
     WHERE id = CAST(:id AS bigint) AND receipt_handle = CAST(:receipt AS text) AND {LIMIT_LOCK_WAIT}
""")

HIDE_HELD = Statement(f"{HIDE.text} AND {_IS_HELD}")

HIDE_AND_REWRITE_HELD = Statement(f"""
    UPDATE {{messages}} SET visible_at = {SERVER_MILLISECONDS} + CAST(:hidden AS bigint), ready = false,
           payload_data = CAST(:payload_data AS text)
     WHERE id = CAST(:id AS bigint) AND receipt_handle = CAST(:receipt AS text) AND {LIMIT_LOCK_WAIT} AND {_IS_HELD}
""")

# Does not change a message that is visible, so that a visibility timeout that has expired stays known.
RELEASE = Statement(f"""
    UPDATE {{messages}} SET visible_at = {SERVER_MILLISECONDS}, ready = true, given_back = attempt
     WHERE id = CAST(:id AS bigint) AND visible_at > {SERVER_MILLISECONDS} AND {LIMIT_LOCK_WAIT}
""")


# `calls/limits/postgresql.py` repeats this as a part of the statement that wakes calls.
MAKE_DUE = Statement(f"""
    UPDATE {{messages}} SET visible_at = {SERVER_MILLISECONDS}, ready = true WHERE id = ANY (ARRAY(
      SELECT id FROM {{messages}} AS m
       WHERE {is_chosen("id")} AND {_STATE} = 'delayed' AND {LIMIT_LOCK_WAIT} ORDER BY id FOR UPDATE))
""")

DELETE = Statement(f"DELETE FROM {{messages}} WHERE id = CAST(:id AS bigint) AND {LIMIT_LOCK_WAIT}")

DELETE_LOCKED = Statement(f"DELETE FROM {{messages}} WHERE {is_chosen('id')}")

# If another program has copied a dead letter to the queue, its id is in use, and the new dead letter gets another one.
DEAD_LETTER = Statement(f"""
    WITH m AS (
      DELETE FROM {{messages}} WHERE id = CAST(:id AS bigint) AND receipt_handle = CAST(:receipt AS text)
             AND {LIMIT_LOCK_WAIT} RETURNING *)
    INSERT INTO {{dead_letters}} (id, payload_type, payload_data, enqueued_at, attempts, reason, dead_at)
    SELECT CASE WHEN (SELECT id FROM {{dead_letters}} WHERE id = m.id) IS NULL THEN m.id
             ELSE (SELECT max(id) + 1 FROM {{dead_letters}}) END,
           payload_type, payload_data, enqueued_at, attempt, CAST(:reason AS text), {SERVER_MILLISECONDS} FROM m
""")

DELETE_DEAD_LETTERS = Statement(f"""
    DELETE FROM {{dead_letters}} AS d
     WHERE {is_chosen("id")} AND {LIMIT_LOCK_WAIT}
""")

# ORDER BY: all ids are looked up before the first row is inserted. If the queue is empty, the planner scans it for each
# id, and these scans would read the new rows.
REDRIVE = Statement(f"""
    WITH d AS (
      {DELETE_DEAD_LETTERS.text} AND (SELECT m.id FROM {{messages}} AS m WHERE m.id = d.id) IS NULL RETURNING *)
    INSERT INTO {{messages}} (id, payload_type, payload_data, enqueued_at, visible_at)
    SELECT id, payload_type, payload_data, enqueued_at, least(enqueued_at, {SERVER_MILLISECONDS}) FROM d ORDER BY id
""")

UNDO_RECEIVE = Statement(f"""
    UPDATE {{messages}} SET visible_at = {SERVER_MILLISECONDS} + CAST(:delay AS bigint),
           ready = CAST(:delay AS bigint) = 0, attempt = attempt - 1,
           receipt_handle = CASE WHEN attempt > 1 THEN receipt_handle END,
           given_back = CASE WHEN CAST(:has_expired AS boolean) THEN 1 - attempt ELSE attempt - 1 END
     WHERE id = CAST(:id AS bigint) AND receipt_handle = CAST(:receipt AS text) AND attempt = CAST(:attempt AS integer)
       AND {LIMIT_LOCK_WAIT}
""")

# `:expired`: the messages whose previous visibility timeout had expired.
GIVE_BACK_MANY = Statement(f"""
    UPDATE {{messages}} SET visible_at = {SERVER_MILLISECONDS}, ready = true, attempt = attempt - 1,
           receipt_handle = CASE WHEN attempt > 1 THEN receipt_handle END,
           given_back = CASE WHEN id = ANY (CAST(:expired AS bigint[])) THEN 1 - attempt ELSE attempt - 1 END
     WHERE id = ANY (ARRAY(
       SELECT id FROM {{messages}}
        WHERE id = ANY (CAST(:ids AS bigint[])) AND ((id, receipt_handle, attempt) IN (SELECT * FROM unnest(
          CAST(:ids AS bigint[]), CAST(:receipts AS text[]), CAST(:attempts AS integer[])))) IS TRUE
          FOR UPDATE SKIP LOCKED))
    RETURNING id
""")

POSTPONE_MANY = Statement(f"""
    UPDATE {{messages}} AS m SET visible_at = {SERVER_MILLISECONDS} + i.delay, ready = false, attempt = m.attempt - 1,
           receipt_handle = CASE WHEN m.attempt > 1 THEN m.receipt_handle END, given_back = m.attempt - 1
      FROM unnest(CAST(:ids AS bigint[]), CAST(:delays AS bigint[])) AS i (id, delay)
     WHERE m.id = ANY (CAST(:ids AS bigint[])) AND m.id = i.id
""")

# Locks a message. In a transaction with snapshot isolation, PostgreSQL reports a conflict if the message has changed
# since the snapshot. If the message does not exist, LOCK inserts a row, and UNLOCK deletes it again.
LOCK = Statement("""
    INSERT INTO {messages} AS m (id, payload_type, payload_data, enqueued_at, visible_at)
    VALUES (CAST(:id AS bigint), '', '', 0, 0) ON CONFLICT (id) DO UPDATE SET attempt = m.attempt WHERE false
""")

UNLOCK = Statement("DELETE FROM {messages} WHERE id = CAST(:id AS bigint)")

REWRITE = Statement(f"""
    UPDATE {{messages}} SET payload_type = CAST(:payload_type AS text), payload_data = CAST(:payload_data AS text)
     WHERE id = CAST(:id AS bigint) AND attempt = 0 AND {LIMIT_LOCK_WAIT}
""")

DELAY_UNTIL = Statement("""
    UPDATE {messages} SET visible_at = CAST(:visible_at AS bigint), ready = false
     WHERE id = CAST(:id AS bigint) AND attempt = 0
""")
