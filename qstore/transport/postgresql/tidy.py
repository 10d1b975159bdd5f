"""Deletes the rows of groups without messages, and adds missing ones, on PostgreSQL.

Each `Statement` is a SQLAlchemy `text()` clause, which `Statement.clause` in `backends/sql.py` makes.

An ack never deletes its group. So a group keeps its row, and with it its turn: its position in the round robin of
claims. `tidy` deletes the row once the turn makes no difference, because no waiting group was claimed earlier, or
because ten minutes have passed. `tidy` also finds messages that another program has inserted, and groups that another
program has deleted.

`tidy` runs after some claims, but never in a caller's transaction. If all claims of a repository are in such
transactions, it runs after some acks. Workers choose these calls at random: if they counted their calls instead, many
workers would do it at the same time.
"""

import random

from qstore.backends.database.transaction import Transaction
from qstore.backends.sql import SERVER_NOW, Statement
from qstore.transport.postgresql.claims import IS_FREE
from qstore.transport.postgresql.statements import LOCK_KEY

MAX_GROUPS = 500
"""About how many groups one call of `tidy` handles."""

TIDY_CHANCE = 0.005
"""The probability, for each claimed or acked message, that `tidy` runs."""

VACUUM_CHANCE = 0.02
"""The probability that a VACUUM follows `tidy`: about once in 10,000 messages."""


def _sample(table: str, alias: str) -> str:
    """A random sample of about two pages of a table, which are 100 to 400 rows."""
    return f"{table} AS {alias} TABLESAMPLE SYSTEM (least(100, 1638400.0 / greatest(pg_relation_size('{table}'), 1)))"


# `missing`: groups of messages that another program has inserted, and ids whose group it has deleted.
#
# `before`: free groups whose turn is before that of all waiting groups (after = -1), or of all waiting groups that were
# claimed before (after = 0). They have no messages, because `w` is the first group that has one.
#
# `old`: groups that were claimed more than ten minutes ago. There can be many waiting groups that no worker claims,
# because of their priority. So they are looked for everywhere, and not only before the first waiting group.
FIND = Statement(f"""
    WITH t AS MATERIALIZED (SELECT {SERVER_NOW} AS now),
    missing AS (
      SELECT group_id FROM (SELECT group_id FROM {{messages}} WHERE NOT has_group ORDER BY seq LIMIT 100) AS m
      UNION ALL SELECT i.group_id FROM {_sample("{group_ids}", "i")}
        WHERE (SELECT head FROM {{groups}} WHERE group_id = i.group_id) IS NULL),
    before AS (
      SELECT d.group_id FROM (VALUES (-1), (0)) AS a (after)
        LEFT JOIN LATERAL (
          SELECT f.last_claimed_at, f.head FROM (
            SELECT g.group_id, g.last_claimed_at, g.head FROM {{groups}} AS g
             WHERE {IS_FREE} AND g.last_claimed_at > a.after ORDER BY g.last_claimed_at, g.head LIMIT {MAX_GROUPS}) AS f
           WHERE (SELECT seq FROM {{messages}} WHERE group_id = f.group_id LIMIT 1) IS NOT NULL
           ORDER BY f.last_claimed_at, f.head LIMIT 1) AS w ON true
        CROSS JOIN LATERAL (
          SELECT g.group_id FROM {{groups}} AS g
           WHERE {IS_FREE} AND g.last_claimed_at > a.after
             AND (g.last_claimed_at, g.head) < (coalesce(w.last_claimed_at, 'infinity'), coalesce(w.head, 0))
           ORDER BY g.last_claimed_at, g.head LIMIT {MAX_GROUPS}) AS d),
    old AS (
      SELECT g.group_id FROM {_sample("{groups}", "g")}
       WHERE {IS_FREE} AND g.last_claimed_at > 0 AND g.last_claimed_at < (SELECT now FROM t) - 600
         AND (SELECT seq FROM {{messages}} WHERE group_id = g.group_id LIMIT 1) IS NULL LIMIT {MAX_GROUPS})
    SELECT group_id, true AS is_missing FROM missing
     UNION SELECT group_id, false FROM before UNION SELECT group_id, false FROM old
""")

# Publishers cannot change a group while its lock is held. If a publisher has the lock, the group is skipped.
LOCK = Statement(f"""
    SELECT i.group_id FROM unnest(CAST(:group_ids AS text[])) AS i (group_id)
     WHERE pg_try_advisory_xact_lock({LOCK_KEY})
""")

