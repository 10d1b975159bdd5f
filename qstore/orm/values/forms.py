"""The forms of a field's value in SQL, the elements that stand for a field, and the form that an expression has."""

from collections.abc import Iterable
from enum import Enum, auto
from typing import Any, override

import sqlalchemy as sa
from sqlalchemy.sql import operators
from sqlalchemy.sql.elements import ExpressionClauseList
from sqlalchemy.types import NullType, TypeEngine

from qstore.compat.sqlalchemy.ancestors import WithOwnColumns, own_order, unwrapped
from qstore.compat.sqlalchemy.elements import Inline, variants_of
from qstore.orm.functions import Sql
from qstore.orm.values.parameters import Argument
from qstore.orm.values.refusals import refuse_type


class Form(Enum):
    """A form of a field's value in SQL. `null` and a missing field are NULL, unless the form says otherwise."""

    JSON = auto()
    """JSON, with its `null`."""
    SQLALCHEMY_JSON = auto()
    """As SQLAlchemy gives the field of a JSON column. That is `JSON`, but with 1 and 0 for booleans on SQLite."""
    COMPARED_JSON = auto()
    """The same, in a comparison with JSON that qstore cannot convert."""
    JSONB = auto()
    """For the operators `||` and `-`, which only PostgreSQL has for JSON."""
    TEXT = auto()
    NUMBER = auto()
    """A number, with its fraction or all 64 bits. A boolean is 1 or 0."""
    BOOLEAN = auto()
    TRUTH = auto()
    """The result of Python's `bool`."""
    VALUE = auto()
    """The form of a selected field, which keeps its type. A server has JSON for that, with its `null`."""
    KEY = auto()
    """As `VALUE`, but `null` is NULL everywhere, and the database compares it by its value."""
    NATIVE = auto()
    """The best form to compare with an expression of an unknown type."""
    ARGUMENT = auto()
    """The best form for an unknown function."""
    UNTYPED = auto()
    """For the result of a function such as `lag`, which has no type that would decode it."""
    PARAMETER = auto()
    """Right of a parameter without a type, which the driver sends as it is."""
    MEMBER = auto()
    """To compare with another field. `null` equals `null`, and differs from each value."""
    PRESENCE = auto()
    """For a test for NULL."""
    ORDER = auto()
    """An item of ORDER BY."""


PLAIN = (Form.TEXT, Form.NUMBER, Form.BOOLEAN)
"""The forms of ordinary columns."""
JSON_FORMS = (Form.JSON, Form.SQLALCHEMY_JSON, Form.COMPARED_JSON, Form.JSONB)

_ON_NUMBERS = {
    *("abs", "ceil", "ceiling", "exp", "floor", "ln", "log", "log10", "mod", "pow", "power", "round", "sign", "sqrt"),
    *("trunc", "avg", "sum", "percentile_cont"),
    *("stddev", "stddev_pop", "stddev_samp", "var_pop", "var_samp", "variance"),
}
_ON_TEXTS = {
    *("concat", "concat_ws", "format", "lower", "upper", "replace", "trim", "ltrim", "rtrim"),
    *("aggregate_strings", "group_concat", "string_agg"),
}
_CHOICES = {
    **dict.fromkeys(("coalesce", "ifnull", "nullif", "min", "max", "least", "greatest", "any_value"), slice(None)),
    **dict.fromkeys(("first_value", "last_value", "nth_value", "distinct"), slice(1)),
    **dict.fromkeys(("lag", "lead"), slice(None, None, 2)),
    **dict.fromkeys(("if", "iif"), slice(1, None)),
}
"""The functions that return one of their arguments, with the positions of these arguments."""


class ValueType(Argument):
    """The type of a field. SQLAlchemy also gives it to `max(field)`, `sum(field)` and the like."""

    cache_ok = True


class Bare(WithOwnColumns):
    """An element whose SQL depends on its usage in the statement."""

    @override
    def column_class(self) -> type[sa.ColumnClause[Any]]:
        return BareColumn

    @override
    def self_group(self, against: operators.OperatorType | None = None) -> Any:
        """Add no parentheses: the SQL has some. More would make a condition of CASE differ from its result."""
        return sa.Grouping(self) if against is None else self


class BareField(Bare, sa.BinaryExpression[Any]):
    """The result of a subscript."""

    inherit_cache = True


class BareDocument(Bare, sa.TypeCoerce[Any]):
    """A whole payload or value."""

    inherit_cache = True


class BareColumn(Bare, sa.ColumnClause[Any]):
    """The column of a subquery that selects a field."""

    inherit_cache = True


class InForm(sa.FunctionElement[Any]):
    """An expression in a form. Its SQL follows when the database is known."""

    inherit_cache = True
    name = "value"

    def __init__(self, expression: Sql, form: Form, result: TypeEngine[Any] | None = None) -> None:
        super().__init__(expression, Inline(form))
        self.form = form
        self.type = result or _TYPES.get(form, NullType)()

    @property
    def source(self) -> Sql:
        """The expression before the conversion."""
        return self.clauses.clauses[0]

    @property
    def is_left_to_fields(self) -> bool:
        """Whether the fields inside the source take this form themselves."""
        inner = unwrapped(self.source)
        if isinstance(inner, (Bare, sa.ColumnClause)):
            return isinstance(inner, Bare)
        return self.form in (Form.VALUE, Form.KEY, Form.MEMBER) and form_of(inner) is Form.VALUE


