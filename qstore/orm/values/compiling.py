"""Compiles a field without a conversion: finds its usage, and lets the database's module write the SQL."""

from collections.abc import Iterator
from itertools import dropwhile
from typing import Any

import sqlalchemy as sa
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.sql.visitors import iterate
from sqlalchemy.types import NullType

from qstore.compat.sqlalchemy.ancestors import Ancestor, ancestors, sort_keys, unwrapped
from qstore.compat.sqlalchemy.elements import current_where
from qstore.formats.naming import MYSQL
from qstore.orm import uuid_checks
from qstore.orm.functions import Sql
from qstore.orm.surroundings import compared_sides
from qstore.orm.values import usages
from qstore.orm.values.database import Database
from qstore.orm.values.forms import (
    JSON_FORMS,
    Bare,
    BareColumn,
    BareDocument,
    BareField,
    Fetched,
    Form,
    InForm,
    ValueType,
    form_of,
    form_of_origins,
    stored_json,
)
from qstore.orm.values.mysql import Mariadb, Mysql
from qstore.orm.values.postgresql import Postgresql
from qstore.orm.values.refusals import refuse
from qstore.orm.values.sqlite import Sqlite
from qstore.orm.values.usages import Usage


def _database(compiler: SQLCompiler) -> Database:
    if compiler.dialect.name in MYSQL:
        return Mariadb() if getattr(compiler.dialect, "is_mariadb", False) else Mysql()
    return Postgresql() if compiler.dialect.name == "postgresql" else Sqlite()


class _Unconverted(sa.FunctionElement[Any]):
    """The name of a `BareColumn`."""

    inherit_cache = True


@compiles(_Unconverted)
def _compile_name(element: _Unconverted, compiler: SQLCompiler, **options: Any) -> str:
    [column] = element.clauses
    return compiler.visit_column(column, **options)  # type: ignore[arg-type]  # the one clause is a column


@compiles(BareField)
@compiles(BareDocument)
@compiles(BareColumn)
def _compile_field(field: Bare, compiler: SQLCompiler, **options: Any) -> str:
    _, *above = ancestors()
    database = _database(compiler)
    usage = usages.usage_of(field, above)
    source = stored_json(field)
    if source is None:
        source = _Unconverted(field)
        form = form_of(field)
    else:
        form = Form.JSON
    if form not in (Form.JSON, Form.VALUE):  # a union has converted it
        return compiler.process(_converted(source, form, usage, database), **options)

    database.check(usage)
    for expression, other in compared_sides():
        if isinstance(expression, Bare):
            uuid_checks.check_text(other.type, compiler.dialect)
    if _ends_in_plain_column(above):
        _check_plain_columns(compiler.statement, database)
    if Form.JSON not in database.accepts_value_for and _is_read_as_json(above):
        refuse("on SQLite, * and a column() of the type JSON cannot read a subquery's field. Use subquery.c")
    if current_where(compiler, options) is None and usages.is_key(field, above):
        source = database.as_key(source, usage)
    converted = _converted(source, form, usage, database)
    if usages.is_listed(field, above):
        converted = database.never_null(converted, usage.form)
    sql = compiler.process(converted, **options)
    return f"({sql})" if isinstance(converted, sa.BinaryExpression) else sql


@compiles(InForm)
def _compile_form(element: InForm, compiler: SQLCompiler, **options: Any) -> str:
    source = element.source
    if not element.is_left_to_fields:
        form = form_of(source)
        if form is Form.VALUE and not isinstance(unwrapped(source), sa.ColumnClause):
            source = InForm(source, Form.VALUE)
        database = _database(compiler)
        database.check(Usage(element.form))
        source = _converted(source, form, Usage(element.form), database)
    return f"({compiler.process(source, **options)})"


def _converted(source: Sql, form: Form | None, usage: Usage, database: Database) -> Sql:
    """Convert an expression that has a form."""
    if form is Form.JSON:
        return database.from_json(source, usage)
    if form is Form.VALUE:
        return database.from_value(source, usage)
    return database.to_json(source, form) if usage.form in JSON_FORMS else source


@compiles(Fetched)
def _compile_fetched(element: Fetched, compiler: SQLCompiler, **options: Any) -> str:

    def to_sql(expression: Sql) -> str:
        return compiler.process(expression, **options)

    is_value = isinstance(element.type, ValueType)
    return _database(compiler).fetched(element.clause, to_sql) if is_value else to_sql(element.clause)


def _is_read_as_json(above: list[Ancestor]) -> bool:
    """Whether a query reads the fields of the innermost subquery by `*`, or by a JSON column that only has the name."""
    elements = (ancestor.element for ancestor in above)
    outer = list(dropwhile(lambda element: not isinstance(element, sa.AliasedReturnsRows), elements))
    reader = next((element for element in outer if isinstance(element, sa.Select)), None)
    if reader is None or not (names := {column.name for column in outer[0].c if isinstance(column.type, ValueType)}):
        return False
    if any(map(_is_star, reader.get_children())) and not any(isinstance(element, sa.Exists) for element in outer):
        return True
    columns = [part for part in iterate(reader) if isinstance(part, sa.ColumnClause) and part.table is None]
    return any(column.name in names and isinstance(column.type, sa.JSON) for column in columns)


def _is_star(element: object) -> bool:
    if isinstance(element, sa.TextClause):
        return element.text == "*"
    return isinstance(element, sa.ColumnClause) and element.name == "*"


# SQLAlchemy makes a subquery's column for `max(field)` or `lag(field)` a plain column. So it cannot adapt to its usage,
# and the field inside checks these usages for it.


def _ends_in_plain_column(above: list[Ancestor]) -> bool:
    """Whether a field stands inside a column of a subquery in FROM that is a function of fields."""
    is_inside = False
    for element, _ in above:
        if isinstance(element, sa.AliasedReturnsRows):
            return is_inside
        if isinstance(element, (sa.Function, sa.Case, sa.ScalarSelect)) and _can_be_value(element):
            is_inside = True
    return False


def _can_be_value(expression: Sql) -> bool:
    return isinstance(expression.type, (ValueType, NullType))


def _check_plain_columns(statement: Any, database: Database) -> None:
    for column, above in _plain_columns(statement, [], set()):
        usage = usages.usage_of(column, above)
        if isinstance(column.type, ValueType):
            database.check(usage)
        elif usage.form not in JSON_FORMS:  # a column without a type has the form that each other usage needs
            continue
        if usage.form not in database.accepts_value_for:
            refuse(f"the subquery's column {column.key} is a function of a field, and has the wrong form for its use")


def _plain_columns(element: Any, above: list[Ancestor], seen: set[int]) -> Iterator[tuple[Any, list[Ancestor]]]:
    """Yield the plain columns for functions of fields, each with its ancestors."""
    if isinstance(element, sa.ColumnClause):
        if not isinstance(element, Bare) and _can_be_value(element) and form_of_origins(element) is Form.VALUE:
            yield element, above
    elif id(element) not in seen:
        seen.add(id(element))
        for child in element.get_children():
            yield from _plain_columns(child, [_as_ancestor(element, child), *above], seen)


def _as_ancestor(element: Any, child: Any) -> Ancestor:
    if not isinstance(element, (sa.Select, sa.CompoundSelect)):
        return Ancestor(element)
    if any(child is key for key in sort_keys(element)):
        return Ancestor(element, "ORDER BY")
    return Ancestor(element, "columns") if isinstance(element, sa.Select) else Ancestor(element)
