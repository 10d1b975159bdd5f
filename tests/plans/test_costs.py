"""Frequent operations run no more statements, write no more pages and make hardly more calls than in `costs.txt`."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from qstore import LocalKvRepository
from qstore.backends.database.transaction import Transaction
from qstore.localkv.sqlite import operations as localkv
from tests.plans import costs
from tests.plans.costs import Cost, Operations
from tests.plans.fresh_process import in_fresh_process

pytestmark = pytest.mark.slow


SLACK = 1.1
"""Allowed increase of calls, because versions of the libraries differ slightly."""

HOW = "if this is intended, run python -m tests.plans.costs > tests/plans/costs.txt"


@pytest.fixture(scope="module")
def found() -> dict[str, Cost]:
    return in_fresh_process(costs.table)


@pytest.fixture
def operations(tmp_path: Path) -> Iterator[Operations]:
    with costs.operations(str(tmp_path)) as operations:
        yield operations


def test_costs_file_lists_every_operation(found: dict[str, Cost]) -> None:
    assert list(costs.written()) == list(found), HOW


def test_operation_runs_and_writes_no_more_than_in_the_costs_file(found: dict[str, Cost]) -> None:
    assert {name: cost[:2] for name, cost in found.items()} == {
        name: cost[:2] for name, cost in costs.written().items()
    }, HOW


@pytest.mark.skipif(sys.version_info[:2] != (3, 15), reason="the number of calls depends on the Python version")
def test_operation_makes_hardly_more_calls_than_in_the_costs_file(found: dict[str, Cost]) -> None:
    more = {name: cost.calls for name, cost in found.items() if cost.calls > costs.written()[name].calls * SLACK}
    assert not more, HOW


def test_printed_costs_can_be_read_again(
    found: dict[str, Cost], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(costs, "COSTS", tmp_path / "costs.txt")
    costs.COSTS.write_text(costs.shown(found), encoding="utf-8")
    assert costs.written() == found


def test_additional_statement_is_counted(operations: Operations, monkeypatch: pytest.MonkeyPatch) -> None:
    get = localkv.get

    def get_and_look(tx: Transaction, key: str) -> object:
        localkv.exists(tx, key)
        return get(tx, key)

    engine, _ = operations["localkv get"]
    before = costs.counted(engine, lambda: LocalKvRepository(engine).get("k5"))
    monkeypatch.setattr(localkv, "get", get_and_look)
    after = costs.counted(engine, lambda: LocalKvRepository(engine).get("k5"))
    assert (after.statements, after.pages) == (before.statements + 1, before.pages)
    assert after.calls > before.calls


def test_additional_page_is_counted(found: dict[str, Cost]) -> None:
    """A trigger counts as two statements: the trigger itself, and its step."""
    noting = "CREATE TABLE noted (at INTEGER);"
    noting += "CREATE TRIGGER note AFTER UPDATE ON {} BEGIN INSERT INTO noted VALUES (1); END"
    more = costs.table(noting)
    assert {
        name: (more[name].statements - before.statements, more[name].pages - before.pages)
        for name, before in found.items()
        if more[name][:2] != before[:2]
    } == {
        "localkv put, overwriting": (2, 1),
        "transport claim": (2, 1),
        "localqueue receive(1)": (2, 1),
        "localqueue receive(10)": (20, 1),
    }
