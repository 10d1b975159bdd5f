"""The cases of the sweep: the fixed list that CI runs, and the exhaustive rest."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.outages.application import ASYNC_SCENARIOS, ENDINGS
from tests.outages.statements import Kind, Outage, kinds_on, own_sql_in, qstore_in

SETUPS = {
    "sqlite": [],
    "postgresql": [pytest.mark.postgresql],
    "async_postgresql": [pytest.mark.postgresql],
    "mysql": [pytest.mark.mysql],
}
"""With their markers."""

FOR_EACH_KIND = [
    # A task that is dead at once unless the error counts as an outage, because `retry_on` does not list it.
    ("atomic", own_sql_in("order")),
    ("sending", qstore_in("send")),
    # A workflow that otherwise takes its fallback or runs its undo.
    ("defaults", own_sql_in("card")),
    ("defaults", qstore_in("send")),
    # The statements of the steps themselves.
    ("defaults", qstore_in("card")),
]
"""The scenarios and places in which CI lets each kind hit the first statement that it can hit."""

FOR_UNANSWERED_COMMITS = [
    ("atomic", own_sql_in("worker")),
    ("defaults", own_sql_in("card")),
    ("defaults", qstore_in("flight")),
]
"""In place of `FOR_EACH_KIND`, because only these places commit."""

FURTHER_CASES = [
    ("atomic", Outage(Kind.FULL_DISK, own_sql_in("worker"))),  # the flush before the commit
    ("committing", Outage(Kind.FULL_DISK, qstore_in("send"))),
    ("committing", Outage(Kind.LOST_CONNECTION, own_sql_in("read"))),
    ("committing_twice", Outage(Kind.FULL_DISK, qstore_in("order"))),  # before anything is committed
    ("committing_twice", Outage(Kind.UNANSWERED_COMMIT, own_sql_in("order"))),  # only the mark tells of the commit
    ("committing_twice", Outage(Kind.READ_ONLY, qstore_in("invoice"))),
    ("committing_twice", Outage(Kind.DEADLOCK, own_sql_in("end"))),
    ("ending_with_commit", Outage(Kind.LOST_CONNECTION, own_sql_in("order"))),
    ("stores", Outage(Kind.FULL_DISK, qstore_in("cache"))),
    ("stores", Outage(Kind.READ_ONLY, qstore_in("key"))),
    ("stores", Outage(Kind.CANCELLED, qstore_in("key"))),
    ("defaults", Outage(Kind.FULL_DISK, own_sql_in("card"), position=2)),  # the flush before the checkpoint
    ("workflow", Outage(Kind.READ_ONLY, own_sql_in("card"))),  # a step with `max_attempts`
    ("workflow", Outage(Kind.READ_ONLY, qstore_in("sleep"))),
    ("workflow", Outage(Kind.LOCK_TIMEOUT, own_sql_in("end"))),  # outside of a step
    # The worker retries some of these kinds for other reasons too, but not if they are only the cause of an error.
    ("wrapping", Outage(Kind.LOST_CONNECTION, own_sql_in("card"))),
    ("wrapping", Outage(Kind.REFUSED, own_sql_in("card"))),
    ("wrapping", Outage(Kind.TOO_MANY_CONNECTIONS, own_sql_in("card"))),
    ("wrapping", Outage(Kind.POOL_TIMEOUT, own_sql_in("card"))),
    ("wrapping", Outage(Kind.DEADLOCK, own_sql_in("card"))),
    ("wrapping", Outage(Kind.LOCK_TIMEOUT, own_sql_in("card"))),
    ("undoing", Outage(Kind.READ_ONLY, own_sql_in("undo"))),
]
"""CI runs each of these in the set-ups that have its scenario and its kind."""


def database_of(setup: str) -> str:
    return setup.removeprefix("async_")


def is_async(setup: str) -> bool:
    return setup.startswith("async_")


def listed_cases() -> Iterator[Any]:
    """Yield the parameters `setup`, `scenario` and `outage` that CI runs."""
    for setup, marks in SETUPS.items():
        for scenario, outage in [*_cases_for_each_kind(), *FURTHER_CASES]:
            if scenario in _scenarios(setup) and outage.kind in kinds_on(database_of(setup)):
                yield pytest.param(setup, scenario, outage, marks=marks, id=f"{setup}-{scenario}-{outage}")


def sweeps() -> Iterator[Any]:
    """Yield all parameters `setup`, `scenario` and `kind`. CI runs one short sweep."""
    for setup, marks in SETUPS.items():
        for scenario in _scenarios(setup):
            for kind in kinds_on(database_of(setup)):
                is_in_ci = (setup, scenario, kind) == ("sqlite", "atomic", Kind.FULL_DISK)
                yield pytest.param(setup, scenario, kind, marks=marks if is_in_ci else [*marks, pytest.mark.exhaustive])


def _scenarios(setup: str) -> tuple[str, ...]:
    return ASYNC_SCENARIOS if is_async(setup) else tuple(ENDINGS)


def _cases_for_each_kind() -> Iterator[tuple[str, Outage]]:
    for kind in Kind:
        for scenario, place in FOR_UNANSWERED_COMMITS if kind is Kind.UNANSWERED_COMMIT else FOR_EACH_KIND:
            if not (kind is Kind.CANCELLED and place.is_own):  # that is no outage
                yield scenario, Outage(kind, place)
