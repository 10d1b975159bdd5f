"""Random histories in which another program writes to a store in every way that SQLite allows."""

import sqlite3
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

from qstore import Naming
from qstore.backends.database.transaction import StoreContext
from qstore.backends.sqlite.group_commit import SQLiteTransaction
from qstore.formats import FORMATS
from tests.support import histories

CONFLICTS = ("", "", "OR IGNORE ", "OR REPLACE ", "OR REPLACE ", "OR FAIL ", "OR ABORT ", "OR ROLLBACK ")

Command = tuple[str, Sequence[Any]]


class Hostile(ABC):
    """One file with a connection of qstore and one of another program."""

    store: str

    def __init__(self, path: Path, naming: Naming) -> None:
        self.context = StoreContext(naming, self.store, lambda: self.now)
        self.names = naming.of(self.store)
        self.schema = FORMATS[self.store].schemas["sqlite"]
        self.ours = sqlite3.connect(path, isolation_level=None)
        self.theirs = sqlite3.connect(path, isolation_level=None)
        self.ours.execute("PRAGMA journal_mode = WAL").fetchall()
        for connection in (self.ours, self.theirs):
            connection.execute("PRAGMA synchronous = OFF")
        for statement in self.schema.create(self.names):
            self.ours.execute(statement)
        self.refill()
        self.now = 0.0
        self.steps: list[str] = []
        self.comparisons = 0
        self.found = 0

    def close(self) -> None:
        self.ours.close()
        self.theirs.close()

    def run(self, seed: int, length: int = 40) -> None:
        self.steps.clear()
        self.reset()
        with histories.replayable(seed, self.steps) as random:
            for _ in range(length):
                self.step(random)
                self.compare(random)

    @abstractmethod
    def reset(self) -> None:
        """Delete all rows."""

    @abstractmethod
    def step(self, random: Random) -> None:
        """Change something as qstore, as the reference implementation, or as any other program."""

    @abstractmethod
    def compare_once(self, random: Random) -> bool:
        """Compare the result of qstore with the reference query in the open transaction.

        Return whether it found a message.
        """

    @abstractmethod
    def hostile(self, random: Random) -> Command:
        """Return a statement that no implementation of the format would run."""

    def compare(self, random: Random) -> None:
        self.check()
        if random.random() < 0.03:
            self.steps.append("repair")
            self.refill()
            self.check()
        for _ in range(4):
            with self.transaction("COMMIT" if random.random() < 0.2 else "ROLLBACK"):
                self.found += self.compare_once(random)
                self.comparisons += 1
            self.check()

    def check(self) -> None:
        assert self.schema.differences is not None
        differences = self.ours.execute(self.names.render(self.schema.differences)).fetchall()
        assert differences == [], "the side tables differ from the messages"

    def refill(self) -> None:
        with self.transaction("COMMIT"):
            for statement in self.schema.backfill:
                self.ours.execute(self.names.render(statement))

    @contextmanager
    def transaction(self, end: str) -> Iterator[None]:
        self.ours.execute("BEGIN IMMEDIATE")
        self.tx = SQLiteTransaction(self.ours.cursor(), self.context)
        try:
            yield
        except BaseException:
            self.ours.execute("ROLLBACK")
            raise
        self.ours.execute(end)

    def execute_as_other(self, statement: str, values: Sequence[Any] = ()) -> None:
        """Execute a statement as the other program. SQLite may refuse it."""
        self.steps.append(f"{statement} {values}")
        try:
            self.theirs.execute(self.names.render(statement), values).fetchall()
        except sqlite3.IntegrityError as error:
            self.steps.append(f"  {error}")
        except sqlite3.OperationalError as error:  # AUTOINCREMENT has no id after the highest one
            if error.sqlite_errorcode != sqlite3.SQLITE_FULL:
                raise

    def execute_hostile(self, random: Random) -> None:
        """Execute hostile statements, sometimes with recursive triggers or in a savepoint that may be rolled back."""
        chance = random.random()
        self.theirs.execute(f"PRAGMA recursive_triggers = {int(chance < 0.1)}")
        if chance > 0.85:
            self.theirs.execute("BEGIN")
            self.theirs.execute("SAVEPOINT z")
            for _ in range(random.randrange(1, 4)):
                self.execute_as_other(*self.hostile(random))
            if self.theirs.in_transaction:
                self.execute_as_other(random.choice(("ROLLBACK TO z", "RELEASE z")))
                self.theirs.execute("COMMIT")
        else:
            self.execute_as_other(*self.hostile(random))
        self.theirs.execute("PRAGMA recursive_triggers = 0")

    def one_of(self, random: Random, column: str) -> Any:
        """Return a value of the column. Some of the values do not occur in it."""
        if random.random() < 0.7 and (
            rows := self.theirs.execute(self.names.render(f"SELECT {column} FROM {{messages}}")).fetchall()
        ):
            return random.choice(rows)[0]
        return random.choice((1, 2, 3, 5, 8, -1, -7, 0, 20, 2**40))
