"""The parts of the shared statements on MySQL. `database/dialect.py` says what each one means."""

from __future__ import annotations

from typing_extensions import override

from qstore.backends.database.dialect import TimesAsParameters
from qstore.backends.sql import (
    MYSQL_NOW,
)
from qstore.errors import BackendUnsupported


class MySQLDialect(TimesAsParameters):
    """The SQL of MySQL and MariaDB."""

    has_row_locks = True
    has_arrays = False
    start_of_query = MYSQL_NOW
    ids_table = "JSON_TABLE(:ids, '$[*]' COLUMNS (value BIGINT PATH '$')) AS ids"
    in_ids = f"IN (SELECT value FROM {ids_table})"
    limit_lock_wait = "1 = 1"
    read_lazily = ""
    no_rows = "FROM DUAL WHERE 1 = 0"
    key_column = "`key`"
    backslash = "char(92 USING utf8mb4)"
    time_type = "DATETIME(6)"
    text_type = "CHAR"
    bigint_type = "SIGNED"
    float_type = "DOUBLE"
    boolean_type = "SIGNED"
    json_type = "CHAR"

    @property
    @override
    def row_id(self) -> str:
        raise _tasks_error()

    @property
    @override
    def commit_without_sync(self) -> str:
        raise _tasks_error()

    @override
    def typed(self, parameter: str, type: str) -> str:
        return parameter

    @override
    def before_query(self, seconds: float) -> str:
        return f"utc_timestamp(6) - INTERVAL {seconds} SECOND"

    @override
    def is_listed(self, column: str) -> str:
        return f"{column} {self.in_ids}"

    @override
    def in_query(self, query: str) -> str:
        raise _tasks_error()

    @override
    def in_unlocked(self, query: str) -> str:
        return f"IN (SELECT * FROM ({query}) AS chosen)"

    @override
    def unlocked_rows(self, table: str, condition: str) -> str:
        raise _tasks_error()

    @override
    def delete_batch(self, table: str, condition: str) -> str:
        return f"DELETE FROM {table} WHERE {condition}"

    @override
    def lock_in_order(self, column: str) -> str:
        return f"ORDER BY {column} FOR UPDATE"

    @override
    def if_row_locks(self, condition: str) -> str:
        raise _tasks_error()

    @override
    def lock_key(self, table: str) -> str:
        raise _tasks_error()

    @override
    def try_key(self, table: str) -> str:
        raise _tasks_error()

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


def _tasks_error() -> BackendUnsupported:
    return BackendUnsupported("qstore does not support mysql for workers and tasks, which need SQLite or PostgreSQL")
