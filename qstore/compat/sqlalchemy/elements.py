"""What custom SQL elements and types need: the compiler's state, the cache key, and the variants of a type."""

from collections.abc import Hashable, Mapping
from typing import Any

from sqlalchemy import ColumnElement
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.sql.visitors import InternalTraversal
from sqlalchemy.types import TypeEngine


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


def variants_of(column_type: TypeEngine[Any]) -> Mapping[str, TypeEngine[Any]]:
    """Return the variants of a type by the names of their dialects.

    No public attribute lists them, and `dialect_impl` returns only the type for one given dialect.
    """
    return column_type._variant_mapping


def set_variants(column_type: Any, variants: Mapping[str, TypeEngine[Any]]) -> None:
    """Replace the mapping that `variants_of` has returned. `with_variant` cannot add an unlisted variant."""
    column_type._variant_mapping = variants
