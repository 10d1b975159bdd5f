"""Runs the queries to which the definitions of SQL views were added.

Such a query can have hundreds of thousands of characters. So PostgreSQL must not compile it, and an error must not
show it.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Engine, event
from sqlalchemy.engine import ExceptionContext, ExecutionContext

from qstore.backends.backend import backend_of

_as_written: WeakKeyDictionary[ExecutionContext, str] = WeakKeyDictionary()


def listen(engine: Engine) -> None:
    """Prepare an engine for expanded queries. Its other statements run as before."""
    if event.contains(engine.dialect, "handle_error", _show_as_written):  # engines can share a dialect
        return
    event.listen(engine.dialect, "handle_error", _show_as_written)
    if backend_of(engine).has_jit:
        event.listen(engine.dialect, "do_execute", _execute)
        event.listen(engine.dialect, "do_execute_no_params", _execute_without_parameters)


def note(context: ExecutionContext, as_written: str) -> None:
    """Note that the statement of an execution is expanded, and what its text was before."""
    _as_written[context] = as_written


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
