"""Runs a program on a plain SQLAlchemy session, which gives the expected values."""

from enum import Enum, auto
from typing import override

from sqlalchemy.orm import Session, scoped_session, sessionmaker

import qstore
from tests.sessions.databases import Database
from tests.sessions.effects import NOTHING
from tests.sessions.operations import Failure
from tests.sessions.runs import Run, prepare
from tests.sessions.steps import Program


class Ending(Enum):
    RETURNS = auto()
    FAILS = auto()
    DROPS_CHANGES = auto()
    COMMITS_CONNECTION = auto()


class _Stop(Exception):
    """Ends a plain run where a task must be refused."""


class PlainRun(Run):
    is_plain = True
    ending = Ending.RETURNS
    final = NOTHING
    """The rows that are stored at the end, or just before the operation that qstore must refuse."""
    pending = NOTHING
    """The changes that this operation drops or commits."""

    @override
    def before_close(self, session: Session) -> None:
        """A close drops a change if a commit in its place stores something. Otherwise, that commit does no harm."""
        self._commit_pending(session.commit)
        if self.pending:
            self.ending = Ending.DROPS_CHANGES
            raise _Stop

    @override
    def before_connection_commit(self, session: Session) -> None:
        self._commit_pending(session.connection().commit)
        self.ending = Ending.COMMITS_CONNECTION
        raise _Stop

    def complete(self) -> None:
        self.registry = scoped_session(sessionmaker(self.database.plain_engine))
        try:
            self.perform(self.registry)
            self.registry.commit()
        except Failure, qstore.Retry:
            self.ending = Ending.FAILS
        except _Stop:
            return
        finally:
            self.registry.remove()
        self.final = self.stored()

    def _commit_pending(self, commit) -> None:
        self.final = self.commits[-1] if self.commits else NOTHING
        commit()
        self.pending = self.stored() - self.final


def on_plain_session(database: Database, program: Program) -> PlainRun:
    run = PlainRun(database, program)
    prepare(database, [run])
    try:
        run.complete()
    except Exception as error:
        error.add_note(f"On a plain session, in: {', '.join(operation.name for operation in program)}")
        raise
    return run
