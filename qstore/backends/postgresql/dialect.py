"""The parts of the shared statements on PostgreSQL. `database/dialect.py` says what each one means."""

from typing import override

from qstore.backends.database.dialect import ReturningDialect
from qstore.backends.database.transaction import Transaction
from qstore.backends.sql import (
    COMMIT_WITHOUT_SYNC,
    LIMIT_LOCK_WAIT,
    SERVER_MILLISECONDS,
    SERVER_NOW,
    Statement,
    is_chosen,
)

_READ_CLOCK = Statement(f"SELECT {SERVER_NOW}")


class PostgreSQLDialect(ReturningDialect):
    """The SQL of PostgreSQL."""

    has_row_locks = True
    has_arrays = True
    has_skip_scans = True
    has_conditional_upsert = True
    now = f"(SELECT {SERVER_NOW})"
    clock = SERVER_NOW
    clock_in_ms = SERVER_MILLISECONDS
    minute = f"(SELECT to_timestamp(floor({SERVER_NOW} / 60) * 60))"
    start_of_query = "date_part('epoch', statement_timestamp())"
    ids_table = "unnest(CAST(:ids AS bigint[])) AS value"
    in_ids = "= ANY (CAST(:ids AS bigint[]))"
    limit_lock_wait = LIMIT_LOCK_WAIT
    commit_without_sync = f"(SELECT coalesce({COMMIT_WITHOUT_SYNC}, '')) IS NOT NULL"
    no_rows = "WHERE 1 = 0"
    no_table = ""
    quote = '"'
    longest_token = None
    longest_limit_key = None
    key_column = "key"
    backslash = "'\\'"
    time_type = "TIMESTAMPTZ"
    text_type = "TEXT"
    bigint_type = "BIGINT"
    float_type = "FLOAT"
    boolean_type = "BOOLEAN"
    json_type = "JSONB"

    @override
    def as_type(self, parameter: str, type: str) -> str:
        return f"CAST({parameter} AS {type})"

    @override
    def read_clock(self, tx: Transaction) -> float:
        return float(tx.rows(_READ_CLOCK)[0][0])

    @override
    def now_binds(self, tx: Transaction, *, in_ms: bool = False) -> dict[str, float]:
        return {}

    @override
    def minute_binds(self, tx: Transaction) -> dict[str, str]:
        return {}

    @override
    def ago(self, parameter: str) -> str:
        return f"(SELECT to_timestamp({SERVER_NOW} - CAST({parameter} AS double precision)))"

    @override
    def ago_value(self, tx: Transaction, seconds: float) -> float | str:
        return float(seconds)

    @override
    def epoch(self, parameter: str) -> str:
        return f"to_timestamp(CAST({parameter} AS double precision))"

    @override
    def epoch_value(self, seconds: float | None) -> float | str | None:
        return seconds

    @override
    def time(self, parameter: str) -> str:
        return f"CAST({parameter} AS timestamptz)"

    @override
    def before_query(self, seconds: float) -> str:
        return f"statement_timestamp() - interval '{seconds} seconds'"

    @override
    def is_listed(self, column: str) -> str:
        return is_chosen(column)

    @override
    def in_unlocked(self, query: str) -> str:
        return f"= ANY (ARRAY({query} FOR UPDATE SKIP LOCKED))"

    @override
    def unlocked_rows(self, table: str, condition: str) -> str:
        return f"ctid = ANY (ARRAY(SELECT ctid FROM {table} WHERE {condition} FOR UPDATE SKIP LOCKED))"

    @override
    def delete_batch(self, table: str, condition: str) -> str:
        return f"DELETE FROM {table} WHERE {self.limit_lock_wait} AND {self.unlocked_rows(table, condition)}"

    @override
    def lock_in_order(self, column: str) -> str:
        return f"AND {LIMIT_LOCK_WAIT} ORDER BY {column} FOR UPDATE"

    @override
    def gets_lock(self, rows: str) -> str:
        return f"(SELECT 1 FROM {rows} FOR NO KEY UPDATE SKIP LOCKED) IS NOT NULL"

    @override
    def position(self, text: str, part: str) -> str:
        return f"strpos({text}, {part})"

    @override
    def least(self, *values: str) -> str:
        return f"least({', '.join(values)})"

    @override
    def greatest(self, *values: str) -> str:
        return f"greatest({', '.join(values)})"

    @override
    def quotient(self, dividend: str, divisor: int) -> str:
        return f"({dividend}) / {divisor}"

    @override
    def is_true(self, column: str) -> str:
        return column

    @override
    def is_false(self, column: str) -> str:
        return f"NOT {column}"

    @override
    def undecoded(self, text: str) -> str:
        return text
