"""Adds the definitions of the SQL views to the queries that name them, in a WITH clause, and runs these queries.

Such a query can have tens of thousands of characters. So PostgreSQL must not compile it, and an error must not show it.
"""

import re
from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Engine, event
from sqlalchemy.engine import ExceptionContext, ExecutionContext

from qstore.backends.backend import backend_of
from qstore.backends.database.dialect import has_one_writer

Queries = dict[str, Callable[[Connection], str]]
"""For the name of each view, a function that returns its query for the stores as they are now."""

_NAME = re.compile(r"\bqstore_[a-z_]+_view\b", re.IGNORECASE)
_DEFINED = re.compile(r"\b(qstore_[a-z_]+_view)[\"`]?\s+AS\s*\(", re.IGNORECASE)
_START = re.compile(
    r"(?:\s|--[^\n]*|/\*.*?\*/)*+(?:(?P<with>WITH(?:\s+RECURSIVE)?)\b|(?=(?:SELECT|VALUES|TABLE)\b|\())",
    re.IGNORECASE | re.DOTALL,
)

_defined: WeakKeyDictionary[Engine, Queries] = WeakKeyDictionary()

_as_written: WeakKeyDictionary[ExecutionContext, str] = WeakKeyDictionary()


def define(engine: Engine, queries: Queries) -> None:
    """Let the queries of an engine use these views, in place of those that it had before."""
    if engine not in _defined:
        _defined[engine] = {}
        # The listener holds the views, because the result of `engine.execution_options` shares only the listeners.
        event.listen(engine, "before_cursor_execute", partial(_with_definitions, _defined[engine]), retval=True)
        _listen_to_dialect(engine)
    defined = _defined[engine]
    defined.update(queries)  # without `clear`, because another thread can be running a query
    for name in defined.keys() - queries.keys():
        del defined[name]


def _listen_to_dialect(engine: Engine) -> None:
    if event.contains(engine.dialect, "handle_error", _show_as_written):  # engines can share a dialect
        return
    event.listen(engine.dialect, "handle_error", _show_as_written)
    if backend_of(engine).has_jit:
        event.listen(engine.dialect, "do_execute", _execute)
        event.listen(engine.dialect, "do_execute_no_params", _execute_without_parameters)


def _with_definitions(
    queries: Queries,
    connection: Connection,
    _cursor: Any,
    statement: str,
    parameters: Any,
    context: ExecutionContext,
    _many: bool,
) -> tuple[str, Any]:
    named = {name.lower() for name in _NAME.findall(statement)}
    start = _START.match(statement) if named else None
    if start is None:
        return statement, parameters
    named -= {name.lower() for name in _DEFINED.findall(statement)}
    before = statement[: start.end()]
    after = statement[start.end() :]
    # SQLite computes each column of a UNION in a WITH clause, but only the needed ones of a subquery.
    form = "{} AS (SELECT * FROM ({}))" if has_one_writer(connection.dialect) else "{} AS ({})"
    clauses = ", ".join(form.format(name, query(connection)) for name, query in queries.copy().items() if name in named)
    if not clauses:
        return statement, parameters
    _as_written[context] = statement
    # PostgreSQL quotes the line of an error. With the line break, that line has nothing of the definitions.
    return f"{before} {clauses},\n{after}" if start["with"] else f"{before}WITH {clauses}\n{after}", parameters


def _show_as_written(failure: ExceptionContext) -> None:
    context = failure.execution_context
    if failure.sqlalchemy_exception is not None and context is not None and context in _as_written:
        failure.sqlalchemy_exception.statement = _as_written[context]


def _execute(cursor: Any, statement: str, parameters: Any, context: ExecutionContext) -> bool:
    """Run an expanded query without JIT. Returns False for any other statement, which SQLAlchemy then runs."""
    if context not in _as_written:
        return False
    connection = context.root_connection
    with backend_of(connection).without_jit(connection):
        context.dialect.do_execute(cursor, statement, parameters, context)
    return True


def _execute_without_parameters(cursor: Any, statement: str, context: ExecutionContext) -> bool:
    if context not in _as_written:
        return False
    connection = context.root_connection
    with backend_of(connection).without_jit(connection):
        context.dialect.do_execute_no_params(cursor, statement, context)
    return True
