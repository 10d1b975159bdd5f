"""The type of an operation, and the interface of the run that performs it."""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Protocol

from sqlalchemy.orm import Session

from tests.sessions.application import Row


class Kind(Enum):
    """The effect of a commit after an operation on the retries of the call."""

    READ = auto()
    """The call keeps its retries."""
    NO_ROW = auto()
    """A write that finds no row. The call keeps its retries, except on MySQL."""
    WRITE = auto()
    """The call loses its retries if the commit stores something. Otherwise, it may keep or lose them."""


class Witness(Protocol):
    """The part of a run that operations report to."""

    number: int
    registry: Any
    """The scoped session, if the run has one."""
    is_plain: bool

    def note_read(self, value: object) -> None: ...
    def note_commit(self) -> None: ...
    def before_close(self, session: Any) -> None: ...
    def before_connection_commit(self, session: Any) -> None: ...


@dataclass(frozen=True)
class Step:
    """One place of a program in one run."""

    run: Witness
    place: int

    @property
    def key(self) -> dict[str, int]:
        return {"run": self.run.number, "place": self.place}

    def new_row(self, part: int = 0) -> Row:
        return Row(**self.key, part=part)


@dataclass(frozen=True, eq=False)
class Operation:
    name: str
    perform: Callable[[Session, Step], None] = field(repr=False)
    kind: Kind
    commits: bool = False
    rolls_back: bool = False
    ends_transaction: bool = False
    """Whether `session.begin()` is legal directly after the operation."""
    begins_transaction: bool = False
    needs_row: bool = False
    """Whether a row for its place must exist before the program starts."""
    needs: str | None = None
    """A feature of the database or of the set-up."""
    stores_in: str | None = None
    """Where its effect is, if that is not the table of `Row`: a key of `effects.READERS`."""


type Program = tuple[Operation, ...]
