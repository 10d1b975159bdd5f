"""The SQL of the key-value store on MySQL and MariaDB.

Each `Statement` is a SQLAlchemy `text()` clause, which `Statement.clause` in `backends/sql.py` makes.
`docs/sql.md` shows the main statements in full, as the database receives them.
"""

from functools import cache

from qstore.backends.mysql.sql import by_text, for_update, on_duplicate_key
from qstore.backends.sql import MYSQL_MILLISECONDS as NOW
from qstore.backends.sql import BatchStatement, Statement
from qstore.common.validation import HIGHEST_INTEGER
from qstore.localkv.interface import ByFormat

PLACEHOLDER_EXPIRY = -1

_IS_LIVE = f"(expires_at IS NULL OR expires_at > {NOW})"
_EXPIRY = f"CASE WHEN :ttl IS NOT NULL THEN least({NOW} + CAST(:ttl AS DECIMAL(20)), {HIGHEST_INTEGER}) END"
_LISTED = by_text("kv", "e", "key")

# With `ON false`, MariaDB would read the whole table.
COLUMNS = Statement("SELECT e.* FROM (SELECT 1) AS one LEFT JOIN {kv} AS e ON e.key = ''")

GET = Statement(f"SELECT {NOW}, e.* FROM {{kv}} AS e WHERE e.key = :key")

# The driver needs more time for a further column than the server needs for the row.
GET_VALUE = Statement(f"SELECT CASE WHEN {_IS_LIVE} THEN value END FROM {{kv}} AS e WHERE e.key = :key")

GET_LOCKED = Statement(f"{GET.text} FOR UPDATE")

# SKIP LOCKED still waits for a locked table. Only MariaDB runs the first comment. MySQL's `lock_wait_timeout` is at
# least a second, so the second comment limits the time of the whole statement there.
GET_FOR_RENEWAL = Statement(f"""
    /*M! SET STATEMENT lock_wait_timeout = 0 FOR */
    SELECT /*+ MAX_EXECUTION_TIME(100) */ {NOW}, e.* FROM {{kv}} AS e WHERE e.key = :key FOR UPDATE SKIP LOCKED""")

EXISTS = Statement(f"SELECT {_IS_LIVE} FROM {{kv}} AS e WHERE e.key = :key")

GET_MANY = Statement(f"SELECT e.key, value FROM {_LISTED} WHERE {_IS_LIVE}")

# In a transaction, a conditional put is three statements. ADD_PLACEHOLDER makes sure that the key has a row, and
# GET_LOCKED locks it. If the condition holds, which `operations.py` decides, OVERWRITE follows. The upsert is
# `put_sql`, below.
#
# An INSERT without a list of columns fails if the table has the other format.
ADD_PLACEHOLDER = ByFormat(
    v1=Statement(f"INSERT INTO {{kv}} VALUES (:key, '', {PLACEHOLDER_EXPIRY}) ON DUPLICATE KEY UPDATE `key` = `key`"),
    v2=Statement(f"""
        INSERT INTO {{kv}} VALUES (:key, '', {PLACEHOLDER_EXPIRY}, '') ON DUPLICATE KEY UPDATE `key` = `key`"""),
)

OVERWRITE = ByFormat(
    v1=Statement("UPDATE {kv} SET value = :value, expires_at = :expires_at WHERE `key` = :key"),
    v2=Statement("UPDATE {kv} SET value = :value, expires_at = :expires_at, version = :version WHERE `key` = :key"),
)

_IS_SMALL_COUNTER = "hex(left(value, 19)) REGEXP '^(3[0-9])+$' AND length(value) < 19"

# LAST_INSERT_ID returns the sum without a second statement. In v1, `version` is ambiguous if the table has it too.
ADD_TO_COUNTER = ByFormat(
    v1=Statement(f"""
        UPDATE {{kv}} AS e, (SELECT 1 AS version) AS v1
           SET value = last_insert_id(CAST(value AS UNSIGNED) + :by)
         WHERE e.key = :key AND {_IS_LIVE} AND version = 1
           AND {_IS_SMALL_COUNTER}"""),
    v2=Statement(f"""
        UPDATE {{kv}} AS e
           SET value = last_insert_id(CAST(value AS UNSIGNED) + :by), version = :version
         WHERE e.key = :key AND {_IS_LIVE}
           AND {_IS_SMALL_COUNTER}"""),
)

LARGEST_STEP = 10**18
"""With a step up to this, the sum of `ADD_TO_COUNTER` fits into 64 bits."""

