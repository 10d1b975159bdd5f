"""The SQL of the transport on MySQL and MariaDB. `formats/postgresql.py` describes the columns of a group.

Each `Statement` is a SQLAlchemy `text()` clause, which `Statement.clause` in `backends/sql.py` makes.
`docs/sql.md` shows the main statements in full, as the database receives them.
"""

from qstore.backends.dialects import DIALECTS
from qstore.backends.mysql.sql import LIST_OF_BYTES, LISTED_BYTES, by_bytes, by_id, for_update
from qstore.backends.sql import MYSQL_NOW as NOW
from qstore.backends.sql import BatchStatement, Statement
from qstore.queues import states
from qstore.queues.mysql_locks import has_pin

NEVER = 1e18
"""Stands for no time in `COUNT_AVAILABLE`."""

_GROUPS = by_bytes("groups", "g", "group_id")
_GROUP_IDS = by_bytes("group_ids", "i", "group_id")
_MESSAGES = by_id("messages", "m", "seq")
_LETTERS = by_id("dead_letters", "d", "seq")

_IN_TURN = "{groups} AS g FORCE INDEX ({idx_groups_turn})"
_IS_FREE = f"(until IS NULL OR until < {NOW})"
_IS_PINNED = f"({states.has_worker('holder')} AND {has_pin('head')})"
_DELAY_IS_OVER = f"parked_until > 0 AND parked_until < {NOW}"
_TURN_IS_IN_FUTURE = f"parked_until = 0 AND last_claimed_at > {NOW}"
_OF_GROUP = "SELECT seq FROM {messages} FORCE INDEX ({idx_messages_next}) WHERE group_id = g.group_id"
# With `ORDER BY seq` alone, MySQL would sort all messages of the group.
_FIRST = f"({_OF_GROUP} ORDER BY group_id, seq LIMIT 1)"
_HAS_MESSAGE = f"({_OF_GROUP} LIMIT 1) IS NOT NULL"


def _claimable(min_priority: str) -> str:
    return f"{_IN_TURN} WHERE parked_until = 0 AND {_IS_FREE} AND priority >= {min_priority} AND {_HAS_MESSAGE}"


# Publishing

STAMP = Statement(f"""
    INSERT INTO {{group_ids}} (group_id, stamp) SELECT {LISTED_BYTES}, :first_stamp FROM {LIST_OF_BYTES}
        ON DUPLICATE KEY UPDATE stamp = :stamp
""")
"""Changes 1 row for each new group, and 2 for each other one."""

PRIORITIES = Statement(f"""
    SELECT g.group_id, priority, {_HAS_MESSAGE} FROM {_GROUPS}
     WHERE (SELECT stamp FROM {{group_ids}} WHERE group_id = g.group_id) = :stamp
""")
"""The groups that `STAMP` has found. A snapshot can still show the row of a group that it has had to create again."""

SET_PRIORITY = Statement("UPDATE {groups} SET priority = :priority WHERE group_id = :group_id")

PUBLISH = Statement("INSERT INTO {messages} (group_id, event) VALUES (:group_id, :event)")

PUBLISH_TO_KNOWN_GROUP = Statement(f"""
    INSERT INTO {{messages}} (group_id, event)
    SELECT i.group_id, :event FROM {{group_ids}} AS i
     WHERE i.group_id = :group_id AND (SELECT priority FROM {{groups}} WHERE group_id = i.group_id) = :priority
       {for_update("i")}
""")
"""Locks the group as `STAMP` does, before the message gets its seq. Adds nothing if the group is new, or has another
priority. Only for READ COMMITTED, where the subquery takes no locks, and a missing group locks no gap.
"""

PUBLISH_MANY = BatchStatement("INSERT INTO {messages} (group_id, event) VALUES <rows>", row="(%s, %s)")

ADD_GROUPS = BatchStatement(
    "INSERT INTO {groups} (group_id, priority, head) VALUES <rows> ON DUPLICATE KEY UPDATE head = head",
    row="(%s, %s, %s)",
)

# Claims

CANDIDATES = Statement(f"""
    (SELECT false, group_id, last_claimed_at, head FROM {_claimable(":min_priority")}
      ORDER BY last_claimed_at, head LIMIT :limit)
    UNION ALL (SELECT true, group_id, 0, 0 FROM {_IN_TURN} WHERE {_DELAY_IS_OVER}
      ORDER BY parked_until LIMIT :most_outdated)
    UNION ALL (SELECT true, group_id, 0, 0 FROM {_IN_TURN} WHERE {_TURN_IS_IN_FUTURE}
      LIMIT :most_outdated)
""")
"""The groups that are next in turn, and the outdated ones: their delay is over, or their turn is in the future."""

