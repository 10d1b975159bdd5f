"""Runs programs on a plain session and as tasks, and shrinks those that differ."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import batched

from tests.sessions.application import idle_tasks, sent
from tests.sessions.calls import as_tasks
from tests.sessions.databases import Database
from tests.sessions.plain import on_plain_session
from tests.sessions.programs import made_legal
from tests.sessions.setups import Setup
from tests.sessions.steps import Program
from tests.sessions.verdicts import difference

BATCH = 200
"""So many calls share a worker."""


@dataclass(frozen=True)
class Difference:
    setup: Setup
    program: Program
    description: str

    def __str__(self) -> str:
        return f"{self.setup.name}: {', '.join(operation.name for operation in self.program)}\n    {self.description}"


class Comparison:
    def __init__(self, database: Database) -> None:
        self._database = database
        self._plain_run = cache(partial(on_plain_session, database))

    def differences(self, setup: Setup, programs: Sequence[Program]) -> list[Difference]:
        found = []
        for batch in batched((made_legal(program, setup) for program in programs), BATCH, strict=False):
            for run in as_tasks(self._database, setup, batch):
                description = difference(setup, self._plain_run(run.program), run)
                if description is not None:
                    found.append(Difference(setup, run.program, description))
            idle_tasks.cancel_all(self._database.plain_engine, task=sent)  # each search for calls would read them
        return found

    def smallest(self, differences: Sequence[Difference], limit: int) -> list[Difference]:
        """Shrink some differences. Skip each program that contains a shrunk one, as its cause is likely the same."""
        shrunk: list[Difference] = []
        for found in sorted(differences, key=lambda found: len(found.program)):
            is_known = any(_contains(found.program, known.program) for known in shrunk)
            if not is_known and len(shrunk) < limit:
                shrunk.append(self._shrunk(found))
        return shrunk

    def _shrunk(self, found: Difference) -> Difference:
        """Leave out operations for as long as the program differs."""
        program = found.program
        candidates = [program[:place] + program[place + 1 :] for place in range(len(program))]
        legal = [shorter for shorter in candidates if shorter == made_legal(shorter, found.setup)]
        still_different = self.differences(found.setup, legal)
        return self._shrunk(still_different[0]) if still_different else found


def _contains(program: Program, part: Program) -> bool:
    rest = iter(program)
    return all(operation in rest for operation in part)
