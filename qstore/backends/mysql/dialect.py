"""The parts of the shared statements on MySQL. `database/dialect.py` says what each one means."""

from collections.abc import Iterable, Mapping, Sequence
from typing import override

from qstore.backends.database.dialect import TimesAsParameters
from qstore.backends.database.transaction import Transaction
from qstore.backends.sql import MYSQL_MILLISECONDS, MYSQL_NOW
from qstore.formats.mysql import BY_BYTES


class MySQLDialect(TimesAsParameters):
    """The SQL of MySQL and MariaDB."""

    has_row_locks = True
    has_arrays = False
    has_skip_scans = False
    has_conditional_upsert = False
    now = MYSQL_NOW
    clock = MYSQL_NOW
    clock_in_ms = MYSQL_MILLISECONDS
    start_of_query = MYSQL_NOW
    ids_table = "JSON_TABLE(:ids, '$[*]' COLUMNS (value BIGINT PATH '$')) AS ids"
    # Without DISTINCT, MySQL parses all ids again for each row if the subquery stands inside CASE.
    in_ids = f"IN (SELECT value FROM (SELECT DISTINCT value FROM {ids_table}) AS distinct_ids)"
    limit_lock_wait = "1 = 1"
    commit_without_sync = "1 = 1"
    no_rows = "FROM DUAL WHERE 1 = 0"
    no_table = "FROM DUAL"
    quote = "`"
    longest_token = 48
    longest_limit_key = 512
    key_column = "`key`"
    backslash = "char(92 USING utf8mb4)"
    time_type = "DATETIME(6)"
    text_type = "CHAR"
    bigint_type = "SIGNED"
    float_type = "DOUBLE"
    boolean_type = "SIGNED"
    json_type = "CHAR"

    @override
    def as_type(self, parameter: str, type: str) -> str:
        return parameter

    @override
    def before_query(self, seconds: float) -> str:
        return f"utc_timestamp(6) - INTERVAL {seconds} SECOND"

    @override
    def is_listed(self, column: str) -> str:
        return f"{column} {self.in_ids}"

    @override
    def is_among_ids(self, column: str) -> str:
        # Without the range, the server reads all rows of the index's prefix while its statistics say that they are few.
        return f"{column} BETWEEN :lowest_id AND :highest_id AND {column} {self.in_ids}"

    @override
    def ids_binds(self, ids: Sequence[int]) -> dict[str, object]:
        return {"ids": self.ids_value(ids), "lowest_id": min(ids, default=0), "highest_id": max(ids, default=0)}

    @override
    def in_unlocked(self, query: str) -> str:
        return f"IN (SELECT * FROM ({query}) AS chosen)"

    @override
    def delete_batch(self, table: str, condition: str) -> str:
        return f"DELETE FROM {table} WHERE {condition}"

    @override
    def lock_in_order(self, column: str) -> str:
        return f"ORDER BY {column} FOR UPDATE"

    @override
    def gets_lock(self, rows: str) -> str:
        return f"(SELECT 1 FROM {rows} FOR UPDATE SKIP LOCKED) IS NOT NULL"

    @override
    def now_binds(self, tx: Transaction, *, in_ms: bool = False) -> dict[str, float]:
        return {}

    @override
    def upsert(self, table: str, values: Mapping[str, str], source: str, key: str, assignments: str) -> str:
        named = ", ".join(f"{value} AS {column}" for column, value in values.items())
        return f"""
        INSERT INTO {table} ({", ".join(values)}) SELECT * FROM (SELECT {named} {source}) AS excluded
        ON DUPLICATE KEY UPDATE {assignments}"""

    @override
    def values(self, rows: Iterable[str]) -> str:
        return " UNION ALL ".join(f"SELECT {row}" for row in rows)

    @override
    def constant(self, literal: str, type: str) -> str:
        if type != self.text_type:
            return super().constant(literal, type)
        # Any other collation would conflict with that of the stored columns, when a query joins two views.
        return f"CONVERT({literal} USING utf8mb4) {BY_BYTES}"

    @override
    def concat(self, *texts: str) -> str:
        return f"concat({', '.join(texts)})"

    @override
    def without_leading(self, text: str, character: str) -> str:
        return f"trim(LEADING {character} FROM {text})"

    @override
    def by_index(self, table: str, index: str) -> str:
        return f"{table} FORCE INDEX ({index})"

    @override
    def position(self, text: str, part: str) -> str:
        return f"instr({text}, {part})"

    @override
    def least(self, *values: str) -> str:
        return f"least({', '.join(values)})"

    @override
    def greatest(self, *values: str) -> str:
        return f"greatest({', '.join(values)})"

    @override
    def quotient(self, dividend: str, divisor: int) -> str:
        return f"({dividend}) DIV {divisor}"

    @override
    def is_true(self, column: str) -> str:
        return f"{column} = 1"

    @override
    def is_false(self, column: str) -> str:
        return f"{column} = 0"

    @override
    def undecoded(self, text: str) -> str:
        return text
