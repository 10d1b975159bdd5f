"""Reads the *backlogs* of limits: the calls that wait for one key, with how many calls of that key run or have started.

`interface.py` explains the term *waiter*, and `shared.py` the terms *slot* and *resume*.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from qstore.calls.limits.rules import Backlog, Rule
from qstore.calls.limits.shared import Starts
from qstore.calls.parking import RESERVED_FOR, RESUMING, by_reason, is_asleep
from qstore.calls.stores import in_batches
from qstore.common.validation import HIGHEST_INTEGER

BATCH_SIZES = (1, 4, 16, 64)
"""The numbers of keys for which `of_keys` has a statement. More texts would crowd the application's cache."""

_RULE_COLUMNS = {"kind": "text", "prefix": "text", "rate": "bigint", "period": "double precision"}

_KEY_COLUMNS = {"name": "text", "period": "double precision"}


class Backlogs(Starts):
    """In these queries, `w` is a backlog, `w.line` its value of `parked.key`, and `w.key` the key of its limit."""

    def scan(self, rules: Mapping[tuple[str, str], Rule], soon: float) -> list[tuple[str, Backlog]]:
        """Read all waiters, and return the backlogs that have a waiter asleep, each after the name of its task.

        This skips a key whose rate limit allows no start within `soon` seconds. `rules`: the limits, by the name of a
        task and the prefix of their keys.
        """
        values = [(task, prefix, rule.rate, rule.period) for (task, prefix), rule in rules.items()]
        values = values or [("", "", None, 0)]  # VALUES needs a row
        text = self._stores.cached_sql(partial(self._scan_sql, len(values)), "all backlogs", len(values))
        rows = self._read(text, soon=soon, **_binds(_RULE_COLUMNS, values))
        backlogs = [(task, Backlog(*columns)) for task, *columns in rows]
        return [(task, backlog) for task, backlog in backlogs if backlog.queue in self._stores.names]

    def of_keys(self, rules: Mapping[str, Rule]) -> list[Backlog]:
        """Return the backlogs of some keys. This reads only the oldest waiter of each, so `woken` is 0 or 1."""
        backlogs = []
        for batch in in_batches([(key, rule.period) for key, rule in rules.items()], BATCH_SIZES[-1]):
            size = min(size for size in BATCH_SIZES if size >= len(batch))
            padding = [("", 0.0)] * (size - len(batch))
            text = self._stores.cached_sql(partial(self._of_keys_sql, size), "backlogs of keys", size)
            rows = self._read(text, **_binds(_KEY_COLUMNS, [*batch, *padding]))
            backlogs += [Backlog(*row) for row in rows]
        return backlogs

    def _scan_sql(self, rules: int) -> str:
        sql = self._sql
        has_left = self._is_absent("p.queue", "p.message_id", "messages")
        return f"""
        WITH rules ({", ".join(_RULE_COLUMNS)}) AS ({self._values_sql(_RULE_COLUMNS, rules)})
        SELECT w.kind, w.line, w.queue, w.woken, {sql.now} - w.woken_at, {self._usage_sql("r.period")}
          FROM (SELECT p.key AS line, {sql.without_leading("p.key", repr(RESUMING))} AS {sql.key_column}, queue, kind,
                       sum(CASE WHEN {is_asleep(sql)} THEN 0 WHEN {has_left} THEN 0 ELSE 1 END) AS woken,
                       max(CASE WHEN NOT {is_asleep(sql)} THEN until END) AS woken_at
                  FROM {{parked}} AS p WHERE reason = 'limit' AND until > {sql.now} - {RESERVED_FOR}
                 GROUP BY p.key, queue, kind HAVING max(until) > {sql.now}) AS w
          LEFT JOIN rules AS r ON r.kind = w.kind AND {sql.position("w.key", "r.prefix")} = 1
         WHERE r.rate IS NULL OR w.line <> w.key
            OR (SELECT count(*) {self._recent_starts("r.period")} + {sql.as_double(":soon")}) < r.rate"""

    def _of_keys_sql(self, keys: int) -> str:
        sql = self._sql
        prefixes = sql.values(["''", repr(RESUMING)])
        queues = sql.values(map(repr, self._stores.names))
        return f"""
        WITH listed ({", ".join(_KEY_COLUMNS)}) AS ({self._values_sql(_KEY_COLUMNS, keys)}),
        prefixes (prefix) AS ({prefixes}),
        queues (queue) AS ({queues})
        SELECT w.line, w.queue, CASE WHEN w.until > {sql.now} THEN 0 ELSE 1 END,
               CASE WHEN w.until <= {sql.now} THEN {sql.now} - w.until END, {self._usage_sql("w.period")}
          FROM (SELECT k.line, k.name AS {sql.key_column}, k.queue, k.period, {self._until_of_oldest()} AS until
                  FROM (SELECT {sql.concat("prefix", "name")} AS line, name, queue, period
                          FROM listed, prefixes, queues) AS k) AS w
         WHERE w.until IS NOT NULL"""

    def _until_of_oldest(self) -> str:
        """Return the subquery for `until` of the oldest waiter of `k.line` in `k.queue`. It is NULL without waiters."""
        sql = self._sql
        is_of_key = "p.key = k.line AND p.queue = k.queue"
        has_left = self._is_absent("p.queue", "p.message_id", "messages")
        is_waiter = f"p.until > {sql.now} - {RESERVED_FOR} AND NOT {has_left}"
        if not sql.has_skip_scans:  # the index gives the order
            return (
                f"(SELECT p.until FROM {by_reason(sql)} WHERE reason = 'limit' AND {is_of_key} AND {is_waiter} LIMIT 1)"
            )
        # With `=`, PostgreSQL could take the primary key for the order, and read the whole backlog of another key.
        # With `reason = 'limit'` and no statistics, it would expect a few rows, and so read and sort all waiters.
        # A plan that was cached for a tiny table still sorts. The inner LIMIT keeps it from looking up each message.
        return f"""(
            SELECT CASE WHEN {is_of_key} THEN p.until END
              FROM (SELECT p.key, p.queue, p.message_id, p.until FROM {by_reason(sql)}
                     WHERE (reason, p.key, p.queue) >= ('limit', k.line, k.queue) AND reason <= 'limit'
                     ORDER BY reason, p.key, p.queue, p.message_id LIMIT {HIGHEST_INTEGER}) AS p
             WHERE CASE WHEN {is_of_key} THEN {is_waiter} ELSE 1 = 1 END LIMIT 1)"""

    def _usage_sql(self, period: str) -> str:
        """Return the columns `running`, `recent` and `rate_frees_in` of a `Backlog`."""
        return f"""
        (SELECT count(*) FROM {{starts}} AS p WHERE has_place = TRUE AND p.key = w.key AND NOT {self._is_lost()}),
        (SELECT count(*) {self._recent_starts(period)}),
        (SELECT min(s.started_at) {self._recent_starts(period)}) + {period} - {self._sql.now}"""

    def _recent_starts(self, period: str) -> str:
        return f"FROM {{starts}} AS s WHERE s.key = w.key AND s.started_at > {self._sql.now} - {period}"

    def _values_sql(self, types: Mapping[str, str], count: int) -> str:
        """Return a query with `count` rows of parameters. `types` has the type of each column by its name."""
        rows = []
        for number in range(count):
            rows.append(", ".join(self._sql.as_type(f":{column}{number}", type) for column, type in types.items()))
        return self._sql.values(rows)


def _binds(types: Mapping[str, str], rows: Sequence[Sequence[object]]) -> dict[str, Any]:
    """Return the parameters of `Backlogs._values_sql`."""
    return {
        f"{column}{number}": value for number, row in enumerate(rows) for column, value in zip(types, row, strict=True)
    }
