"""Lets one object see each statement of a connection. An event listener would add a fifth to a quick task's time."""

from collections.abc import Callable
from itertools import islice
from typing import Any
from weakref import ref

from sqlalchemy import Connection, CursorResult


class Observer:
    """Takes the place of the method through which a connection runs each statement, also for `exec_driver_sql`."""

    def __init__(self, connection: Connection) -> None:
        self._connection: Callable[[], Any] = ref(connection)  # a cycle would keep a forgotten connection from its pool
        vars(connection)["_execute_context"] = self

    def __call__(
        self, dialect: Any, constructor: Any, statement: Any, parameters: Any, options: Any, *more: Any, **named: Any
    ) -> Any:
        """Run a statement between `before` and `after`."""
        connection = self._connection()
        text = statement if isinstance(statement, str) else statement.string
        note, options = self.before(connection, text, options)
        result = None
        try:
            execute = type(connection)._execute_context
            result = execute(connection, dialect, constructor, statement, parameters, options, *more, **named)
            return result
        finally:
            self.after(connection, note, result)

    def before(self, connection: Connection, statement: str, options: Any) -> tuple[Any, Any]:
        """Return a note for `after`, and the statement's execution options."""
        raise NotImplementedError

    def after(self, connection: Connection, note: Any, result: CursorResult[Any] | None) -> None:
        """Called also after an error, without a result."""
        raise NotImplementedError


def observer_of(connection: Connection) -> Any:
    """Return the `Observer` of a connection, or None."""
    return vars(connection).get("_execute_context")


class OpenCursor:
    """Takes the place of a result's cursor. Only the result refers to it, so it ends when its rows are not wanted."""

    def __init__(self, result: Any) -> None:
        self._cursor = result.cursor
        result.cursor = self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cursor, name)

    def fetch_rest(self) -> None:
        """Move the remaining rows into memory, so that the result no longer needs its connection."""
        self._cursor = _Rest(self._cursor)


class _Rest:
    """Stands for a cursor whose remaining rows are in memory."""

    def __init__(self, cursor: Any) -> None:
        self.description = cursor.description
        self._rows = iter(cursor.fetchall())
        cursor.close()

    def fetchone(self) -> Any:
        return next(self._rows, None)

    def fetchmany(self, size: int = 1) -> list[Any]:
        return list(islice(self._rows, size))

    def fetchall(self) -> list[Any]:
        return list(self._rows)

    def close(self) -> None:
        self._rows = iter(())