SWAP = ByFormat(
    v1=Statement(f"""
        UPDATE {{kv}} AS e, (SELECT 1 AS version) AS v1 SET value = :value, expires_at = {_EXPIRY}
         WHERE e.key = :key AND {_IS_LIVE} AND value = :expected AND version = 1"""),
    v2=Statement(f"""
        UPDATE {{kv}} AS e SET value = :value, expires_at = {_EXPIRY}, version = :version
         WHERE e.key = :key AND {_IS_LIVE} AND value = :expected"""),
)
"""A put on the condition of a value, as one statement that commits by itself. It fails in the other format."""

LARGEST_COMPARED = 4096
"""The most bytes of the expected value in `SWAP`. The statement must fit into a packet, beside the new value."""

DELETE = Statement("DELETE FROM {kv} WHERE `key` = :key")

TOUCH = ByFormat(
    v1=Statement("UPDATE {kv} SET expires_at = :expires_at WHERE `key` = :key"),
    v2=Statement("UPDATE {kv} SET expires_at = :expires_at, version = :version WHERE `key` = :key"),
)

SET_EXPIRY = Statement("UPDATE {kv} SET expires_at = :expires_at WHERE `key` = :key")

READ_KEYS = Statement(f"SELECT e.key, value FROM {_LISTED}")

LOCK_KEYS = Statement(f"{READ_KEYS.text} {for_update('e')}")

TRY_KEYS = Statement(f"{LOCK_KEYS.text} SKIP LOCKED")

LOCK_MANY = Statement(f"SELECT {_IS_LIVE} FROM {_LISTED} {for_update('e')}")

DELETE_MANY = Statement(f"DELETE e FROM {_LISTED}")

KEYS_FROM = Statement("""
    SELECT e.key FROM {kv} AS e FORCE INDEX (PRIMARY) WHERE e.key >= :start AND e.key < :end ORDER BY e.key LIMIT :limit
""")

SIZES_BETWEEN = Statement(f"""
    SELECT e.key, length(value), {_IS_LIVE} FROM {{kv}} AS e FORCE INDEX (PRIMARY)
     WHERE e.key >= :start AND e.key < :end ORDER BY e.key LIMIT :limit
""")

ALL_EXPIRED = Statement(f"SELECT `key` FROM {{kv}} WHERE expires_at <= {NOW}")

FIRST_EXPIRED = Statement(f"{ALL_EXPIRED.text} ORDER BY expires_at LIMIT :limit")

LOCK_EXPIRED = Statement(f"SELECT e.key FROM {_LISTED} WHERE NOT {_IS_LIVE} {for_update('e')} SKIP LOCKED")

DELETE_EXPIRED = Statement(f"DELETE e FROM {_LISTED} WHERE NOT {_IS_LIVE}")

_SCAN = f"SELECT e.key, value FROM {{kv}} AS e FORCE INDEX (PRIMARY) WHERE e.key < :end AND {_IS_LIVE}"

SCAN = Statement(f"{_SCAN} AND e.key >= :prefix ORDER BY e.key LIMIT :limit OFFSET :offset")

SCAN_AFTER = Statement(f"{_SCAN} AND e.key > :after ORDER BY e.key LIMIT :limit")


def _overwrite_existing(*, is_v2: bool, has_row_alias: bool) -> str:
    columns = ("value", "expires_at", "version") if is_v2 else ("value", "expires_at")
    return on_duplicate_key(columns, has_row_alias=has_row_alias)


@cache
def put_sql(*, is_v2: bool, has_row_alias: bool) -> Statement:
    """Return the upsert of one key."""
    upsert = _overwrite_existing(is_v2=is_v2, has_row_alias=has_row_alias)
    if is_v2:
        return Statement(f"INSERT INTO {{kv}} VALUES (:key, :value, {_EXPIRY}, :version) {upsert}")
    return Statement(f"INSERT INTO {{kv}} VALUES (:key, :value, {_EXPIRY}) {upsert}")


@cache
def put_many_sql(*, is_v2: bool, has_row_alias: bool) -> BatchStatement:
    """Return the upsert of several keys."""
    upsert = _overwrite_existing(is_v2=is_v2, has_row_alias=has_row_alias)
    return BatchStatement(f"INSERT INTO {{kv}} VALUES <rows> {upsert}", "(%s, %s, %s, %s)" if is_v2 else "(%s, %s, %s)")


@cache
def add_placeholders_sql(*, is_v2: bool) -> BatchStatement:
    """Return `ADD_PLACEHOLDER` for several keys."""
    row = f"(%s, '', {PLACEHOLDER_EXPIRY}, '')" if is_v2 else f"(%s, '', {PLACEHOLDER_EXPIRY})"
    return BatchStatement("INSERT INTO {kv} VALUES <rows> ON DUPLICATE KEY UPDATE `key` = `key`", row)
