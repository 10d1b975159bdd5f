"""A query by a field without a conversion gives Python's answer, or is refused for a stated reason."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from sqlalchemy import Engine, create_engine

from tests.fields.queries import Query
from tests.fields.shapes import fixed_queries
from tests.fields.sources import filled_sources
from tests.fields.statements import random_queries
from tests.fields.verdicts import judge
from tests.support.databases import empty_database
from tests.support.marks import exhaustive, on_mysql, on_postgresql
from tests.support.seeds import seed_of

QUICK_COUNT = 110
LONG_COUNT = 1000
SHOWN_FAILURES = 15


@dataclass(frozen=True)
class Run:
    """The test has one parameter, so that `--all` makes each long run on each database."""

    database: str
    seed: int = 0
    """0 is the quick part."""

    def __str__(self) -> str:
        return f"{self.database}-long-{self.seed}" if self.seed else f"{self.database}-quick"


RUNS = [Run("sqlite"), on_postgresql(Run("postgresql")), on_mysql(Run("mysql"))]
for long_seed in (1, 2):
    RUNS += [
        exhaustive(Run("sqlite", long_seed)),
        exhaustive(Run("turso", long_seed)),
        exhaustive(on_postgresql(Run("postgresql", long_seed))),
        exhaustive(on_mysql(Run("mysql", long_seed))),
    ]


@pytest.mark.parametrize("run", RUNS, ids=str)
def test_queries_by_a_field_give_the_answer_of_python(run: Run, tmp_path: Path) -> None:
    seed, is_long = seed_of(run.seed), run.seed > 0
    with engine_on(run.database, tmp_path / "host.sqlite") as engine, filled_sources(engine, seed) as sources:
        queries = random_queries(sources, seed, LONG_COUNT if is_long else QUICK_COUNT)
        with_documents = [source for source in sources if len(source.fields) > 1]
        for source in with_documents if is_long else with_documents[:1]:
            queries += fixed_queries(source)
        check(queries, seed)


@contextmanager
def engine_on(database: str, path: Path) -> Iterator[Engine]:
    if database != "turso":
        with empty_database(database, path) as engine:
            yield engine
        return
    pytest.importorskip("turso", reason="the extra test-all contains it")
    engine = create_engine(f"sqlite+qstore_turso:///{path}")
    try:
        yield engine
    finally:
        engine.dispose()


def check(queries: list[Query], seed: int) -> None:
    failures = [outcome for outcome in map(judge, queries) if not outcome.is_accepted]
    if failures:
        failures.sort(key=lambda outcome: len(str(outcome.query)))
        heading = f"{len(failures)} of {len(queries)} queries failed with the seed {seed}. The smallest ones:"
        pytest.fail("\n\n".join([heading, *map(str, failures[:SHOWN_FAILURES])]), pytrace=False)
