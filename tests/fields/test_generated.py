"""A query by a field gives the answer of Python or of JSONB, or is refused for a stated reason."""

import json
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest
from sqlalchemy import text

from tests.fields import jsonb
from tests.fields.conditions import KEYS
from tests.fields.documents import TOP_FIELDS, Kind, random_documents, random_orders
from tests.fields.engines import engine_on
from tests.fields.nesting import nesting
from tests.fields.parts import OTHER_SHAPES, random_part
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
        check(queries, seed, is_long=is_long)


@pytest.mark.postgresql
@pytest.mark.slow
def test_the_expectations_for_contains_and_has_key_are_those_of_jsonb(tmp_path: Path) -> None:
    chance = Random(seed_of(0))
    values = [row.document for row in random_documents(chance, random_orders(chance))[:4]]
    for field in TOP_FIELDS.values():
        if field.kind in (Kind.LIST, Kind.OBJECT):
            values += field.values
    values += [None, True, 1, 17, "rain", "[1]"]
    operands = [*OTHER_SHAPES, *values, *(random_part(chance, value) for value in values * 3)]
    pairs = "FROM jsonb_array_elements(CAST(:a AS jsonb)) AS a, jsonb_array_elements(CAST(:b AS jsonb)) AS b"
    operators = [("a @> b", jsonb.contains, operands), ("a ? (b #>> '{}')", jsonb.has_key, KEYS)]
    with empty_database("postgresql", tmp_path) as engine, engine.connect() as connection:
        for sql, function, right in operators:
            rows = connection.execute(
                text(f"SELECT a, b, {sql} {pairs}"), {"a": json.dumps(values), "b": json.dumps(right)}
            )
            assert [(value, operand) for value, operand, result in rows if function(value, operand) != result] == []


def test_only_the_constructs_around_a_field_count_as_nested() -> None:
    assert nesting("select(i).where(p['at'].as_datetime() > f(g(h(1)))).order_by(desc(i))") == 1
    assert nesting("select(func.abs(p['n']) + 1, p['m'] * 2)") == 2
    assert nesting("q = select(p['n'].label('n')).subquery()\nselect(func.sum(q.c.n * 2))") == 3


def check(queries: list[Query], seed: int, *, is_long: bool) -> None:
    failures = [outcome for outcome in map(judge, queries) if not outcome.is_accepted]
    if is_long:
        failures = [outcome for outcome in failures if not outcome.is_error_of_deep_query]
    if failures:
        failures.sort(key=lambda outcome: len(str(outcome.query)))
        heading = f"{len(failures)} of {len(queries)} queries failed with the seed {seed}. The smallest ones:"
        pytest.fail("\n\n".join([heading, *map(str, failures[:SHOWN_FAILURES])]), pytrace=False)
