"""Compiles a field without a conversion: finds its place, and lets the database's module write the SQL."""

from collections.abc import Iterator
from typing import Any

import sqlalchemy as sa
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import SQLCompiler

from qstore.compat.sqlalchemy.ancestors import Ancestor, ancestors, sort_keys, unwrapped
from qstore.compat.sqlalchemy.elements import current_where
from qstore.formats.naming import MYSQL
from qstore.orm.functions import Sql
from qstore.orm.values import places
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
    stored_json,
)
from qstore.orm.values.mysql import Mariadb, Mysql
from qstore.orm.values.places import Place
from qstore.orm.values.postgresql import Postgresql
from qstore.orm.values.refusals import refuse
from qstore.orm.values.sqlite import Sqlite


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
    place = places.place_of(field, above)
    source = stored_json(field)
    if source is None:
        source = _Unconverted(field)
        form = form_of(field)
    else:
        form = Form.JSON
    if form not in (Form.JSON, Form.VALUE):  # a union has converted it
        return compiler.process(_converted(source, form, place, database), **options)

    database.check(place)
    if _ends_in_plain_column(above):
        _check_plain_columns(compiler.statement, database)
    if current_where(compiler, options) is None and places.is_key(field, above):
        source = database.as_key(source, place)
    converted = _converted(source, form, place, database)
    if places.is_listed(above):
        converted = database.never_null(converted, place.form)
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
        database.check(Place(element.form))
        source = _converted(source, form, Place(element.form), database)
    return f"({compiler.process(source, **options)})"


def _converted(source: Sql, form: Form | None, place: Place, database: Database) -> Sql:
    """Convert an expression that has a form."""
    if form is Form.JSON:
        return database.from_json(source, place)
    if form is Form.VALUE:
        return database.from_value(source, place)
    return database.to_json(source, form) if place.form in JSON_FORMS else source


@compiles(Fetched)
def _compile_fetched(element: Fetched, compiler: SQLCompiler, **options: Any) -> str:
    sql = compiler.process(element.clause, **options)
    return _database(compiler).fetched(sql) if isinstance(element.type, ValueType) else sql


# A subquery's column for `max(field)` has the type of a field, but SQLAlchemy makes it a plain column. So it cannot
# adapt to its place, and the field inside checks these places for it.


def _ends_in_plain_column(above: list[Ancestor]) -> bool:
    """Whether a field stands inside a column of a subquery in FROM that has the type of a field."""
    is_inside = False
    for element, _ in above:
        if isinstance(element, sa.AliasedReturnsRows):
            return is_inside
        if isinstance(element, (sa.Function, sa.Case, sa.ScalarSelect)) and isinstance(element.type, ValueType):
            is_inside = True
    return False


def _check_plain_columns(statement: Any, database: Database) -> None:
    for column, above in _plain_columns(statement, [], set()):
        place = places.place_of(column, above)
        database.check(place)
        if place.form not in database.accepts_value_for:
            refuse(f"the subquery's column {column.key} is a function of a field, and has the wrong form for its use")


def _plain_columns(element: Any, above: list[Ancestor], seen: set[int]) -> Iterator[tuple[Any, list[Ancestor]]]:
    """Yield the plain columns that have the form `VALUE`, each with its ancestors."""
    if isinstance(element, sa.ColumnClause):
        if not isinstance(element, Bare) and isinstance(element.type, ValueType) and form_of(element) is Form.VALUE:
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
