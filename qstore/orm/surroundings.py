"""Finds the operators that can receive an expression, so that its compilation can refuse a wrong operand.

SQLAlchemy asks only the left operand's type about an operator, and the database is not known at that time.
"""

from collections.abc import Iterator
from itertools import product
from typing import Any

import sqlalchemy as sa
from sqlalchemy.sql import operators
from sqlalchemy.sql.elements import ExpressionClauseList
from sqlalchemy.sql.visitors import iterate
from sqlalchemy.types import TypeEngine

from qstore.compat.sqlalchemy.ancestors import ancestors, unwrapped
from qstore.orm.functions import Sql

type Operation = sa.BinaryExpression[Any] | ExpressionClauseList[Any]


def operations_around() -> list[Operation]:
    """Return the operations that contain the element that is being compiled.

    If a subquery in FROM contains the element, each operation of the statement can receive it.
    """
    elements = [ancestor.element for ancestor in ancestors()]
    if any(isinstance(element, sa.AliasedReturnsRows) for element in elements):
        elements += iterate(elements[-1])
    return [element for element in elements if isinstance(element, (sa.BinaryExpression, ExpressionClauseList))]


def compared_sides() -> Iterator[tuple[Sql, Sql]]:
    """Yield both sides of the comparisons around the element that is being compiled, in both orders."""
    for operation in operations_around():
        if isinstance(operation, sa.BinaryExpression) and operators.is_comparison(operation.operator):
            for left, right in _compared_pairs(operation):
                yield left, right
                yield right, left


def _compared_pairs(comparison: sa.BinaryExpression[Any]) -> Iterator[tuple[Sql, Sql]]:
    left = unwrapped(comparison.left)
    width = len(left.clauses) if isinstance(left, sa.Tuple) else 1
    for position in range(width):
        yield from product(origins(left, position), origins(comparison.right, position))


def origins(operand: Any, position: int = 0) -> Iterator[Sql]:
    """Yield the expressions for which an operand stands. `position`: the column of a tuple or of a query."""
    match inner := unwrapped(operand):
        case sa.CompoundSelect():
            for select in inner.selects:
                yield from origins(select, position)
        case sa.SelectBase():
            for column in inner.selected_columns.values()[position : position + 1]:
                yield from origins(column)
        case sa.ScalarSelect() | sa.CollectionAggregate():
            yield from origins(inner.element, position)
        case sa.Tuple():
            for column in inner.clauses[position : position + 1]:
                yield from origins(column)
        case sa.ClauseList():  # the items of IN
            for item in inner.clauses:
                yield from origins(item, position)
        case sa.ColumnClause() if inner not in inner.base_columns:
            for column in inner.base_columns:
                yield from origins(column)
        case sa.ColumnElement():
            yield inner


def stored_type(given: TypeEngine[Any], dialect: sa.Dialect) -> TypeEngine[Any]:
    """Return the type that a database has for a type with variants or decorators."""
    chosen = given.dialect_impl(dialect)
    while isinstance(chosen, sa.TypeDecorator):
        chosen = chosen.impl_instance
    return chosen
