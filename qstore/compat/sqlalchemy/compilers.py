"""What a custom SQL element needs from the compiler and its cache."""

from collections.abc import Hashable, Mapping
from typing import Any

from sqlalchemy import ColumnElement
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.sql.visitors import InternalTraversal


class Inline[T: Hashable](ColumnElement[Any]):
    """An element whose value is written into the SQL, and so belongs to the cache key of its statement.

    A parameter with `literal_execute` would do the same, but `executemany` refuses it.
    """

    _traverse_internals = [("value", InternalTraversal.dp_plain_obj)]  # noqa: RUF012  as in SQLAlchemy

    def __init__(self, value: T) -> None:
        self.value = value


def current_where(compiler: SQLCompiler, options: Mapping[str, Any]) -> ColumnElement[Any] | None:
    """Return the WHERE clause of the innermost statement. None while another part of it, such as HAVING, is compiled.

    Only WHERE and ON are compiled with the option `from_linter`.
    """
    if not compiler.stack or "from_linter" not in options:
        return None
    return getattr(compiler.stack[-1]["selectable"], "whereclause", None)
