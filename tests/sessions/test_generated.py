"""A task's session stores what a plain session stores, or says why not. `verdicts.py` has the rules."""

import gc
import logging
import math
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random, SystemRandom

import pytest

from tests.sessions.comparing import Comparison
from tests.sessions.databases import Database, new_database
from tests.sessions.programs import IN_EACH_SETUP, covering_programs, operations_with, random_programs
from tests.sessions.setups import Setup, setups_on
from tests.sessions.steps import Program
from tests.support.marks import exhaustive, on_mysql, on_postgresql
from tests.support.seeds import seed_of

# PyMySQL and psycopg warn about a stream that a program has left, also on a plain session.
pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:Previous unbuffered result was left incomplete"),
    pytest.mark.filterwarnings("ignore:.*ServerCursor.* was deleted while still open:ResourceWarning"),
]

QUICK_COUNTS = {"sqlite": 6, "turso": 1, "postgresql": 3, "mysql": 2}
"""The size of the sample for each further set-up."""
LONG_COUNT = 2000
SHOWN_DIFFERENCES = 8


@dataclass(frozen=True)
class Part:
    """The test has one parameter, so that `--all` runs the long part on each database."""

    database: str
    is_long: bool = False

    def __str__(self) -> str:
        return f"{self.database}-{'long' if self.is_long else 'quick'}"


PARTS = [
    Part("sqlite"),
    Part("turso"),
    on_postgresql(Part("postgresql")),
    on_mysql(Part("mysql")),
    exhaustive(Part("sqlite", is_long=True)),
    exhaustive(Part("turso", is_long=True)),
    exhaustive(on_postgresql(Part("postgresql", is_long=True))),
    exhaustive(on_mysql(Part("mysql", is_long=True))),
]


@pytest.fixture(autouse=True)
def no_logs() -> Iterator[None]:
    """Half of the calls fail, and their tracebacks would hide the differences."""
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


@pytest.fixture(autouse=True)
def left_streams_collected() -> Iterator[None]:
    """The check for leaked connections, which follows, would ignore the filters above."""
    yield
    gc.collect()


@pytest.mark.timeout(1800)  # a long part takes several minutes on a busy machine
@pytest.mark.parametrize("part", PARTS, ids=str)
def test_task_stores_what_a_plain_session_stores(part: Part, tmp_path: Path, pytestconfig, capfd) -> None:
    seed = seed_of(0)
    if part.is_long:
        if pytestconfig.option.seed is None:
            seed = SystemRandom().randrange(1_000_000)
        with capfd.disabled():  # pytest-xdist passes on only stderr
            print(f"\nThe generated programs of {part} run with --seed {seed}", file=sys.stderr)

    with new_database(part.database, tmp_path / "host.sqlite") as database:
        plan = long_plan(database, Random(seed)) if part.is_long else quick_plan(database, Random(seed))
        comparison = Comparison(database)
        differences = [found for setup, programs in plan.items() for found in comparison.differences(setup, programs)]
        smallest = comparison.smallest(differences, SHOWN_DIFFERENCES)

    if differences:
        count = sum(map(len, plan.values()))
        heading = f"{len(differences)} of {count} programs differ with --seed {seed}. Some of them, shrunk:"
        pytest.fail("\n\n".join([heading, *map(str, smallest)]), pytrace=False)


def quick_plan(database: Database, random: Random) -> dict[Setup, list[Program]]:
    """The first set-up runs each operation. Each further set-up runs a sample, and the operations that only it has."""
    first, *others = setups_on(database)
    common = operations_with(first.features(database))
    covering = covering_programs(common, random)
    pool = covering + random_programs(common, random, len(common))
    plan = {first: covering + IN_EACH_SETUP}
    for setup in others:
        own = [operation for operation in operations_with(setup.features(database)) if operation not in common]
        sample = random.sample(pool, QUICK_COUNTS[database.name])
        plan[setup] = covering_programs(own, random) + IN_EACH_SETUP + sample
    return plan


def long_plan(database: Database, random: Random) -> dict[Setup, list[Program]]:
    setups = setups_on(database)
    count = math.ceil(LONG_COUNT / len(setups))
    return {setup: random_programs(operations_with(setup.features(database)), random, count) for setup in setups}
