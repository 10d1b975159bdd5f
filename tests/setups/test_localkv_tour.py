"""Keys, locks and topics work beside the listeners of an application that has no tasks."""

import asyncio
import logging
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from sqlalchemy.util import greenlet_spawn

from tests.setups.localkv_tour import take_localkv_tour
from tests.setups.pool_listeners import AsyncPoolListeners, PoolListeners
from tests.support.databases import empty_database
from tests.support.marks import POSTGRESQL, exhaustive

pytestmark = [pytest.mark.slow, pytest.mark.timing]

ROOT = Path(__file__).parents[2]

WATCHER_WITHOUT_TENANT = "cannot read for the subscribers that wait"
"""The thread that reads for all subscribers belongs to no request. After this warning, each subscriber polls."""


@pytest.mark.postgresql
@pytest.mark.parametrize("setup", [PoolListeners, exhaustive(AsyncPoolListeners)])
def test_the_localkv_works_with_pool_listeners_that_need_the_request(setup, tmp_path, caplog):
    def take_tour():
        with ExitStack() as cleanup:
            take_localkv_tour(setup("postgresql", tmp_path, cleanup))

    if setup.is_async:
        asyncio.run(greenlet_spawn(take_tour))
    else:
        take_tour()
    warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert [warning for warning in warnings if not warning.startswith(WATCHER_WITHOUT_TENANT)] == []


@pytest.mark.exhaustive_if(database=["postgresql", "mysql"])
@pytest.mark.parametrize("database", ["sqlite", POSTGRESQL, pytest.param("mysql", marks=pytest.mark.mysql)])
def test_the_localkv_works_in_a_new_process_with_session_listeners(database, tmp_path):
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    with empty_database(database, tmp_path / "shop.sqlite") as engine:
        url = engine.url.render_as_string(hide_password=False)
        command = [sys.executable, "-m", "tests.setups.new_process", url]
        process = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
    assert process.stderr == ""
