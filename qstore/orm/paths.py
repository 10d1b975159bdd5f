"""The path of a field in JSON. It is written into the SQL, because no database matches a parameter with an index."""

import re
from typing import Any, TypeGuard, TypeIs

from sqlalchemy import BinaryExpression, Text
from sqlalchemy.exc import CompileError
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql import operators
from sqlalchemy.sql.compiler import SQLCompiler

from qstore.compat.sqlalchemy.elements import Inline
from qstore.formats.naming import MYSQL

type Key = str | int
type Subscript = Key | tuple[Key, ...]
"""What stands in one pair of brackets: `payload["items"]`, `payload[0]` or `payload["items", 0]`."""

# SQLAlchemy and the drivers find their placeholders by `%` and `[`, also in a literal. The versions of SQLAlchemy
# escape `"` and `\` differently.
_SPECIAL = re.compile(r'[%["\\]')


class InlineSubscript(Inline[Subscript]):
    """A subscript as a literal."""

    inherit_cache = True


def keys_of(subscript: Subscript) -> tuple[Key, ...]:
    """Return the names and positions in a subscript."""
    return subscript if isinstance(subscript, tuple) else (subscript,)


def is_subscript(value: object) -> TypeIs[Subscript]:
    """Whether a value consists of names and positions, and not of SQL expressions."""
    keys = value if isinstance(value, tuple) else (value,)
    return all(type(key) in (str, int) for key in keys)


def is_field(json: object) -> TypeGuard[BinaryExpression[Any]]:
    """Whether an expression is the result of a subscript."""
    subscripts = (operators.json_getitem_op, operators.json_path_getitem_op)
    return isinstance(json, BinaryExpression) and json.operator in subscripts


def can_be_inline(subscript: Subscript) -> bool:
    """Whether a subscript can be a literal. Any other one remains a parameter."""
    names = [key for key in keys_of(subscript) if isinstance(key, str)]
    return all(name.isprintable() and not _SPECIAL.search(name) for name in names)


@compiles(InlineSubscript)
def _on_sqlite(element: InlineSubscript, compiler: SQLCompiler, **_: Any) -> str:
    return compiler.render_literal_value(_json_path(element.value, end="#"), Text())


@compiles(InlineSubscript, *MYSQL)
def _on_mysql(element: InlineSubscript, compiler: SQLCompiler, **_: Any) -> str:
    counts_from_end = any(isinstance(key, int) and key < 0 for key in keys_of(element.value))
    if counts_from_end and getattr(compiler.dialect, "is_mariadb", False):
        raise CompileError(
            f"expected a position of at least 0, found {element.value!r}. From the second row on, MariaDB finds the"
            " wrong item for a negative position. Count from the start of the list"
        )
    return compiler.render_literal_value(_json_path(element.value, end="last"), Text())


@compiles(InlineSubscript, "postgresql")
def _on_postgresql(element: InlineSubscript, compiler: SQLCompiler, **_: Any) -> str:
    subscript = element.value
    if isinstance(subscript, int):
        return str(subscript)
    text = subscript if isinstance(subscript, str) else "{" + ", ".join(map(str, subscript)) + "}"
    return compiler.render_literal_value(text, Text())


def _json_path(subscript: Subscript, end: str) -> str:
    """Return a path such as `$."items"[0]`. `end` is the word from which a negative position counts."""
    path = "$"
    for key in keys_of(subscript):
        if isinstance(key, str):
            path += f'."{key}"'
        elif key >= 0:
            path += f"[{key}]"
        else:
            distance = -key if end == "#" else -key - 1  # `#` is the length, and `last` the last position
            path += f"[{end}-{distance}]"
    return path
