"""Each feature of tasks works in each set-up of an application."""

import asyncio
import logging
import re
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest
from sqlalchemy import func, select, table
from sqlalchemy.util import greenlet_spawn

import qstore
from tests.setups import databases, sessions
from tests.setups.application import ALL, Planned
from tests.setups.tour import FEATURES

pytestmark = pytest.mark.slow

SETUPS = [*databases.SETUPS, *sessions.SETUPS]

IN_CI = (sessions.Scoped, databases.Aiosqlite, databases.Asyncpg, databases.PyMySQL)


def marks_of(setup, database):
    if database == "postgresql":
        yield pytest.mark.postgresql
    if database == "mysql":
        yield pytest.mark.mysql
    if setup not in IN_CI:
        yield pytest.mark.exhaustive


CASES = [
    pytest.param(setup, database, id=f"{setup.__name__}-{database}", marks=list(marks_of(setup, database)))
    for setup in SETUPS
    for database in setup.databases
]


SLOW_MACHINE = re.compile(r"has held SQLite's write lock for|the event loop was blocked")
"""Advice that the worker gives about any task if the machine is busy enough."""

KEPT_TABLES = re.compile(
    r"notes|parcels|.*_(meta|version|localkv_kv)"
    r"|.*_activity_(attempts|calls|totals|workers)"  # the history
    r"|.*_transport_group\w+|.*_localqueue_(given_back|redeliver\w+)"  # the queues tidy these during later calls
)
KEPT_KEYS = re.compile(r"qstore:(result|schedule|schedule-message|cancelled|latest|sent|sent-by|topic|entry):.*")
SIGNAL = re.compile(r"qstore:signal:\w+")
TRAIL = re.compile(r"qstore:trail:.*")


def behind_retry(error):
    """The retry of a step is reported as `Retry` from the step's error."""
    return error.__cause__ if isinstance(error, qstore.Retry) else error


def surprises(app, caplog):
    """Return the failures and warnings that the tour has not planned."""
    failures = [each for each in app.events if each.name in ("failed", "dead-lettered", "lost")]
    warnings = [
        record.getMessage()
        for record in caplog.records
        if record.levelno >= logging.WARNING
        and not (record.exc_info and isinstance(behind_retry(record.exc_info[1]), app.logged_errors))
    ]
    return [
        *(f"{each.name}: {each.error!r}" for each in failures if not isinstance(behind_retry(each.error), Planned)),
        *(each for each in warnings if not SLOW_MACHINE.search(each)),
    ]


def leftovers(app):
    """Return the number of rows in each table that is not kept, and the keys that are not."""
    names = [name for name in app.tables_in(app.schema) if not KEPT_TABLES.fullmatch(name)]
    with app.owner.connect() as connection:
        keys = connection.scalars(select(app.tasks.stores.KvEntry.key))
        left = Counter(SIGNAL.sub("receipts", TRAIL.sub("trails", key)) for key in keys if not KEPT_KEYS.fullmatch(key))
        for name in names:
            count = select(func.count()).select_from(table(name, schema=app.schema))
            left[name.rpartition("_activity_")[2]] += connection.scalar(count)
    return dict(+left)


def take_tour(setup, database, folder, caplog):
    with ExitStack() as cleanup:
        app = setup(database, folder, cleanup)
        for feature in FEATURES:
            feature(app)
            assert surprises(app, caplog) == [], feature.__name__
        app.verify()
        app.expect()
        assert surprises(app, caplog) == []
        other = setup is databases.TwoTasks  # its second Tasks also runs a workflow
        until_they_expire = {"starts": 6, "signals": 2 + other, "receipts": 2 + other, "trails": 7 + other}
        assert leftovers(app) == until_they_expire


@pytest.mark.exhaustive_if(setup=sessions.Scoped, database=["postgresql", "mysql"])
@pytest.mark.parametrize(("setup", "database"), CASES)
def test_each_feature_works(setup, database, tmp_path, caplog):
    if setup.is_async:
        asyncio.run(greenlet_spawn(take_tour, setup, database, tmp_path, caplog))
    else:
        take_tour(setup, database, tmp_path, caplog)


def test_the_manual_names_the_setups_of_the_tour():
    page = (Path(__file__).parents[2] / "docs" / "guarantees.md").read_text(encoding="utf-8")
    section = page.partition("\n## Tested set-ups\n")[2].partition("\n## ")[0]
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in section.splitlines() if line.startswith("|")]
    assert rows[2:] == [
        [setup.title, *("works" if database in setup.databases else "" for database in ALL)] for setup in SETUPS
    ]
