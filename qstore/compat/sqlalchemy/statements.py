"""What a compiled statement writes. No public attribute has its target or its columns."""

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from traceback import walk_stack
from typing import Any, Literal, NamedTuple

from sqlalchemy import Alias, BinaryExpression, ColumnElement, FromClause, Table, true
from sqlalchemy.orm import Mapper, Session
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.sql.visitors import cloned_traverse


class TableWrite(NamedTuple):
    """What a statement does to one table. An upsert is an INSERT and an UPDATE."""

    verb: Literal["INSERT", "UPDATE", "DELETE"]
    table: FromClause
    model: Mapper[Any] | None
    """The model that the statement names. None if it names a table, and for the `bulk_` methods."""
    columns: frozenset[ColumnElement[Any]] = frozenset()
    """The columns that an UPDATE sets."""
    rows: Sequence[Mapping[str, Any]] = ()
    """The parameters of an INSERT."""
    statement: Any = None
    """A DELETE itself, for `deleted_rows`."""


def table_writes(context: Any, is_wanted: Callable[[FromClause], object]) -> list[TableWrite]:
    """Return the writes of an execution context to the wanted tables, also those in its WITH clause."""
    compiled: Any = context.compiled
    if not isinstance(compiled, SQLCompiler):  # DDL, or the driver's own SQL
        return []
    writes: list[TableWrite] = []
    state = compiled.dml_compile_state
    if state is not None:
        writes += _writes_of(state.statement, compiled.statement, context, is_wanted)
    for cte in compiled.ctes or ():
        if cte.element.is_dml:
            writes += _writes_of(cte.element, cte.element, context, is_wanted)
    return writes


def _writes_of(statement: Any, given: Any, context: Any, is_wanted: Callable[[FromClause], object]) -> list[TableWrite]:
    """`given` is the application's statement. The ORM turns it into one `statement` for each table of its model."""
    table = _without_alias(statement.table)
    can_set_other_tables = statement.is_update and context.dialect.name in ("mysql", "mariadb")
    if not can_set_other_tables and not is_wanted(table):
        return []
    named_table = getattr(given, "table", None)  # a SELECT has none
    model = None if named_table is None else named_table._annotations.get("parentmapper")
    if statement.is_delete:
        return [TableWrite("DELETE", table, model, statement=statement)]
    if statement.is_insert:
        insert = TableWrite("INSERT", table, model, rows=context.compiled_parameters)
        return [insert, *_updates(statement.table, _keys_set_on_conflict(statement), model)]
    keys = list(statement._values or ())
    keys += dict(getattr(statement, "_ordered_values", None) or ())  # before SQLAlchemy 2.1
    keys += context.compiled.column_keys or ()
    return _updates(statement.table, keys, model)


def deleted_rows(delete: Any, context: Any) -> Iterator[ColumnElement[bool]]:
    """Yield the condition of a DELETE for each set of its parameters. The compiled statement is from a cache."""
    if delete.whereclause is None:
        yield true()
        return
    compiled = context.compiled
    for row in context.compiled_parameters:
        # `row` has each item of a list for IN under a name of its own.
        by_name = compiled.construct_params(
            row, extracted_parameters=context.extracted_parameters, escape_names=False, _check=False
        )
        values = {}
        for bind, name in compiled.bind_names.items():
            values[bind.key] = by_name[name]
            if bind.expanding and bind.required:
                values[bind.key] = [value for key, value in row.items() if key.rpartition("_")[0] == name]
        yield _with_values(delete.whereclause, values)


def _with_values(condition: ColumnElement[bool], values: Mapping[str, Any]) -> ColumnElement[bool]:
    """Copy a condition with other values, under names of their own. SQLAlchemy 2.1 deprecates `unique_params`."""

    def set_value(bind: Any) -> None:
        if bind.key in values:
            bind.value = values[bind.key]
            bind.required = False
        bind._convert_to_unique()

    return cloned_traverse(condition, {"maintain_key": True, "detect_subquery_cols": True}, {"bindparam": set_value})


def _keys_set_on_conflict(insert: Any) -> list[Any]:
    """Return the columns, or their keys, that ON CONFLICT, ON DUPLICATE KEY or SQLite's OR REPLACE sets."""
    if any("REPLACE" in str(prefix).upper() for prefix, _ in insert._prefixes):
        return list(insert.table.c)
    clause = insert._post_values_clause
    keys: list[Any] = []
    for part in getattr(clause, "clauses", [clause]):
        keys += dict(getattr(part, "update_values_to_set", ()))
        keys += dict(getattr(part, "update", ()))
    return keys


def _updates(target: FromClause, keys: Iterable[Any], model: Mapper[Any] | None) -> list[TableWrite]:
    """Return an UPDATE for each table that has some of these columns. A string is a key in the statement's target."""
    columns_by_table: dict[FromClause, set[ColumnElement[Any]]] = {}
    for key in keys:
        named = target.c.get(key) if isinstance(key, str) else key
        while isinstance(named, BinaryExpression):  # an element of an array, or a key of JSONB
            named = named.left
        for column in getattr(named, "base_columns", ()):
            table = getattr(column, "table", None)
            if table is not None:
                columns_by_table.setdefault(table, set()).add(column)
    return [TableWrite("UPDATE", table, model, frozenset(columns)) for table, columns in columns_by_table.items()]


def _without_alias(table: FromClause) -> FromClause:
    return table.element if isinstance(table, Alias) else table


def is_in_flush() -> bool:
    """Whether the caller runs inside `Session.flush`. `_flushing` is also set in the `bulk_` methods."""
    return any(
        frame.f_code.co_name == "flush" and frame.f_globals.get("__name__") == Session.__module__
        for frame, _ in walk_stack(inspect.currentframe())
    )


def is_flush_of_objects(context: Any) -> bool:
    """Whether a flush runs a statement to write objects. Such a statement has the model's cache as an option."""
    return context.execution_options.get("compiled_cache") is not None and is_in_flush()


class TableWithoutSchemaMap(Table):
    """A table that gets no schema from a `schema_translate_map`, as a subquery gets none."""

    inherit_cache = True
    _use_schema_map = False
