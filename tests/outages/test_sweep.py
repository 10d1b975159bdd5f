"""A call ends as it does without an outage, whichever of its statements the outage hits.

The exception is an outage after a committed write of a task that has not chosen `atomic`: see `possible_endings`.
"""

from contextlib import ExitStack
from functools import cache

import pytest

from tests.outages.application import ENDINGS, application, new_database, possible_endings
from tests.outages.cases import database_of, is_async, listed_cases, sweeps
from tests.outages.statements import Plan

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def shared_database(tmp_path_factory):
    """Return a function that returns the database of a dialect, and creates it at the first call."""
    with ExitStack() as stack:
        yield cache(lambda dialect: stack.enter_context(new_database(dialect, tmp_path_factory.mktemp("outages"))))


@pytest.fixture
def app(setup, shared_database, tmp_path):
    with application(shared_database(database_of(setup)), tmp_path, is_async=is_async(setup)) as app:
        yield app


@pytest.mark.parametrize(("setup", "scenario", "outage"), list(listed_cases()))
def test_an_outage_does_not_change_how_a_call_ends(app, scenario, outage):
    plan = Plan(app.engine.name, outage)

    ending = app.run(scenario, plan)

    assert plan.failed_statement is not None, "the outage has hit no statement: choose another place in cases.py"
    assert ending in possible_endings(scenario, outage), f"{ending}\nfailed statement: {plan.failed_statement}"


@pytest.mark.timeout(1800)  # a sweep has up to some hundred calls
@pytest.mark.parametrize(("setup", "scenario", "kind"), list(sweeps()))
def test_each_statement_of_a_call_can_fail(app, scenario, kind):
    database = app.engine.name
    app.run(scenario, Plan(database))  # the first use of an engine has further statements
    undisturbed = Plan(database)
    assert app.run(scenario, undisturbed) == ENDINGS[scenario]

    hits = 0
    differences = []
    for outage in undisturbed.possible_outages(kind):
        plan = Plan(database, outage)
        ending = app.run(scenario, plan)
        if plan.failed_statement is not None:  # the number of the worker's polls varies
            hits += 1
        if ending not in possible_endings(scenario, outage):
            differences.append(f"{outage}: {ending}\n    failed statement: {plan.failed_statement}")

    assert hits > 0
    assert not differences, "\n".join(differences)