REFRESH = Statement(f"""
    UPDATE {_GROUPS} SET last_claimed_at = least(last_claimed_at, {NOW}),
           parked_until = CASE WHEN parked_until < {NOW} THEN 0 ELSE parked_until END
""")

_GROUP_COLUMNS = "g.group_id, priority, head, holder, until, tried_seq, attempts"
_SELECT_GROUPS = f"SELECT {_GROUP_COLUMNS} FROM {_GROUPS}"

LOCK_GROUPS = Statement(f"{_SELECT_GROUPS} {for_update('g')}")

TRY_GROUPS = Statement(f"{LOCK_GROUPS.text} SKIP LOCKED")

TRY_FREE_GROUPS = Statement(f"""
    {_SELECT_GROUPS} WHERE {_IS_FREE} AND NOT {_IS_PINNED}
     LIMIT :limit {for_update("g")} SKIP LOCKED
""")

FIRST_MESSAGES = Statement(f"SELECT {_FIRST} FROM {_GROUPS}")

LOCK_FIRST_MESSAGE = Statement("""
    SELECT seq FROM {messages} FORCE INDEX ({idx_messages_next}) WHERE group_id = :group_id
     ORDER BY group_id, seq LIMIT 1 FOR UPDATE
""")
"""Unlike `FIRST_MESSAGES`, this finds a message that is newer than a snapshot. It locks the gap before the message."""

_TO_LEASE = f"m.seq, m.group_id, event, locked_by, {NOW}"

TRY_MESSAGES = Statement(f"SELECT {_TO_LEASE} FROM {_MESSAGES} {for_update('m')} SKIP LOCKED")

TRY_FIRST_MESSAGES = Statement(f"""
    SELECT {_TO_LEASE} FROM {_GROUPS} STRAIGHT_JOIN {{messages}} AS m FORCE INDEX (PRIMARY) ON m.seq = {_FIRST}
       {for_update("m")} SKIP LOCKED
""")
"""`FIRST_MESSAGES` and `TRY_MESSAGES` in one statement. The subquery takes no locks."""

TRY_NEXT_MESSAGES = Statement(f"""
    SELECT {_TO_LEASE}, CASE WHEN tried_seq = m.seq THEN attempts ELSE 0 END
      FROM (SELECT group_id, last_claimed_at FROM {_claimable(":min_priority")}
               AND (SELECT 1 FROM {_IN_TURN} WHERE ({_DELAY_IS_OVER}) OR ({_TURN_IS_IN_FUTURE}) LIMIT 1) IS NULL
             ORDER BY last_claimed_at, head LIMIT :limit) AS candidate
      STRAIGHT_JOIN {{groups}} AS g FORCE INDEX (PRIMARY) ON g.group_id = candidate.group_id
      STRAIGHT_JOIN {{messages}} AS m FORCE INDEX (PRIMARY) ON m.seq = {_FIRST}
     WHERE g.last_claimed_at = candidate.last_claimed_at AND {_IS_FREE} AND NOT {_IS_PINNED}
     LIMIT :max_groups {for_update("g, m")} SKIP LOCKED
""")
"""`CANDIDATES`, `TRY_FREE_GROUPS` and `TRY_FIRST_MESSAGES` in one statement. It finds nothing if a group is outdated.

The subqueries take no locks, and see the rows as they were before the group was locked. So the statement skips a group
that has been claimed since then: an earlier message, which a redrive has returned, could be hidden from it.
"""

_NEXT_IN = f"""least(
      coalesce((SELECT min(until) FROM {{groups}} WHERE parked_until = 0 AND until >= {NOW}), {NEVER}),
      coalesce((SELECT min(parked_until) FROM {{groups}} WHERE parked_until > 0), {NEVER})) - {NOW}"""

COUNT_AVAILABLE = Statement(f"""
    SELECT (SELECT count(*) FROM (SELECT 1 FROM {_claimable(":min_priority")} LIMIT :at_most) AS free), {_NEXT_IN}
""")

FIRST_DUE = f"CASE WHEN EXISTS (SELECT 1 FROM {_claimable('0')}) THEN 0 ELSE {_NEXT_IN} END"

COUNT_READY = Statement(f"""
    SELECT count(*) FROM (SELECT 1 FROM {{messages}} WHERE {states.is_backlog(NOW)} LIMIT :at_most) AS m
""")

# Leases

GROUPS_OF_MESSAGES = Statement(f"SELECT m.seq, m.group_id FROM {_MESSAGES}")

