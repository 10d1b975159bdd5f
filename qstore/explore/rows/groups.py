"""The SQL that sums up the messages of each group of a transport. It reads few messages whole."""

from functools import cache

from qstore.backends.database.dialect import Dialect
from qstore.backends.dialects import DIALECTS
from qstore.explore.rows.states import BY_GROUP, STORED
from qstore.queues.states import IS_STUCK

# For each group: its messages with a lease, its row, and its oldest message with the count. A join by group would need
# an index that the files of other programs do not have. On MySQL, a scan that reads `locked_by` takes twice as long.
# A long expression needs a name in each part, or MySQL cannot restore the dump of a stored view.
_PARTS = f"""SELECT group_id, seq, locked_by, lock_expiry, {STORED} AS state,
    0 AS messages, NULL AS priority, NULL AS last_claimed_at FROM {{messages}}
    WHERE seq IN (SELECT seq FROM {{messages}} WHERE lock_expiry >= :now)
  UNION ALL SELECT group_id, NULL, NULL, NULL, NULL, 0, priority, last_claimed_at FROM {{groups}}
  UNION ALL SELECT group_id, oldest, NULL, NULL,
    (SELECT 'stuck' FROM {{messages}} AS o WHERE o.seq = c.oldest AND {IS_STUCK}) AS state, messages, NULL, NULL
    FROM (SELECT group_id, min(seq) AS oldest, count(*) AS messages FROM {{messages}} GROUP BY group_id) AS c"""

_SUMS = f"""SELECT group_id, max(priority) AS priority, max(last_claimed_at) AS last_claimed_at,
    max(messages) AS messages, min(seq) AS oldest, count(CASE WHEN state = 'stuck' THEN 1 END) AS oldest_is_stuck,
    min(CASE WHEN state IN ('in flight', 'delayed') THEN seq END) AS held,
    count(CASE WHEN state = 'in flight' THEN 1 END) AS in_flight, max(locked_by) AS locked_by,
    max(CASE WHEN state IN ('in flight', 'delayed') THEN lock_expiry END) AS lock_expiry
  FROM ({_PARTS}) AS p GROUP BY group_id"""

# The inner query does not depend on the group, so SQLite runs it once, and needs no index.
_FIRST_NOT_STUCK = f"""SELECT f.seq FROM (SELECT group_id, min(seq) AS seq FROM {{messages}} WHERE NOT {IS_STUCK}
    GROUP BY group_id) AS f WHERE f.group_id = s.group_id"""

_FIRST_NOT_STUCK_ON_MYSQL = f"""SELECT {BY_GROUP} o.seq FROM {{messages}} AS o
    WHERE o.group_id = s.group_id AND NOT {IS_STUCK} ORDER BY o.group_id, o.seq LIMIT 1"""


@cache
def source(sql: Dialect) -> str:
    """Return the subquery `grouped`, which has a row for each group."""
    first_not_stuck = _FIRST_NOT_STUCK_ON_MYSQL if sql is DIALECTS["mysql"] else _FIRST_NOT_STUCK
    return f"""(SELECT group_id, priority, last_claimed_at, messages, head, locked_by, lock_expiry,
    CASE WHEN priority IS NULL THEN 'orphaned' WHEN messages = 0 THEN 'empty' WHEN in_flight > 0 THEN 'in flight'
      WHEN held IS NOT NULL THEN 'delayed' WHEN head IS NULL THEN 'stuck' ELSE 'ready' END AS state
  FROM (SELECT s.*, CASE WHEN held IS NOT NULL THEN held WHEN oldest_is_stuck = 1 THEN ({first_not_stuck})
    ELSE oldest END AS head FROM ({_SUMS}) AS s) AS h) AS grouped"""
