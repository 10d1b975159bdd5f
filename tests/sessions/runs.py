"""One run of a program, with a record of what it has read and stored."""

from collections.abc import Callable, Iterable
from itertools import count
from typing import Any

from sqlalchemy import insert
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from tests.sessions import awaited
from tests.sessions.application import SHARED_RUN, Row
from tests.sessions.databases import Database
from tests.sessions.effects import Effects, effects_of, prepared_rows
from tests.sessions.steps import Program, Step

_numbers = count(SHARED_RUN + 1)


class Run:
    is_plain = False

    def __init__(self, database: Database, program: Program) -> None:
        self.database = database
        self.program = program
        self.number = next(_numbers)
        self.registry: Any = None
        self.place = 0
        """The place of the latest operation that has begun."""
        self.reads: list[object] = []
        self.commits: list[Effects] = []
        """The rows that were stored after each commit."""

    def perform(self, current_session: Callable[[], Session]) -> None:
        for place, operation in enumerate(self.program):
            self.place = place
            operation.perform(current_session(), Step(self, place))

    async def perform_async(self, current_session: Callable[[], AsyncSession]) -> None:
        for place, operation in enumerate(self.program):
            self.place = place
            await awaited.perform(operation, current_session(), Step(self, place))

    def stored(self) -> Effects:
        return effects_of(self.database.observer, self.number, self.program)

    def note_read(self, value: object) -> None:
        self.reads.append(value)

    def note_commit(self) -> None:
        self.commits.append(self.stored())

    def before_close(self, session: Any) -> None:
        """Only a plain run acts here."""

    def before_connection_commit(self, session: Any) -> None:
        """Only a plain run acts here."""


def prepare(database: Database, runs: Iterable[Run]) -> None:
    """Store the rows that the operations of the runs expect."""
    rows = [{"run": run.number, **row._asdict()} for run in runs for row in prepared_rows(run.program)]
    if rows:
        with database.plain_engine.begin() as connection:
            connection.execute(insert(Row), rows)