_TYPES: dict[Form, type[TypeEngine[Any]]] = {
    **dict.fromkeys(JSON_FORMS, sa.JSON),
    Form.TEXT: sa.Text,
    Form.NUMBER: sa.Numeric,
    Form.BOOLEAN: sa.Boolean,
    Form.TRUTH: sa.Boolean,
    Form.ARGUMENT: Argument,
}


class JsonComparison(sa.BinaryExpression[bool]):
    """Compares a field with JSON. Only a binary expression has a truth value, which sets and dicts of columns need."""

    inherit_cache = True


class Fetched(sa.TypeCoerce[Any]):
    """A selected expression on its way to the driver, with the type that decodes it."""

    inherit_cache = True


def stored_json(expression: Sql) -> Sql | None:
    """Return a field as SQLAlchemy's own JSON. None for a value that has passed a subquery or a function."""
    match inner := unwrapped(expression):
        case BareField():
            return sa.BinaryExpression(inner.left, inner.right, inner.operator, type_=sa.JSON())
        case BareDocument():
            return sa.TypeCoerce(inner.clause, sa.JSON())
    return expression if isinstance(expression.type, sa.JSON) else None


def as_json(expression: Sql) -> Sql:
    """Return any expression as JSON."""
    json = stored_json(expression)
    return InForm(expression, Form.JSON) if json is None else json


def form_of_type(given: TypeEngine[Any]) -> Form | None:
    """Return the form that a field needs beside a type. None if the type is unknown."""
    if any(isinstance(variant, sa.JSON) for variant in variants_of(given).values()):
        return Form.JSON
    match given:
        case ValueType():
            return Form.VALUE
        case Argument():
            return Form.ARGUMENT
        case sa.TypeDecorator():
            return form_of_type(given.impl_instance)
        case NullType():
            return None
        case sa.JSON():
            return Form.JSON
        case sa.String() if not isinstance(given, sa.Enum):  # that type stores names, and JSON has values
            return Form.TEXT
        case sa.Integer() | sa.Numeric() | sa.Float():
            return Form.NUMBER
        case sa.Boolean():
            return Form.BOOLEAN
    return refuse_type(type(given))


def form_of(expression: Any, position: int = 0) -> Form | None:
    """Return the form of an expression, or of the column at a position of a query or a tuple. None if it is unknown."""
    inner = unwrapped(expression)
    match inner:
        case InForm(type=NullType()):
            return inner.form
        case sa.CompoundSelect():
            return _common(form_of(select, position) for select in inner.selects)
        case sa.SelectBase():
            return form_of(inner.selected_columns[position])
        case sa.CollectionAggregate(element=sa.ColumnElement(type=sa.ARRAY() as array)):
            return form_of_type(array.item_type)
        case sa.ScalarSelect() | sa.CollectionAggregate():
            return form_of(inner.element, position)
        case sa.Tuple():
            return form_of(inner.clauses[position])
        case ExpressionClauseList(operator=operators.and_, type=NullType()):  # the bounds of BETWEEN
            return _common(map(form_of, inner.clauses))
        case sa.BindParameter(type=sa.TupleType() | ValueType()):
            return Form.ARGUMENT
        case sa.ColumnElement(type=ValueType() | NullType()):
            return _form_of_parts(inner)
        case sa.ColumnElement():
            return form_of_type(inner.type)
    return None


def _form_of_parts(expression: Sql) -> Form | None:
    """Return the form of an expression whose type does not tell it."""
    if isinstance(expression, sa.ColumnClause) and expression not in expression.base_columns:
        form = form_of_origins(expression)
        return None if form is Form.VALUE and not isinstance(expression.type, ValueType) else form
    if isinstance(expression, sa.Function) and expression.name.lower() in ("json", "json_quote"):
        return Form.JSON
    return (
        form_for_function(expression) or _common(map(form_of, choices_of(expression))) or form_of_type(expression.type)
    )


def form_of_origins(column: Sql) -> Form | None:
    """Return the form of the expressions for which a subquery's column stands."""
    return _common(map(form_of, column.base_columns))


def form_for_function(function: Sql) -> Form | None:
    """Return the form that a well-known function takes and gives. None for any other expression."""
    if isinstance(function, sa.WithinGroup):
        return form_for_function(function.element)
    name = function.name.lower() if isinstance(function, sa.Function) else None
    if name in _ON_NUMBERS:
        return Form.NUMBER
    return Form.TEXT if name in _ON_TEXTS else None


def choices_of(expression: Any) -> list[Sql]:
    """Return the parts of an expression of which one is its result."""
    match expression:
        case sa.Function() if expression.name.lower() in _CHOICES:
            return list(expression.clauses)[_CHOICES[expression.name.lower()]]
        case sa.Case():
            results = [result for _, result in expression.whens]
            return results if expression.else_ is None else [*results, expression.else_]
        case sa.WithinGroup():
            return list(own_order(expression))
        case sa.FunctionFilter():
            return [expression.func]
        case sa.Over() | sa.UnaryExpression(operator=operators.distinct_op | None):
            return [expression.element]
    return []


def _common(forms: Iterable[Form | None]) -> Form | None:
    """Return the form that several expressions take together. A field follows the others."""
    found = set(forms)
    return next((form for form in (Form.JSON, *PLAIN, Form.VALUE) if form in found), None)