ADD_MISSING = Statement("""
    INSERT INTO {groups} (group_id, head)
    SELECT i.group_id, m.seq FROM unnest(CAST(:group_ids AS text[])) AS i (group_id) CROSS JOIN LATERAL (
      SELECT seq FROM {messages} WHERE group_id = i.group_id ORDER BY seq LIMIT 1) AS m
     WHERE (SELECT head FROM {groups} WHERE group_id = i.group_id) IS NULL
    ON CONFLICT (group_id) DO NOTHING
""")

ADD_MISSING_IDS = Statement("""
    INSERT INTO {group_ids} (group_id) SELECT group_id FROM {groups} WHERE group_id = ANY (CAST(:group_ids AS text[]))
    ON CONFLICT (group_id) DO NOTHING
""")

MARK_MESSAGES = Statement("""
    UPDATE {messages} SET has_group = true WHERE seq = ANY (ARRAY(
      SELECT seq FROM {messages} WHERE NOT has_group AND group_id = ANY (CAST(:group_ids AS text[]))
       ORDER BY seq LIMIT 1000 FOR NO KEY UPDATE SKIP LOCKED))
""")

DELETE_EMPTY = Statement(f"""
    WITH t AS MATERIALIZED (SELECT {SERVER_NOW} AS now)
    DELETE FROM {{groups}} WHERE group_id = ANY (ARRAY(
      SELECT g.group_id FROM {{groups}} AS g WHERE g.group_id = ANY (CAST(:group_ids AS text[])) AND {IS_FREE}
         AND (SELECT seq FROM {{messages}} WHERE group_id = g.group_id LIMIT 1) IS NULL FOR UPDATE SKIP LOCKED))
""")

DELETE_IDS = Statement("""
    DELETE FROM {group_ids} AS i WHERE i.group_id = ANY (CAST(:group_ids AS text[]))
       AND (SELECT head FROM {groups} WHERE group_id = i.group_id) IS NULL
""")

# Each claim leaves an entry in the index from which claims read the next group. They read all of these entries again
# until a VACUUM removes them, and the server's autovacuum starts once a minute. Only an owner can run VACUUM.
VACUUM = Statement("VACUUM (SKIP_LOCKED, TRUNCATE false, PARALLEL 0) {groups}")
IS_OWNER = Statement("SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = CAST('{groups}' AS regclass)")

REPAIRS = ADD_MISSING, ADD_MISSING_IDS, MARK_MESSAGES
"""Statements for groups that are missing because another program has changed the tables."""


def tidy_after_claim(tx: Transaction, messages: int) -> None:
    """Run `tidy` after some claims, in proportion to their messages. Acks in a caller's transaction cannot run it."""
    if tx.is_own:
        tx.context.tidies_after_claims = True
        tidy_sometimes(tx, TIDY_CHANCE * messages)


def tidy_after_ack(tx: Transaction, messages: int) -> None:
    """Run `tidy` after some acks, in proportion to their messages, unless it already runs after claims."""
    if not tx.context.tidies_after_claims:
        tidy_sometimes(tx, TIDY_CHANCE * messages)


def tidy_sometimes(tx: Transaction, chance: float) -> None:
    """Run `tidy` after this operation, with a probability of `chance`, and sometimes VACUUM."""
    if tx.is_own and random.random() < chance:  # noqa: S311  not for cryptography
        tx.clean_up_later(_tidy_and_vacuum)


def _tidy_and_vacuum(tx: Transaction) -> None:
    tx.skip_notification()  # it follows a claim or an ack
    tidy(tx)
    if random.random() < VACUUM_CHANCE and tx.rows(IS_OWNER)[0][0]:  # noqa: S311  not for cryptography
        tx.change(VACUUM)


def tidy(tx: Transaction) -> None:
    """Delete empty groups whose position in the round robin no longer matters, and add missing groups."""
    for _ in range(20):
        found = tx.rows(FIND)
        if found:
            group_ids = list({group_id for group_id, _ in found})
            repairs = REPAIRS if any(is_missing for _, is_missing in found) else ()
            with tx.atomic():
                locked = [group_id for (group_id,) in tx.rows(LOCK, group_ids=group_ids)]
                # Each statement has a snapshot of its own, which shows what publishers committed before the lock.
                for statement in (*repairs, DELETE_EMPTY, DELETE_IDS):
                    tx.change(statement, group_ids=locked)
        if len(found) < MAX_GROUPS:
            return
