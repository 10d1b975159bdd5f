"""The ways in which a program runs as a task. To add a set-up, add an entry to `SETUPS`."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any

from sqlalchemy import select

import qstore
from tests.sessions.application import PLACE_OF_AROUND, Row
from tests.sessions.databases import Database


@dataclass(frozen=True)
class Setup:
    name: str
    is_async: bool = False
    is_atomic: bool = False
    is_scoped: bool = False
    in_drain: bool = False
    """Whether `tasks.drain` runs the calls, and not a worker."""
    has_begin_listener: bool = False
    around: Callable[[int], AbstractContextManager[Any]] | None = None
    """Takes the number of the run."""
    around_writes: bool = False

    def shows_commits(self, database: Database) -> bool:
        """Whether another connection can look after each commit.

        On turso, it would wait for a commit that is held back, or for an async worker whose event loop it blocks.
        """
        would_wait_on_turso = self.is_atomic or self.is_async or self.around is not None
        return not self.in_drain and not (would_wait_on_turso and database.name == "turso")

    def features(self, database: Database) -> set[str]:
        return database.features | {"scoped session"} if self.is_scoped else database.features


@contextmanager
def _reading(number: int) -> Iterator[None]:
    qstore.current_session().execute(select(1))
    yield


@contextmanager
def _writing(number: int) -> Iterator[None]:
    qstore.current_session().add(Row(run=number, place=PLACE_OF_AROUND))
    qstore.current_session().flush()
    yield


@contextmanager
def _leaving_an_object(number: int) -> Iterator[None]:
    qstore.current_session().add(Row(run=number, place=PLACE_OF_AROUND))
    yield


SETUPS = [
    Setup("sync"),
    Setup("async", is_async=True),
    Setup("atomic", is_atomic=True),
    Setup("async-atomic", is_async=True, is_atomic=True),
    Setup("around-reads", around=_reading),
    Setup("around-writes", around=_writing, around_writes=True),
    Setup("around-adds", around=_leaving_an_object, around_writes=True),
    Setup("scoped", is_scoped=True),
    Setup("async-scoped", is_async=True, is_scoped=True),
    Setup("drain", in_drain=True),
    Setup("drain-async", in_drain=True, is_async=True),
    Setup("drain-atomic", in_drain=True, is_atomic=True),
    Setup("drain-around", in_drain=True, around=_writing, around_writes=True),
    Setup("begin-listener", has_begin_listener=True),
]


def setups_on(database: Database) -> list[Setup]:
    return [setup for setup in SETUPS if "BEGIN listener" in database.features or not setup.has_begin_listener]
