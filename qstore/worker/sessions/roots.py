"""The real database transactions of an atomic session, and the objects that the session ends in their place."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from sqlalchemy import Connection, Engine

from qstore.backends.backend import AtomicGuard, backend_of
from qstore.backends.database.errors import translating_errors
from qstore.backends.writes import Writes


class TakenConnection(NamedTuple):
    """A connection whose transaction the worker has taken over."""

    connection: Connection
    root: Any
    writes: Writes


class Savepoint:
    """A transaction of the handler after its first commit.

    SQLAlchemy's own savepoint stays after a rollback. The next one would be nested, and keep a lock of the server.
    """

    def __init__(self, taken: TakenConnection) -> None:
        self._taken = taken
        self.is_active = True
        taken.connection.exec_driver_sql("SAVEPOINT qstore_handler")

    def commit(self) -> None:
        """Keep the changes in the root."""
        self._end("RELEASE SAVEPOINT qstore_handler")

    def rollback(self) -> None:
        """Undo the changes since the handler's last commit."""
        self._end("ROLLBACK TO qstore_handler", "RELEASE SAVEPOINT qstore_handler")

    close = rollback

    def _end(self, *statements: str) -> None:
        """End the savepoint with these statements, unless it has already ended, or its root or connection has."""
        connection, root, _ = self._taken
        is_open = self.is_active and root.is_active
        if is_open and not connection.invalidated:
            try:
                for statement in statements:
                    connection.exec_driver_sql(statement)
            except Exception as error:
                if not AtomicGuard.reports_later(error):
                    raise
        self.is_active = False


class RealCommit:
    """Commits the real transactions when the worker commits the session.

    It calls `note_stored` at once, because a listener can raise an exception after the commit.
    """

    def __init__(
        self, acking: TakenConnection, connections: dict[Engine, TakenConnection], note_stored: Callable[[], None]
    ) -> None:
        self._acking = acking
        self._connections = connections
        self._note_stored = note_stored

    def commit(self) -> None:
        """Commit the roots of all connections."""
        for taken in self._connections.values():
            if taken is not self._acking:
                _commit(taken)
        _commit(self._acking)  # last, because an error must not lose the changes on another connection
        self._note_stored()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._acking.root, name)


def _commit(taken: TakenConnection) -> None:
    """Commit the root of a connection. If that fails, make sure that the driver's transaction ends too."""
    connection = taken.connection
    driver = connection.connection.dbapi_connection
    try:
        taken.root.commit()
    except BaseException:
        with translating_errors(connection.engine):
            backend_of(connection).undo_failed_commit(connection, driver)
            raise
