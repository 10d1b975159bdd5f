"""Points in an operation or a revision at which a process kills itself."""

import os
import signal
from collections.abc import Callable
from typing import Any, Protocol

from qstore.backends.postgresql.transaction import PostgreSQLTransaction
from qstore.backends.sqlite.group_commit import GroupCommit

__all__ = ["AFTER_A_COMMIT", "POINTS", "REVISION_POINTS", "install", "kill_at"]

POINTS = ("", "before a statement", "before the commit", "after the commit")

AFTER_A_COMMIT = "after COMMIT"

REVISION_POINTS = (
    *("DROP TRIGGER", "DROP INDEX", "DROP TABLE"),
    *("CREATE TABLE", "CREATE INDEX", "CREATE TRIGGER", "DELETE FROM", "INSERT INTO", "COMMIT", AFTER_A_COMMIT),
)
"""The beginnings of the statements in a revision before which a process is killed."""


class Controls(Protocol):
    """The settings of this process: the point, and the number of times that it is passed."""

    def __getitem__(self, control: str) -> int: ...

    def __setitem__(self, control: str, number: int) -> None: ...


def install(controls: Controls, *, files: bool) -> None:
    """Install the kill points in this process."""

    def reached(point: str) -> None:
        if controls["point"] == POINTS.index(point):
            controls["count"] -= 1
            if controls["count"] <= 0:
                os.kill(os.getpid(), signal.SIGKILL)

    if files:
        _on_files(controls, reached)
    else:
        _on_a_server(reached)


def kill_at(point: str, times: int) -> Callable[[str], None]:
    """Return a trace callback that kills this process when the point is passed for the given number of times."""
    last = ""

    def trace(statement: str) -> None:
        nonlocal times, last
        here = last == "COMMIT" if point == AFTER_A_COMMIT else statement.startswith(point)
        last = statement
        times -= here
        if here and times <= 0:
            os.kill(os.getpid(), signal.SIGKILL)

    return trace


class _Cursor:
    """A cursor that can kill the process before or after a statement, and can limit the size of the database."""

    def __init__(self, cursor: Any, controls: Controls, reached: Callable[[str], None]) -> None:
        self._cursor, self._controls, self._reached = cursor, controls, reached

    def execute(self, sql: str, *values: Any) -> Any:
        if sql == "BEGIN IMMEDIATE":
            self._limit()
        elif sql == "COMMIT":
            self._reached("before the commit")
            self._cursor.execute(sql)
            self._reached("after the commit")
            return self
        else:
            self._reached("before a statement")
        self._cursor.execute(sql, *values)
        return self

    def _limit(self) -> None:
        connection = self._cursor.connection
        if getattr(connection, "is_full", False) != bool(self._controls["pages"]):
            connection.is_full = bool(self._controls["pages"])
            [pages] = connection.execute("PRAGMA page_count").fetchone()
            limit = pages if connection.is_full else 4294967294
            connection.execute(f"PRAGMA max_page_count = {limit}").fetchall()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cursor, name)


def _on_files(controls: Controls, reached: Callable[[str], None]) -> None:
    acquire = GroupCommit.acquire

    def acquire_with_points(self: GroupCommit) -> Any:
        return _Cursor(acquire(self), controls, reached)

    setattr(GroupCommit, "acquire", acquire_with_points)  # noqa: B010  only the harness runs in this process


def _on_a_server(reached: Callable[[str], None]) -> None:
    """Each statement is a transaction."""
    run = PostgreSQLTransaction._execute

    def execute(self: PostgreSQLTransaction, *args: Any) -> Any:
        reached("before a statement")
        reached("before the commit")
        result = run(self, *args)
        reached("after the commit")
        return result

    setattr(PostgreSQLTransaction, "_execute", execute)  # noqa: B010  only the harness runs in this process
