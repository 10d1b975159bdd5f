"""An expression in two forms: as code for SQLAlchemy, and as a function that computes its value in Python."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any
from uuid import UUID

from tests.fields.documents import MISSING, Field, Kind, Row, instant

CONVERSIONS: dict[Kind, tuple[str, Callable[[str], Any]]] = {
    Kind.TIME: ("as_datetime()", instant),
    Kind.UUID: ("as_uuid()", UUID),
}
"""For each kind that JSON has as a text, the method that converts a field, and the function that Python uses."""


class Undefined(Exception):
    """A term has no single right value for a row, so the query must leave that row out."""


@dataclass(frozen=True)
class Term:
    code: str
    evaluate: Callable[[Row], Any]
    """Returns None for NULL."""
    field: Field | None = None
    """Set if the term is a field and nothing else."""
    can_be_field: bool = False
    """Whether the result can be a field that no operator has converted, as in `coalesce(field, 0)`."""
    is_fields_alone: bool = False
    """Whether each possible result is such a field, so that nothing tells the term's type."""
    is_untyped_function: bool = False
    """Whether the result can come from a function of fields alone to which SQLAlchemy gives no type."""
    is_conversion: bool = False

    def is_missing(self, row: Row) -> bool:
        return self.field is not None and self.field.read(row.document) is MISSING

    def is_defined(self, row: Row) -> bool:
        try:
            self.evaluate(row)
        except Undefined:
            return False
        return True


def constant(value: Any, code: str | None = None) -> Term:
    return Term(code or repr(value), lambda _: value)


def of_field(field: Field, code: str) -> Term:
    def evaluate(row: Row) -> Any:
        value = field.read(row.document)
        return None if value is MISSING else value

    return Term(code, evaluate, field, can_be_field=True, is_fields_alone=True)


def converted(term: Term) -> Term:
    """Convert a field if its kind needs that."""
    assert term.field
    if term.field.kind not in CONVERSIONS:
        return term
    method, function = CONVERSIONS[term.field.kind]
    return replace(strict(f"{{}}.{method}", function, term), is_conversion=True)


def combined(template: str, function: Callable[..., Any], *operands: Term) -> Term:
    """Return a term whose function also gets the operands that are NULL."""
    code = template.format(*(operand.code for operand in operands))
    return Term(code, lambda row: function(*(operand.evaluate(row) for operand in operands)))


def strict(template: str, function: Callable[..., Any], *operands: Term) -> Term:
    """Return a term that is NULL if an operand is NULL."""
    return combined(template, lambda *values: None if None in values else function(*values), *operands)


def choosing(term: Term, *results: Term, has_type: bool = True) -> Term:
    """Mark a term, such as `coalesce` or `case`, whose value is that of one of the results."""
    is_fields_alone = all(result.is_fields_alone for result in results)
    has_untyped_result = any(result.is_untyped_function for result in results)
    return Term(
        term.code,
        term.evaluate,
        can_be_field=any(result.can_be_field for result in results),
        is_fields_alone=is_fields_alone,
        is_untyped_function=has_untyped_result or (is_fields_alone and not has_type),
    )


def truth(value: Any) -> bool | None:
    return None if value is None else bool(value)


def negation(value: Any) -> bool | None:
    return None if value is None else not value


def conjunction(values: Iterable[Any]) -> bool | None:
    truths = [truth(value) for value in values]
    if False in truths:
        return False
    return None if None in truths else True


def disjunction(values: Iterable[Any]) -> bool | None:
    return negation(conjunction(map(negation, values)))