GROUPS_OF_HEADS = Statement(f"""
    SELECT g.group_id, head, holder, until
      FROM {_MESSAGES} STRAIGHT_JOIN {{groups}} AS g ON g.group_id = m.group_id WHERE g.head = m.seq
""")

LOCK_MESSAGES = Statement(f"SELECT m.seq, m.group_id, locked_by, lock_expiry FROM {_MESSAGES} {for_update('m')}")

LOCK_GROUPS_AND_HEADS = Statement(f"""
    SELECT {_GROUP_COLUMNS}, m.seq, locked_by, lock_expiry
      FROM {_GROUPS} LEFT JOIN {{messages}} AS m FORCE INDEX (PRIMARY) ON m.seq = g.head {for_update("g, m")}
""")
"""Locks each group, and then the message that was leased last in it."""

_HOLD = """STRAIGHT_JOIN {groups} AS g FORCE INDEX (PRIMARY) ON g.group_id = m.group_id
       SET m.locked_by = :holder, m.lock_expiry = :until, g.head = m.seq, g.holder = :holder, g.until = :until,
           g.parked_until = :parked_until, g.last_claimed_at = coalesce(:claimed_at, g.last_claimed_at)"""

HOLD = Statement(f"""
    UPDATE {_MESSAGES} {_HOLD}
""")
"""Sets the lease or the delay of messages, in their own rows and in those of their groups."""

HOLD_ONE = Statement(f"""
    UPDATE {{messages}} AS m {_HOLD}
     WHERE m.seq = :seq
""")
"""As `HOLD`, without the temporary table that a list needs."""

SET_ATTEMPTS = Statement("UPDATE {groups} SET tried_seq = :seq, attempts = :attempts WHERE group_id = :group_id")

FREE_GROUPS = Statement(f"UPDATE {_GROUPS} SET holder = NULL, until = NULL, parked_until = 0")

DELETE = Statement(f"DELETE m FROM {_MESSAGES}")

FREE_LEASED_GROUP = Statement("""
    UPDATE {groups} SET holder = NULL, until = NULL, parked_until = 0
     WHERE group_id = :group_id AND head = :seq AND holder = :holder AND until = :until
""")

DELETE_LEASED = Statement("DELETE FROM {messages} WHERE seq = :seq AND locked_by = :holder AND lock_expiry = :until")

LOCK_UNCLAIMED = Statement(f"SELECT 1 FROM {{messages}} WHERE seq = :seq AND NOT {states.has_worker()} FOR UPDATE")

REWRITE = Statement("UPDATE {messages} SET event = :event WHERE seq = :seq")

PEEKED = f"""seq, group_id, {states.attempts(states.ended_attempts(DIALECTS["mysql"]))},
    {states.in_transport(NOW)} = 'in flight' OR ({states.has_worker()} AND {has_pin("seq")}), event"""

# Dead letters

ADD_LETTER = Statement(f"""
    INSERT INTO {{dead_letters}} (seq, group_id, event, priority, attempts, reason, dead_at)
    SELECT :letter_seq, group_id, event, :priority, :attempts, :reason, {NOW} FROM {{messages}}
     WHERE seq = :seq FOR UPDATE
""")

LOCK_LETTERS = Statement(f"SELECT d.seq, d.group_id, d.priority FROM {_LETTERS} {for_update('d')}")

REDRIVE = Statement(f"INSERT INTO {{messages}} (seq, group_id, event) SELECT seq, group_id, event FROM {_LETTERS}")

# Empty groups

OLDEST_TURNS = Statement(f"""
    SELECT group_id, {NOW} - last_claimed_at, {_HAS_MESSAGE} FROM {_IN_TURN}
     WHERE parked_until = 0 AND last_claimed_at > :after AND {_IS_FREE} ORDER BY last_claimed_at, head LIMIT :limit
""")

TRY_GROUP_IDS = Statement(f"SELECT i.group_id FROM {_GROUP_IDS} {for_update('i')} SKIP LOCKED")

LOCK_MESSAGES_OF_GROUPS = Statement(f"""
    SELECT m.group_id FROM {LIST_OF_BYTES}
      STRAIGHT_JOIN {{messages}} AS m FORCE INDEX ({{idx_messages_next}}) ON m.group_id = {LISTED_BYTES}
       {for_update("m")}
""")
"""Unlike a plain read, this finds messages that are newer than a snapshot. It locks gaps, so a commit must follow."""

DELETE_GROUPS = Statement(f"DELETE g FROM {_GROUPS}")

DELETE_GROUP_IDS = Statement(f"DELETE i FROM {_GROUP_IDS}")
