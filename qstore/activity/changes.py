"""Changes the rows of `calls`, `parked`, `starts`, `steps` and `signals` that meet a condition.

With a `ReturningDialect`, that is one statement. On MySQL, a change finds its rows with a plain read, locks them by
their primary key, and then writes: see `backends/mysql/transaction.py`.
"""

import json
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, NamedTuple

from qstore.backends.database.dialect import Dialect, ReturningDialect
from qstore.backends.database.transaction import Row, Transaction
from qstore.backends.mysql.dialect import MySQLDialect
from qstore.backends.mysql.sql import MOST_KEYS, for_update
from qstore.backends.mysql.transaction import on_mysql
from qstore.backends.postgresql.dialect import PostgreSQLDialect
from qstore.backends.sql import Statement, statement_of
from qstore.backends.sqlite.dialect import SQLiteDialect
from qstore.formats.activity import V1_1

_PRIMARY_KEYS = {table.name: [column.name for column in table.primary_key] for table in V1_1.tables}


class Change(NamedTuple):
    """An UPDATE, or without `assignments` a DELETE. If it skips locked rows, its condition can name the table `p`."""

    table: str
    condition: str
    assignments: str = ""
    returning: str = ""
    """Columns that the assignments do not change."""
    limit: str = ""
    skips_locked: bool = True


class ThreeStatements(NamedTuple):
    """A change on MySQL. `find` and `lock` return primary keys, which the next statement takes as `:keys`."""

    table: str
    find: str
    lock: str
    """The columns after the primary key are the result of the change."""
    write: str


def apply(tx: Transaction, sql: Dialect, change: Change, keys: Sequence[Row], binds: dict[str, Any]) -> Sequence[Row]:
    """Apply a change, and return a row for each changed row.

    `keys`: if the caller knows them, the primary keys of all rows that can meet the condition. They can save a read,
    but their rows then stay locked even if they do not meet it.
    """
    return _APPLY[type(sql)](tx, sql, change, keys, binds)


def _apply_at_once(
    tx: Transaction, sql: ReturningDialect, change: Change, _keys: Sequence[Row], binds: dict[str, Any]
) -> Sequence[Row]:
    statement = with_schema(tx, _one_statement(sql, change))
    if change.returning:
        return tx.rows(statement, **binds)
    count = tx.change(statement, **binds)
    return [()] * count


def _apply_on_mysql(
    tx: Transaction, _sql: Dialect, change: Change, keys: Sequence[Row], binds: dict[str, Any]
) -> Sequence[Row]:
    return find_lock_and_write(tx, _three_statements(change), keys, binds)


_APPLY: dict[type[Dialect], Callable[..., Sequence[Row]]] = {
    SQLiteDialect: _apply_at_once,
    PostgreSQLDialect: _apply_at_once,
    MySQLDialect: _apply_on_mysql,
}


def with_schema(tx: Transaction, text: str) -> Statement:
    """Return the statement for an SQL text in which `<schema>` precedes the tables of other stores."""
    names = tx.context.names
    schema = names.naming.schema  # only the transaction knows a session's `schema_translate_map`
    prefix = "" if schema is None else f"{names.quote}{schema}{names.quote}."
    return statement_of(text.replace("<schema>", prefix))


@cache
def _one_statement(sql: ReturningDialect, change: Change) -> str:
    table = f"{{{change.table}}}"
    action = f"UPDATE {table} SET {change.assignments}" if change.assignments else f"DELETE FROM {table}"
    condition = change.condition
    if change.skips_locked:
        condition = sql.unlocked_rows(f"{table} AS p", f"{condition} {change.limit}")
    returning = f" RETURNING {change.returning}" if change.returning else ""
    return f"{action} WHERE {condition}{returning}"


def find_lock_and_write(
    tx: Transaction, change: ThreeStatements, keys: Sequence[Row], binds: dict[str, Any]
) -> list[Row]:
    """As `apply` on MySQL, for a change whose statements are written out."""
    find, lock, write = (with_schema(tx, text) for text in (change.find, change.lock, change.write))
    if not keys or on_mysql(tx).has_snapshot:  # with a snapshot, the lock of a missing row would lock a gap
        keys = tx.rows(find, **binds)
    width = len(_PRIMARY_KEYS[change.table])
    changed: list[Row] = []
    for start in range(0, len(keys), MOST_KEYS):
        locked = tx.rows(lock, **binds, keys=_listed(keys[start : start + MOST_KEYS]))
        if locked:
            tx.change(write, **binds, keys=_listed([row[:width] for row in locked]))
            changed += [row[width:] for row in locked]
    return changed


@cache
def _three_statements(change: Change) -> ThreeStatements:
    key = ", ".join(f"p.{name}" for name in _PRIMARY_KEYS[change.table])
    rows = _by_primary_key(change.table)
    find = f"SELECT {key} FROM {{{change.table}}} AS p WHERE {change.condition} {change.limit}"
    # CASE keeps the planner from reading a range of the condition, whose other rows it would lock too.
    lock = f"""
        SELECT {key}, {change.returning or 1} FROM {rows} WHERE CASE WHEN {change.condition} THEN 1 END
        {for_update("p")} {"SKIP LOCKED" if change.skips_locked else ""}"""
    write = f"UPDATE {rows} SET {change.assignments}" if change.assignments else f"DELETE p FROM {rows}"
    return ThreeStatements(change.table, find, lock, write)


def _by_primary_key(table: str) -> str:
    """As `backends.mysql.sql.by_id`, for a key of several columns. `_listed` returns its parameter."""
    columns = []
    matches = []
    for number, name in enumerate(_PRIMARY_KEYS[table]):
        if name == "message_id":
            columns.append(f"k{number} BIGINT PATH '$[{number}]'")
            matches.append(f"p.{name} = k{number}")
        else:
            columns.append(f"k{number} VARCHAR(4096) CHARACTER SET ascii PATH '$[{number}]'")
            matches.append(f"p.{name} = CONVERT(unhex(k{number}) USING utf8mb4)")
    keys = f"JSON_TABLE(:keys, '$[*]' COLUMNS ({', '.join(columns)})) AS listed"
    return f"{keys} STRAIGHT_JOIN {{{table}}} AS p FORCE INDEX (PRIMARY) ON {' AND '.join(matches)}"


def _listed(keys: Sequence[Row]) -> str:
    return json.dumps([[part.encode().hex() if isinstance(part, str) else part for part in key] for key in keys])
