"""Runs a query, and judges the result: right, refused, an error, or silently wrong."""

import datetime as dt
import math
import re
import sqlite3
from dataclasses import dataclass
from decimal import Decimal
from enum import StrEnum, auto
from typing import Any
from uuid import UUID

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from qstore import InvalidInput
from tests.fields.nesting import nesting
from tests.fields.queries import Computed, Exact, Query, Trait
from tests.fields.sources import marks, orders

_ANYWHERE = {Trait.NO_SINGLE_MEANING, Trait.COMPUTED_COLUMN_AS_OPERAND, Trait.ONE_OBJECT_TWICE}
_ON_MYSQL = _ANYWHERE | {Trait.LATE_PARAMETER_FIRST, Trait.SELECTS_UNTYPED_FUNCTION, Trait.GREATEST_OF_FIELDS}
MAY_BE_REFUSED = {
    "sqlite": _ANYWHERE,
    "turso": _ANYWHERE,
    "postgresql": _ANYWHERE | {Trait.LATE_PARAMETER_FIRST, Trait.MIN_OR_MAX, Trait.BOOLEAN_AMONG_FIELDS},
    "mysql": _ON_MYSQL,
    "mariadb": _ON_MYSQL
    | {Trait.MIN_OR_MAX, Trait.SORTED_BY_LABEL, Trait.SORTED_BY_FUNCTION, Trait.UNCONVERTED_JSON_COLUMN}
    | {Trait.CONTAINS_LIST_IN_LIST},
}
"""Each other refusal fails the test. Otherwise, refusing all queries would pass it."""

_ADVICE = re.compile(r"\bas_(string|integer|float|numeric|boolean|uuid|datetime)\b|Use ==")
_ERRORS_OF_POSTGRESQL = {
    Trait.FUNCTION_OF_ONE_TYPE: r"function \w+\([^)]*jsonb[^)]*\) does not exist",
    Trait.SELECTS_UNTYPED_FUNCTION: r"operator does not exist: .*jsonb",  # for the column of a subquery
}
_LIMITS: dict[str, dict[str, str]] = {database: {} for database in MAY_BE_REFUSED}
"""For each database, the errors that plain columns can give too, each with the code that can cause it."""
_LIMITS["turso"]["Scalar subquery is not supported in this context"] = r"\.over\("  # in a window function's argument
_LIMITS["postgresql"]["integer out of range"] = r"\b\d+ [-+*] func\."  # SQLAlchemy types both sides as Integer
if sqlite3.sqlite_version_info < (3, 46):
    _LIMITS["sqlite"]["parser stack overflow"] = r"\bselect\((?s:.*)\bselect\("
if sa.__version__.startswith("2.0."):
    for _limits in _LIMITS.values():
        _limits["(builtins.AssertionError)"] = r"\btuple_\("  # for a list of tuples that stands in a query twice
_NAMES = {**vars(sa), "marks": marks, "orders": orders, "order": orders.c}
_NAMES |= {"Decimal": Decimal, "UUID": UUID, "datetime": dt}


class Verdict(StrEnum):
    RIGHT = auto()
    REFUSED = auto()
    """qstore has raised an error that advises a conversion, or `==`."""
    DATABASE_ERROR = auto()
    ERROR = auto()
    WRONG = auto()


@dataclass(frozen=True)
class Outcome:
    query: Query
    verdict: Verdict
    detail: str = ""

    @property
    def is_accepted(self) -> bool:
        match self.verdict:
            case Verdict.REFUSED:
                return not self.query.traits.isdisjoint(MAY_BE_REFUSED[self.query.source.database])
            case Verdict.DATABASE_ERROR | Verdict.ERROR if self._has_met_limit:
                return True
            case Verdict.DATABASE_ERROR:
                patterns = [pattern for trait, pattern in _ERRORS_OF_POSTGRESQL.items() if trait in self.query.traits]
                return any(re.search(pattern, self.detail) for pattern in patterns)
        return self.verdict is Verdict.RIGHT

    @property
    def is_error_of_deep_query(self) -> bool:
        return self.verdict is Verdict.DATABASE_ERROR and nesting(str(self.query)) >= 3

    @property
    def _has_met_limit(self) -> bool:
        limits = _LIMITS[self.query.source.database]
        return any(error in self.detail and re.search(code, str(self.query)) for error, code in limits.items())

    def __str__(self) -> str:
        return f"# {self.verdict}, with p = {self.query.source.name}\n{self.query}\n# {self.detail}"


def judge(query: Query) -> Outcome:
    try:
        rows = _run(query)
    except DBAPIError as error:
        return Outcome(query, Verdict.DATABASE_ERROR, _summary(error))
    except Exception as error:  # noqa: BLE001  each error has a verdict
        cause = getattr(error, "orig", error)  # SQLAlchemy wraps an error about a parameter
        is_refusal = isinstance(cause, InvalidInput) and _ADVICE.search(str(cause))
        return Outcome(query, Verdict.REFUSED if is_refusal else Verdict.ERROR, _summary(error))
    difference = _difference(rows, query)
    return Outcome(query, Verdict.WRONG, difference) if difference else Outcome(query, Verdict.RIGHT)


def _summary(error: Exception) -> str:
    first_line = str(error).partition("\n")[0]
    return f"{type(error).__name__}: {first_line}"


def _run(query: Query) -> list[tuple[Any, ...]]:
    source = query.source
    names = {**_NAMES, "Model": source.model, "p": source.json, "i": source.number}
    exec("\n".join(query.definitions), names)
    with source.engine.connect() as connection:  # it rolls back
        if query.write is None:
            result = connection.execute(eval(query.code, names), query.parameters)
        else:
            connection.execute(eval(query.write, names), query.parameters)
            result = connection.execute(eval(query.code, names))
        return [tuple(row) for row in result]


def _difference(rows: list[tuple[Any, ...]], query: Query) -> str | None:
    """Describe how the rows differ from Python's answer. Returns None if they do not."""
    lacking, surplus = list(query.answer), []
    for row in rows:
        place = next((place for place, expected in enumerate(lacking) if _is_same(row, expected)), None)
        if place is None:
            surplus.append(row)
        else:
            del lacking[place]
    if surplus or lacking:
        return f"{len(surplus)} surplus rows: {surplus[:4]}; {len(lacking)} lacking rows: {lacking[:4]}"
    if query.is_ordered and not _is_same(rows, query.answer):
        return f"found the order {rows}, expected {query.answer}"
    return None


def _is_same(found: Any, expected: Any) -> bool:
    """Compare values and types. Unlike `==`, this tells True from 1, and 17 from Decimal(17)."""
    match expected:
        case Computed(bool() as value):
            return isinstance(found, int) and found == value
        case Computed(int() | float() as value):
            if type(found) not in (int, float, Decimal):
                return False
            # MySQL divides integers to four places.
            return bool(found == value) if value.is_integer() else math.isclose(found, value, abs_tol=1e-4)
        case Computed(dt.datetime() as time):
            return found in (time, time.replace(tzinfo=None))
        case Exact(value):
            return type(found) is type(value) and found == value
        case Computed(value):
            return _is_same(found, value)
        case float():  # JSON does not tell 17.0 from 17
            return type(found) in (int, float) and found == expected
        case list() | tuple():
            has_same_length = type(found) is type(expected) and len(found) == len(expected)
            return has_same_length and all(map(_is_same, found, expected, strict=True))
        case dict():
            has_same_keys = isinstance(found, dict) and found.keys() == expected.keys()
            return has_same_keys and all(_is_same(found[key], value) for key, value in expected.items())
    return type(found) is type(expected) and found == expected
