"""Random histories of calls agree with the model. A failure shows the seed and the operations of its history.

`QSTORE_TEST_HISTORIES=300` raises the number of long histories in each case, and `--seed` chooses them.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from qstore.tasks.running.waking import Waker
from tests.life_cycle.database import open_database
from tests.life_cycle.history import History, Sweep
from tests.support.marks import MYSQL, POSTGRESQL, exhaustive, on_mysql, on_postgresql
from tests.support.seeds import seeds_of

pytestmark = pytest.mark.slow


SHORT, LONG = 30, 80
"""The number of operations."""

HISTORIES = int(os.environ.get("QSTORE_TEST_HISTORIES", "2"))

KINDS = ("sqlite", "async sqlite", "postgresql", "async postgresql", "mysql")


@pytest.fixture
def play(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    sweep, original = Sweep(), Waker.sweep
    monkeypatch.setattr(Waker, "sweep", lambda *args, **kwargs: original(*args, **kwargs) if sweep.is_on else set())

    def play(kind: str, seeds: range, length: int, **options: Any) -> None:
        with open_database(kind, tmp_path) as database:
            for seed in seeds_of(seeds):
                History(database, sweep, seed, **options).play(length)

    return play


@pytest.mark.parametrize(("kind", "seeds"), [("sqlite", range(5)), ("async sqlite", range(8, 9))])
def test_workers_on_sqlite_agree_with_the_model(play, kind, seeds):
    play(kind, seeds, SHORT)


@pytest.mark.postgresql
@pytest.mark.parametrize(("kind", "seeds"), [("postgresql", range(10, 11)), ("async postgresql", range(11, 12))])
def test_workers_on_postgresql_agree_with_the_model(play, kind, seeds):
    play(kind, seeds, SHORT)


@pytest.mark.mysql
@pytest.mark.exhaustive_if(kind="async mysql")
@pytest.mark.parametrize(("kind", "seeds"), [("mysql", range(15, 16)), ("async mysql", range(16, 17))])
def test_workers_on_mysql_agree_with_the_model(play, kind, seeds):
    play(kind, seeds, SHORT)


@pytest.mark.parametrize(
    ("kind", "seeds"),
    [
        ("sqlite", range(12, 14)),
        on_postgresql(pytest.param("async postgresql", range(14, 15))),
        exhaustive(on_mysql(pytest.param("async mysql", range(17, 18)))),
    ],
)
def test_tasks_drain_agrees_with_the_model(play, kind, seeds):
    play(kind, seeds, SHORT, in_test=True)


@pytest.mark.parametrize("features", [("unique", "debounce", "queues", "limit"), ("delete", "after", "workflows")])
def test_replaced_and_deleted_calls_agree_with_the_model(play, features):
    play("sqlite", range(4), SHORT, features=(*features, "failures", "slow tasks"))


@pytest.mark.exhaustive_if(kind="postgresql")
@pytest.mark.parametrize("kind", ["sqlite", POSTGRESQL, exhaustive(MYSQL)])
def test_schedules_made_at_run_time_agree_with_the_model(play, kind):
    others = "schedule", "queues", "limit", "expires", "steps", "failures", "cancel", "slow tasks", "old worker"
    play(kind, range(HISTORIES), LONG, features=("run-time schedules", *others))


@pytest.mark.exhaustive_if(kind="postgresql")
@pytest.mark.parametrize("runner", ["workers", "tasks.drain"])
@pytest.mark.parametrize("kind", ["sqlite", POSTGRESQL, exhaustive(MYSQL)])
def test_paused_tasks_agree_with_the_model(play, kind, runner):
    others = "limit", "steps", "workflows", "undos", "after", "unique", "expires", "cancel", "queues", "old worker"
    play(kind, range(HISTORIES), LONG, in_test=runner == "tasks.drain", features=("paused tasks", *others))


@pytest.mark.parametrize("runner", ["workers", "tasks.drain"])
@pytest.mark.parametrize("kind", ["sqlite", exhaustive("async sqlite"), POSTGRESQL, MYSQL])
def test_tasks_that_commit_agree_with_the_model(play, kind, runner):
    features = "commits", "failures", "queues", "after", "unique", "limit", "cancel", "slow tasks"
    play(kind, range(HISTORIES), SHORT, in_test=runner == "tasks.drain", features=features)


@pytest.mark.parametrize("runner", ["workers", "tasks.drain"])
def test_children_and_signals_agree_with_the_model(play, runner):
    features = "children", "steps", "cancel", "queues", "failures"
    play("sqlite", range(2 * HISTORIES), SHORT, in_test=runner == "tasks.drain", features=features)


def test_cancellations_during_a_step_agree_with_the_model(play):
    play("sqlite", range(8, 8 + HISTORIES), SHORT, features=("cancel in a step", "undos", "children", "queues"))


@pytest.mark.parametrize("runner", ["workers", "tasks.drain"])
def test_missed_signals_agree_with_the_model(play, runner):
    play("sqlite", range(HISTORIES), SHORT, in_test=runner == "tasks.drain", features=("bursts of signals", "steps"))


def test_deletions_without_ids_agree_with_the_model(play):
    play("sqlite", range(1, 1 + HISTORIES), SHORT, features=("delete all", "undos", "steps", "slow tasks"))


def test_errors_in_workflows_agree_with_the_model(play):
    play("sqlite", range(1, 5), SHORT, features=("workflows", "failures", "limit", "cancel"))


@pytest.mark.parametrize(("runner", "seeds"), [("workers", range(3)), ("tasks.drain", range(4))])
def test_waits_in_workflows_agree_with_the_model(play, runner, seeds):
    features = "workflows", "steps", "after", "cancel", "expires"
    play("sqlite", seeds, SHORT, in_test=runner == "tasks.drain", features=features)


@pytest.mark.exhaustive_if(runner="tasks.drain")
@pytest.mark.parametrize("runner", ["workers", "tasks.drain"])
def test_step_retries_and_undos_agree_with_the_model(play, runner):
    features = ("undos", "workflows", "steps", "cancel", "limit", "slow tasks", "expires")
    play("sqlite", range(2 * HISTORIES), SHORT, in_test=runner == "tasks.drain", features=features)


@pytest.mark.exhaustive_if(kind="async postgresql")
@pytest.mark.exhaustive_if(kind="sqlite", runner="workers")
@pytest.mark.exhaustive_if(kind="async postgresql", runner="tasks.drain")
@pytest.mark.timeout(300 + 20 * HISTORIES)
@pytest.mark.parametrize("runner", ["workers", "tasks.drain"])
@pytest.mark.parametrize(
    "kind",
    [
        "sqlite",
        exhaustive("async sqlite"),
        exhaustive(POSTGRESQL),
        on_postgresql("async postgresql"),
        exhaustive(MYSQL),
    ],
)
def test_long_histories_agree_with_the_model(play, kind, runner):
    first = 1000 * (1 + KINDS.index(kind))
    play(kind, range(first, first + HISTORIES), LONG, in_test=runner == "tasks.drain")
