"""The parts of the shared statements on SQLite. `database/dialect.py` says what each one means."""

from typing import override

from qstore.backends.database.dialect import ReturningDialect, TimesAsParameters


class SQLiteDialect(TimesAsParameters, ReturningDialect):
    """The SQL of SQLite."""

    has_row_locks = False
    has_arrays = False
    has_skip_scans = True
    has_conditional_upsert = True
    start_of_query = "((julianday('now') - 2440587.5) * 86400.0)"
    ids_table = "json_each(:ids)"
    in_ids = f"IN (SELECT value FROM {ids_table})"
    limit_lock_wait = "1 = 1"
    commit_without_sync = "1 = 1"
    no_rows = "WHERE 1 = 0"
    no_table = ""
    quote = '"'
    longest_token = None
    longest_limit_key = None
    key_column = "key"
    backslash = "'\\'"
    time_type = "TEXT"
    text_type = "TEXT"
    bigint_type = "BIGINT"
    float_type = "FLOAT"
    boolean_type = "BOOLEAN"
    json_type = "TEXT"

    @override
    def as_type(self, parameter: str, type: str) -> str:
        return f"CAST({parameter} AS {type})"

    @override
    def before_query(self, seconds: float) -> str:
        return f"datetime('now', '-{seconds} seconds')"

    @override
    def is_listed(self, column: str) -> str:
        return f"{column} {self.in_ids}"

    @override
    def in_unlocked(self, query: str) -> str:
        return f"IN ({query})"

    @override
    def unlocked_rows(self, table: str, condition: str) -> str:
        return f"rowid IN (SELECT rowid FROM {table} WHERE {condition})"

    @override
    def delete_batch(self, table: str, condition: str) -> str:
        return f"DELETE FROM {table} WHERE {self.limit_lock_wait} AND {self.unlocked_rows(table, condition)}"

    @override
    def lock_in_order(self, column: str) -> str:
        return ""

    @override
    def gets_lock(self, rows: str) -> str:
        return "1 = 1"

    @override
    def position(self, text: str, part: str) -> str:
        return f"instr({text}, {part})"

    @override
    def least(self, *values: str) -> str:
        return f"min({', '.join(values)})"

    @override
    def greatest(self, *values: str) -> str:
        return f"max({', '.join(values)})"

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
        return f"CAST({text} AS BLOB)"
