"""The SQL that differs between SQLite and PostgreSQL, so that the activity store needs one text for both."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Any

from qstore.backends.database.transaction import Transaction
from qstore.backends.sql import LIMIT_LOCK_WAIT, NO_LIMIT, SERVER_NOW, Statement

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_NAIVE_EPOCH = _EPOCH.replace(tzinfo=None)


class Dialect(dict[str, Statement]):
    """Turns an SQL text into the statement for one database: `dialect[text]`. It replaces these placeholders.

    - `<now>`: the store's time in epoch seconds. `<minute>`: the current minute.
    - `<ago :name>`: a time before the store's time. Bind the result of `dialect.ago(tx, seconds)`.
    - `<epoch :name>`: a time given in epoch seconds. Bind the result of `dialect.time(seconds)`.
    - `<time :name>`: a time that an earlier statement has returned.
    - `<bounded>`: a condition that is always true, and that limits the wait for locks on PostgreSQL.
    - `<among :ids>`: `IN` a list of ids. `<each :ids>`: a table with these ids in the column `value`.
    - `<in> (query)`: `IN` the rows of a query. `<skip locked>`: skips rows that other transactions have locked.
    - `<locks>condition</locks>`: a condition that tries to lock rows. It is true on SQLite, which has no row locks.
    - `<lazily>`: ends a sorted subquery, so that the outer query tests only as many of its rows as it needs.
    - `<position>(text, part)`: where a part begins in a text, counted from 1, or 0.
    - `<row id>`: the database's own address of a row (`rowid` or `ctid`).
    - `<successes up to :id>`: the succeeded attempts up to an id, written so that their index is used.
    """

    is_server: bool
    _replacements: dict[str, str]

    def __missing__(self, text: str) -> Statement:
        sql = text
        for pattern, replacement in self._replacements.items():
            sql = re.sub(pattern, replacement, sql, flags=re.DOTALL)
        statement = self[text] = Statement(sql)
        return statement

    def ago(self, tx: Transaction, seconds: float) -> Any:
        """Return the value for `<ago :name>`."""
        return float(seconds) if self.is_server else as_text(tx.now() - seconds)

    def time(self, seconds: float | None) -> Any:
        """Return the value for `<epoch :name>`."""
        return seconds if self.is_server or seconds is None else as_text(seconds)

    def ids(self, ids: Iterable[int]) -> list[int] | str:
        """Return the value for `:ids`."""
        return list(ids) if self.is_server else json.dumps(list(ids))

    def minute(self, tx: Transaction) -> dict[str, str]:
        """Return the parameters of `<minute>`."""
        return {} if self.is_server else {"minute": as_text(tx.now() // 60 * 60)}


class _SQLite(Dialect):
    is_server = False
    _replacements = {  # noqa: RUF012  never changed
        r"<(?:ago|epoch|time) (:\w+)>": r"\1",
        "<minute>": ":minute",
        "<bounded>": "1 = 1",
        "<now>": ":now",
        "<among :ids>": "IN (SELECT value FROM json_each(:ids))",
        "<each :ids>": "json_each(:ids)",
        "<in>": "IN",
        "<position>": "instr",
        "<row id>": "rowid",
        r"<successes up to (:\w+)>": r"outcome = 'succeeded' AND id <= \1",
        "<skip locked>": "",
        "<locks>.*?</locks>": "1 = 1",
        "<lazily>": "",
    }


class _PostgreSQL(Dialect):
    is_server = True
    _replacements = {  # noqa: RUF012  never changed
        # In a SELECT, the time is computed once, and can be looked up in an index.
        r"<ago (:\w+)>": rf"(SELECT to_timestamp({SERVER_NOW} - CAST(\1 AS double precision)))",
        r"<epoch (:\w+)>": r"to_timestamp(CAST(\1 AS double precision))",
        r"<time (:\w+)>": r"CAST(\1 AS timestamptz)",
        "<minute>": f"(SELECT to_timestamp(floor({SERVER_NOW} / 60) * 60))",
        "<bounded>": LIMIT_LOCK_WAIT,
        "<now>": f"(SELECT {SERVER_NOW})",
        "<among :ids>": "= ANY (CAST(:ids AS bigint[]))",
        "<each :ids>": "unnest(CAST(:ids AS bigint[])) AS value",
        # With an array, the planner looks up each row, and does not join the whole table.
        r"<in> \((.*<skip locked>)\)": r"= ANY (ARRAY(\1))",
        "<skip locked>": "FOR UPDATE SKIP LOCKED",
        "</?locks>": "",
        "<lazily>": NO_LIMIT,
        "<position>": "strpos",
        "<row id>": "ctid",
        r"<successes up to (:\w+)>": r"(outcome, id) <= ('succeeded', CAST(\1 AS bigint))",
    }


DIALECTS: dict[str, Dialect] = {"sqlite": _SQLite(), "postgresql": _PostgreSQL()}


def as_datetime(seconds: float) -> datetime:
    """Convert epoch seconds to a time in UTC."""
    return _EPOCH + timedelta(seconds=seconds)


def read_time(stored: datetime | str) -> datetime:
    """Convert a time that a statement has returned to a time in UTC."""
    time = datetime.fromisoformat(stored) if isinstance(stored, str) else stored
    return time.replace(tzinfo=UTC) if time.tzinfo is None else time.astimezone(UTC)


def as_text(seconds: float) -> str:
    """Return the text in which SQLAlchemy stores a time on SQLite."""
    return (_NAIVE_EPOCH + timedelta(0, seconds)).isoformat(" ", "microseconds")
