"""Lets one object see each statement of a connection. An event listener would add a fifth to a quick task's time."""

from collections.abc import Callable, Iterator
from contextlib import closing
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
        text = statement if isinstance(statement, str) else getattr(statement, "string", None)
        note, needs_rowcount = self.before(connection, text, options)
        # For an insert in batches, the option would change the count: it then includes the skipped rows.
        if needs_rowcount and getattr(statement, "_insertmanyvalues", None) is None:
            options = options.union({"preserve_rowcount": True})
        result = None
        try:
            execute = type(connection)._execute_context
            result = execute(connection, dialect, constructor, statement, parameters, options, *more, **named)
            return result
        finally:
            self.after(connection, note, result)

    def before(self, connection: Connection, statement: str | None, options: Any) -> tuple[Any, bool]:
        """Return a note for `after`, and whether that reads `rowcount`, which SQLAlchemy forgets after an INSERT.

        The statement is None for an object of the driver.
        """
        raise NotImplementedError

    def after(self, connection: Connection, note: Any, result: CursorResult[Any] | None) -> None:
        """Called also after an error, without a result."""
        raise NotImplementedError


def observer_of(connection: Connection) -> Any:
    """Return the `Observer` of a connection, or None."""
    return vars(connection).get("_execute_context")


class OpenCursor:
    """Takes the place of a result's cursor. Only the result refers to it, so it ends when its rows are not wanted."""

    _is_closed = False

    def __init__(self, result: Any) -> None:
        self._cursor = result.cursor
        result.cursor = self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cursor, name)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        row = self.fetchone()
        if row is None:
            raise StopIteration
        return row

    def close(self) -> None:
        """Close the cursor. The caller can still refer to it."""
        self._is_closed = True
        self._cursor.close()

    def fetch_rest(self, connection: Connection, *, row_by_row: bool, raises_at_once: bool) -> None:
        """Move the remaining rows into memory, so that the result no longer needs its connection.

        Without `raises_at_once`, an error is raised when the caller has read the fetched rows. `row_by_row` keeps all
        rows before an error, but is too slow if each fetch is a trip to a server or to another thread.
        """
        if self._is_closed:
            return
        rest = _Rest(self._cursor, connection, row_by_row=row_by_row)
        self._cursor = rest
        if rest.error is not None and raises_at_once:
            connection._handle_dbapi_exception(rest.error, None, None, None, None)


class _Rest:
    """Stands for a cursor whose remaining rows are in memory."""

    error: Exception | None = None
    """The driver's error that follows the rows."""

    def __init__(self, cursor: Any, connection: Connection, *, row_by_row: bool) -> None:
        self._cursor = cursor
        self.description = cursor.description
        rows: list[Any] = []
        try:
            with closing(cursor):
                rows.extend(iter(cursor.fetchone, None) if row_by_row else cursor.fetchall())
        except connection.dialect.loaded_dbapi.Error as error:
            self.error = error
        self._rows = iter(rows)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cursor, name)

    def fetchone(self) -> Any:
        row = next(self._rows, None)
        if row is None:
            self._reach_end()
        return row

    def fetchmany(self, size: int = 1) -> list[Any]:
        rows = list(islice(self._rows, size))
        if len(rows) < size:
            self._reach_end()
        return rows

    def fetchall(self) -> list[Any]:
        self._reach_end()
        return list(self._rows)

    def close(self) -> None:
        self._rows = iter(())

    def _reach_end(self) -> None:
        if self.error is not None:
            raise self.error
