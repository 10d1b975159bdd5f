"""The parts of SQL that differ between the databases. Each folder of a database has a subclass in `dialect.py`.

A statement that the databases share is a cached function of the dialect. Arguments and results of type `str` are SQL,
except those of the methods that return the values of parameters.
"""

import json
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import override

import sqlalchemy

from qstore.backends.database.transaction import Transaction
from qstore.common.clock import milliseconds
from qstore.errors import BackendUnsupported
from qstore.formats.naming import MYSQL

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_NAIVE_EPOCH = _EPOCH.replace(tzinfo=None)

_HAS_ONE_WRITER = {"sqlite": True, "postgresql": False, **dict.fromkeys(MYSQL, False)}


class Dialect(ABC):
    """The SQL of one database."""

    @property
    @abstractmethod
    def has_row_locks(self) -> bool:
        """Whether writers lock rows. Otherwise, the database has one write lock."""

    @property
    @abstractmethod
    def has_arrays(self) -> bool:
        """Whether a statement can take a list as an array, and many rows through `json_to_recordset`."""

    @property
    @abstractmethod
    def has_skip_scans(self) -> bool:
        """Whether a subquery can enter an index at `>` with a row of values, or with a value of the outer query."""

    @property
    @abstractmethod
    def has_conditional_upsert(self) -> bool:
        """Whether an upsert can have a WHERE for its update, and counts no row if that condition is false."""

    @property
    @abstractmethod
    def now(self) -> str:
        """The store's time in epoch seconds, computed once, so that an index can look it up. See `now_binds`."""

    @property
    @abstractmethod
    def clock(self) -> str:
        """As `now`, but a server can compute it again for each row."""

    @property
    @abstractmethod
    def clock_in_ms(self) -> str:
        """As `clock`, in epoch milliseconds."""

    @property
    @abstractmethod
    def minute(self) -> str:
        """The start of the current minute, as a stored time. See `minute_binds`."""

    @property
    @abstractmethod
    def start_of_query(self) -> str:
        """The database's own time in epoch seconds, for an SQL view, which has no parameters."""

    @property
    @abstractmethod
    def ids_table(self) -> str:
        """A table whose column `value` has the ids in `:ids`. See `ids_value`."""

    @property
    @abstractmethod
    def in_ids(self) -> str:
        """Follows a column, and tests whether `:ids` contains its value."""

    @property
    @abstractmethod
    def limit_lock_wait(self) -> str:
        """A condition that is always true, and limits how long its statement waits for locks."""

    @property
    @abstractmethod
    def commit_without_sync(self) -> str:
        """A condition that is always true, and lets its statement commit without waiting for the disk."""

    @property
    @abstractmethod
    def no_rows(self) -> str:
        """Follows the columns of a SELECT that has no table and no rows."""

    @property
    @abstractmethod
    def no_table(self) -> str:
        """Stands between the columns and the WHERE of a SELECT that has no table."""

    @property
    @abstractmethod
    def quote(self) -> str:
        """The character around a name."""

    @property
    @abstractmethod
    def longest_token(self) -> int | None:
        """The most characters in the column `starts.token`, if it has a length."""

    @property
    @abstractmethod
    def longest_limit_key(self) -> int | None:
        """The most characters in the columns `starts.key` and `parked.key`, if they have a length."""

    @property
    @abstractmethod
    def key_column(self) -> str:
        """The name `key`, which can be a reserved word."""

    @property
    @abstractmethod
    def backslash(self) -> str:
        """A text of one backslash."""

    @property
    @abstractmethod
    def time_type(self) -> str:
        """The type of a stored time in a CAST."""

    @property
    @abstractmethod
    def text_type(self) -> str:
        """The type of a text in a CAST."""

    @property
    @abstractmethod
    def bigint_type(self) -> str:
        """The type of an integer in a CAST."""

    @property
    @abstractmethod
    def float_type(self) -> str:
        """The type of a floating-point number in a CAST."""

    @property
    @abstractmethod
    def boolean_type(self) -> str:
        """The type of a truth value in a CAST."""

    @property
    @abstractmethod
    def json_type(self) -> str:
        """The type of a JSON value in a CAST."""

    def as_text(self, parameter: str) -> str:
        """Return a parameter of the type `text`."""
        return self.as_type(parameter, "text")

    def as_bigint(self, parameter: str) -> str:
        """Return a parameter of the type `bigint`."""
        return self.as_type(parameter, "bigint")

    def as_double(self, parameter: str) -> str:
        """Return a parameter of the type `double precision`."""
        return self.as_type(parameter, "double precision")

    def ids_value(self, ids: Iterable[int]) -> list[int] | str:
        """Return the value for `:ids`."""
        return list(ids) if self.has_arrays else json.dumps(list(ids))

    def is_among_ids(self, column: str) -> str:
        """As `in_ids`, for a column that is not the first one of its index. See `ids_binds`."""
        return f"{column} {self.in_ids}"

    def ids_binds(self, ids: Sequence[int]) -> dict[str, object]:
        """Return the parameters of `is_among_ids`, which include `:ids`."""
        return {"ids": self.ids_value(ids)}

    def upsert(self, table: str, values: Mapping[str, str], source: str, key: str, assignments: str) -> str:
        """Return an INSERT of `values` by column, whose SELECT ends with `source`.

        A row with the same `key` gets the `assignments`, which name the new row `excluded`. An assignment must not read
        a column that an earlier assignment has changed.
        """
        return f"""
        INSERT INTO {table} ({", ".join(values)}) SELECT {", ".join(values.values())} {source}
        ON CONFLICT ({key}) DO UPDATE SET {assignments}"""

    def values(self, rows: Iterable[str]) -> str:
        """Return a query with constant rows. Each row is a list of values without parentheses."""
        return "VALUES " + ", ".join(f"({row})" for row in rows)

    def constant(self, literal: str, type: str) -> str:
        """Return a literal or NULL with a type, as a column of a view."""
        return f"CAST({literal} AS {type})"

    def empty_query(self, types: Mapping[str, str]) -> str:
        """Return a query without rows. `types` has the type of each column by its name."""
        columns = (f"{self.constant('NULL', type)} AS {self.quote}{name}{self.quote}" for name, type in types.items())
        return f"SELECT {', '.join(columns)} {self.no_rows}"

    def concat(self, *texts: str) -> str:
        """Return texts joined into one."""
        return f"({' || '.join(texts)})"

    def without_leading(self, text: str, character: str) -> str:
        """Return a text without the occurrences of a character at its beginning."""
        return f"ltrim({text}, {character})"

    def by_index(self, table: str, index: str) -> str:  # noqa: ARG002  only for a planner that takes hints
        """Return a table of a FROM clause that is to be read through an index."""
        return table

    @abstractmethod
    def as_type(self, parameter: str, type: str) -> str:
        """Return a parameter with its type, which PostgreSQL cannot always infer."""

    @abstractmethod
    def read_clock(self, tx: Transaction) -> float:
        """Return the store's time in epoch seconds."""

    @abstractmethod
    def now_binds(self, tx: Transaction, *, in_ms: bool = False) -> dict[str, float]:
        """Return the parameters of `now` and `clock`, or of `clock_in_ms`."""

    @abstractmethod
    def minute_binds(self, tx: Transaction) -> dict[str, str]:
        """Return the parameters of `minute`."""

    @abstractmethod
    def ago(self, parameter: str) -> str:
        """Return the stored time some seconds ago. The parameter takes an `ago_value`."""

    @abstractmethod
    def ago_value(self, tx: Transaction, seconds: float) -> float | str:
        """Return the value for the parameter of `ago`."""

    @abstractmethod
    def epoch(self, parameter: str) -> str:
        """Return epoch seconds as a stored time. The parameter takes an `epoch_value`."""

    @abstractmethod
    def epoch_value(self, seconds: float | None) -> float | str | None:
        """Return the value for the parameter of `epoch`."""

    @abstractmethod
    def time(self, parameter: str) -> str:
        """Return a parameter that takes a stored time, as an earlier statement has returned it."""

    @abstractmethod
    def before_query(self, seconds: float) -> str:
        """Return the stored time some seconds before `start_of_query`."""

    @abstractmethod
    def is_listed(self, column: str) -> str:
        """As `in_ids`, for any number of ids. `queues.ids.listed_in` returns the parameters."""

    @abstractmethod
    def in_unlocked(self, query: str) -> str:
        """Return what follows a column to test for the values of a query. On PostgreSQL, it skips locked rows."""

    @abstractmethod
    def delete_batch(self, table: str, condition: str) -> str:
        """Return a DELETE for a condition that ends with ORDER BY and LIMIT."""

    @abstractmethod
    def lock_in_order(self, column: str) -> str:
        """Return what follows the WHERE condition of a query, to lock its rows in the order of a column."""

    @abstractmethod
    def gets_lock(self, rows: str) -> str:
        """Return a condition that locks the row in `TABLE WHERE …`. With row locks, it is false if that fails."""

    @abstractmethod
    def position(self, text: str, part: str) -> str:
        """Return where a part begins in a text, counted from 1, or else 0."""

    @abstractmethod
    def least(self, *values: str) -> str:
        """Return the lowest of several values."""

    @abstractmethod
    def greatest(self, *values: str) -> str:
        """Return the highest of several values."""

    @abstractmethod
    def quotient(self, dividend: str, divisor: int) -> str:
        """Return the division of an integer, without the remainder."""

    @abstractmethod
    def is_true(self, column: str) -> str:
        """Return the test of a boolean column, in the form for which the database uses an index."""

    @abstractmethod
    def is_false(self, column: str) -> str:
        """Return the opposite of `is_true`."""

    @abstractmethod
    def undecoded(self, text: str) -> str:
        """Return a text as bytes if another program can have stored invalid UTF-8."""


