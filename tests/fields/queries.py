"""A query with Python's answer, and the traits for which a database may refuse it."""

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

from tests.fields.sources import Source


class Trait(Enum):
    NO_SINGLE_MEANING = auto()
    """`field + field`, or a field beside a datetime or beside a column of a type that JSON lacks."""
    MIN_OR_MAX = auto()
    SORTED_BY_LABEL = auto()
    """Also a sorted union, which can only be sorted by a label."""
    SORTED_BY_FUNCTION = auto()
    """The order depends on a function of fields alone, such as `coalesce`."""
    UNCONVERTED_JSON_COLUMN = auto()
    """The application's JSON stands in IN with a field, or left of a subquery's column."""
    CONTAINS_LIST_IN_LIST = auto()
    GREATEST_OF_FIELDS = auto()
    LATE_PARAMETER_FIRST = auto()
    """A parameter without a type stands left of a field."""
    ONE_OBJECT_TWICE = auto()
    """One Python object is both the value and a result of CASE."""
    SELECTS_UNTYPED_FUNCTION = auto()
    """The result of a function such as `lag`, `nullif` or `greatest` of fields alone is selected."""
    COMPUTED_COLUMN_AS_OPERAND = auto()
    """A subquery's column that is a function of fields stands beside a column, or in a function."""
    BOOLEAN_AMONG_FIELDS = auto()
    """A boolean column stands in IN with a subquery of fields."""
    FUNCTION_OF_ONE_TYPE = auto()
    """A field is the argument of a function such as `lower` or `abs`, which PostgreSQL does not have for jsonb."""


@dataclass(frozen=True)
class Computed:
    """An expected value that the database has computed.

    A number can have any numeric type, and a boolean be 1 or 0. A time in UTC can lack its zone, as it does in
    SQLAlchemy's `DateTime` outside PostgreSQL.
    """

    value: Any

    def __repr__(self) -> str:
        return repr(self.value)


@dataclass(frozen=True)
class Exact:
    """An expected number that must have Python's type: 30.0 is not 30."""

    value: Any

    def __repr__(self) -> str:
        return repr(self.value)


@dataclass(frozen=True)
class Query:
    source: Source
    code: str
    """The SELECT whose rows are compared with the answer."""
    answer: list[tuple[Any, ...]]
    is_ordered: bool = False
    definitions: tuple[str, ...] = ()
    """Assignments of the names that the code uses, such as a subquery."""
    write: str | None = None
    """A statement that runs before the SELECT, and is rolled back after it."""
    parameters: dict[str, Any] = field(default_factory=dict)
    """The values of the late parameters of the write or, without a write, of the SELECT."""
    traits: frozenset[Trait] = frozenset()

    def __str__(self) -> str:
        lines = [*self.definitions, self.write or self.code]
        if self.parameters:
            lines[-1] += f", {self.parameters}"
        if self.write:
            lines.append(self.code)
        return "\n".join(lines)
