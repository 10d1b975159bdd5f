"""Describes a converted field of `payload` or `value_json` without SQL, so that a revision can name it in an index."""

from typing import Any, Literal, NamedTuple

from sqlalchemy import Dialect, Grouping, Label

from qstore.formats.naming import MYSQL
from qstore.orm.conversions import Conversion
from qstore.orm.documents import path_of
from qstore.orm.functions import Sql
from qstore.orm.paths import Subscript, can_be_inline

_MOST_DIGITS_ON_MYSQL = 35


class ConvertedField(NamedTuple):
    """An expression such as `payload["order"]["total"].as_numeric(10, 2)`."""

    path: tuple[Subscript, ...]
    """An item for each pair of brackets. `payload["a", "b"]` has the single item `("a", "b")`, and other SQL."""
    conversion: str
    """The name of the method, such as `as_integer`."""
    arguments: tuple[int, ...] = ()
    """The precision and the scale of `as_numeric`."""


def converted_field(expression: object) -> ConvertedField | None:
    """Return the field that an expression converts. None for any other expression."""
    while isinstance(expression, (Label, Grouping)):
        expression = expression.element
    if not isinstance(expression, Conversion):
        return None
    path = path_of(expression.json)
    return None if path is None else ConvertedField(path, expression.method, expression.arguments)


def convert(document: Any, field: ConvertedField) -> Sql:
    """Return the expression for a field of a document such as `QueueMessage.payload`."""
    value = document
    for subscript in field.path:
        value = value[subscript]
    converted: Sql = getattr(value, field.conversion)(*field.arguments)
    return converted


def why_unindexable(field: ConvertedField, attribute: Literal["payload", "value_json"], dialect: Dialect) -> str | None:
    """Return the reason why a database cannot index a field. None if it can."""
    if not all(map(can_be_inline, field.path)):
        return 'The name of an indexed field must be printable, and have none of the characters % [ " \\.'
    if getattr(dialect, "is_mariadb", False):
        return "MariaDB cannot index an expression, and so no field."
    if dialect.name in MYSQL and field.conversion == "as_string":
        return "MySQL cannot index a text of unlimited length, and so no field with as_string()."
    if dialect.name in MYSQL and field.conversion == "as_numeric":
        precision, scale = field.arguments
        if precision - scale > _MOST_DIGITS_ON_MYSQL:  # a larger number would make its write fail
            return f"MySQL cannot index as_numeric() with more than {_MOST_DIGITS_ON_MYSQL} digits before the point."
    if dialect.name == "postgresql" and attribute == "value_json":
        return "PostgreSQL cannot decode bytes in an index, and so cannot index a field of value_json."
    return None