class ReturningDialect(Dialect):
    """The base of a dialect in which one statement can find rows, change them, and return them."""

    @abstractmethod
    def unlocked_rows(self, table: str, condition: str) -> str:
        """Return the WHERE condition of a write to the rows that meet `condition`, except locked ones."""


class TimesAsParameters(Dialect):
    """The base of a dialect whose statements get their times from `Transaction.now`."""

    now = ":now"
    clock = ":now"
    clock_in_ms = ":now"
    minute = ":minute"

    @override
    def read_clock(self, tx: Transaction) -> float:
        return float(tx.now())

    @override
    def now_binds(self, tx: Transaction, *, in_ms: bool = False) -> dict[str, float]:
        return {"now": milliseconds(tx.now()) if in_ms else tx.now()}

    @override
    def minute_binds(self, tx: Transaction) -> dict[str, str]:
        return {"minute": time_as_text(tx.now() // 60 * 60)}

    @override
    def ago(self, parameter: str) -> str:
        return parameter

    @override
    def ago_value(self, tx: Transaction, seconds: float) -> float | str:
        return time_as_text(tx.now() - seconds)

    @override
    def epoch(self, parameter: str) -> str:
        return parameter

    @override
    def epoch_value(self, seconds: float | None) -> float | str | None:
        return None if seconds is None else time_as_text(seconds)

    @override
    def time(self, parameter: str) -> str:
        return parameter


def has_one_writer(dialect: sqlalchemy.Dialect) -> bool:
    """Whether the database has a single write lock, as SQLite does. The stores then use the clock of this machine.

    Otherwise writers lock rows, and the stores use the clock of the server. BackendUnsupported if qstore does not
    support the dialect.
    """
    try:
        return _HAS_ONE_WRITER[dialect.name]
    except KeyError:
        raise BackendUnsupported(
            f"qstore does not support {dialect.name}. This version supports SQLite, PostgreSQL, MySQL and MariaDB"
        ) from None


def as_datetime(seconds: float) -> datetime:
    """Convert epoch seconds to a time in UTC."""
    return _EPOCH + timedelta(seconds=seconds)


def time_as_text(seconds: float) -> str:
    """Return the text in which SQLAlchemy stores a time on SQLite."""
    return (_NAIVE_EPOCH + timedelta(0, seconds)).isoformat(" ", "microseconds")
