"""Where an element stands in the statement that is being compiled.

SQLAlchemy tells an element nothing about its parent, and has no hook for `order_by(x)` or `func.max(x)`. One element
can also stand in several places, and the ORM compiles a rewritten statement. Only the call stack has the exact place.
"""

import inspect
import re
from collections.abc import Iterator, Sequence
from traceback import walk_stack
from types import FrameType
from typing import Any, Literal, NamedTuple, override

from sqlalchemy import (
    ClauseElement,
    ColumnClause,
    ColumnElement,
    CompoundSelect,
    Executable,
    Grouping,
    Label,
    LambdaElement,
    Select,
    TextClause,
    UnaryExpression,
)
from sqlalchemy.sql import operators
from sqlalchemy.sql.compiler import SQLCompiler, _CompileLabel, ilike_case_insensitive
from sqlalchemy.sql.elements import _label_reference, _textual_label_reference
from sqlalchemy.types import TypeEngine

type Clause = Literal["columns", "GROUP BY", "ORDER BY", "DISTINCT ON", "LIMIT"]

_CLAUSES: dict[str, Clause] = {
    "_label_select_column": "columns",
    "_label_returning_column": "columns",
    "group_by_clause": "GROUP BY",
    "order_by_clause": "ORDER BY",
    "get_select_precolumns": "DISTINCT ON",
    "visit_postgresql_distinct_on": "DISTINCT ON",  # since SQLAlchemy 2.1
    "limit_clause": "LIMIT",
}
"""The parts of a statement, by the methods that compile them."""

_WRAPPERS = (Grouping, Label, _CompileLabel, _label_reference, ilike_case_insensitive)


class Ancestor(NamedTuple):
    """An element that contains the current one. `clause`: the part of a statement. None for a condition or a value."""

    element: Any
    clause: Clause | None = None


def ancestors() -> list[Ancestor]:
    """Return the elements that the compiler has begun and not ended, from the innermost one."""
    found: list[Ancestor] = []
    for frame, _ in walk_stack(inspect.currentframe()):
        element = _element_of(frame)
        if element is not None and not (found and _is_same(element, found[-1].element)):
            found.append(Ancestor(element, _CLAUSES.get(frame.f_code.co_name)))
    return found


def _element_of(frame: FrameType) -> ClauseElement | None:
    """Return the element of a function whose first two parameters are an element and the compiler, in any order."""
    if frame.f_code.co_argcount < 2:
        return None
    match [frame.f_locals.get(name) for name in frame.f_code.co_varnames[:2]]:
        case [SQLCompiler(), ClauseElement() as element] | [ClauseElement() as element, SQLCompiler()]:
            return element
    return None


def _is_same(outer: ClauseElement, inner: ClauseElement) -> bool:
    """Whether two frames compile one element. The inner frame can have the ORM's copy of a statement."""
    is_copy = isinstance(inner, Executable) and not isinstance(inner, ColumnElement)
    return outer is inner or (is_copy and outer.__visit_name__ == inner.__visit_name__ != "compound_select")


def is_wrapper(element: object) -> bool:
    """Whether an element only gives a name or parentheses to another one."""
    return isinstance(element, (*_WRAPPERS, LambdaElement))


def unwrapped(element: Any) -> Any:
    """Return an expression without its labels, parentheses and lambdas."""
    if isinstance(element, LambdaElement):
        return unwrapped(element._resolved)
    return unwrapped(element.element) if isinstance(element, _WRAPPERS) else element


def distinct_keys(select: Select[Any]) -> list[Any]:
    """Return the expressions by which GROUP BY or DISTINCT merges the rows of a query."""
    keys = [*select._group_by_clauses, *(select.selected_columns if select._distinct else ())]
    return [unwrapped(_resolved(key, select)) for key in keys]


def sort_keys(select: Select[Any] | CompoundSelect[Any]) -> Sequence[Any]:
    """Return the items of ORDER BY."""
    return select._order_by_clauses


def sorted_names(select: Select[Any] | CompoundSelect[Any]) -> Iterator[str]:
    """Yield the names in ORDER BY that can refer to a selected column."""
    for key in select._order_by_clauses:
        named = key
        while isinstance(named, (UnaryExpression, _label_reference)):
            named = named.element
        if isinstance(named, _textual_label_reference):
            yield named.element
        elif isinstance(named, TextClause) or (isinstance(named, ColumnClause) and named.is_literal):
            yield from re.findall(r"\w+", str(named))
        elif isinstance(named, Label) or (
            isinstance(named, ColumnClause) and (named.table is None or isinstance(select, CompoundSelect))
        ):
            yield named.name


def _resolved(key: Any, select: Select[Any]) -> Any:
    return select.selected_columns.get(key.element) if isinstance(key, _textual_label_reference) else key


def own_order(element: Any) -> Any:
    """Return the ORDER BY inside a window or an aggregate. None if an element has none."""
    is_inline = element.__visit_name__ == "aggregate_orderby_inline"  # since SQLAlchemy 2.1
    return element.aggregate_order_by if is_inline else vars(element).get("order_by")


def written_values(statement: Any) -> list[tuple[Any, Any]]:
    """Return the columns that an INSERT or an UPDATE sets, each with its value."""
    pairs = list((statement._values or {}).items())
    pairs += getattr(statement, "_ordered_values", None) or ()  # before SQLAlchemy 2.1
    for rows in statement._multi_values:
        for row in rows:
            pairs += row.items() if isinstance(row, dict) else zip(statement.table.c, row, strict=False)
    if statement.is_insert:
        clause = statement._post_values_clause
        for part in getattr(clause, "clauses", [clause]):
            pairs += dict(getattr(part, "update_values_to_set", ())).items()
            pairs += dict(getattr(part, "update", ())).items()
    return [(statement.table.c.get(key) if isinstance(key, str) else key, value) for key, value in pairs]


def selected_into(insert: Any) -> list[ColumnElement[Any]]:
    """Return the columns that an INSERT fills from a SELECT."""
    return [insert.table.c[name] for name in insert._select_names]


class WithOwnColumns(ColumnElement[Any]):
    """An expression that chooses the class of the column that stands for it in a subquery."""

    def column_class(self) -> type[ColumnClause[Any]]:
        """Return that class."""
        raise NotImplementedError

    @override
    def _make_proxy(self, *arguments: Any, **options: Any) -> Any:
        key, column = super()._make_proxy(*arguments, **options)
        column.__class__ = self.column_class()
        return key, column


class AdaptingComparator(TypeEngine.Comparator[Any]):
    """A comparator that decides the operator and the type where its expression is right of one without a type."""

    def adapt(self, op: operators.OperatorType, left: ColumnElement[Any]) -> tuple[Any, TypeEngine[Any]] | None:
        """Return the operator and the type of the result. None keeps SQLAlchemy's choice."""
        raise NotImplementedError

    @override
    def _adapt_expression(self, op: operators.OperatorType, other_comparator: Any) -> Any:
        return self.adapt(op, other_comparator.expr) or super()._adapt_expression(op, other_comparator)
