"""A worker of 0.2.0 goes on while its database gets the revision `activity.v1.1`, and also starts afterwards."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from sqlalchemy import Engine, MetaData, text

from qstore import LocalQueueRepository, Tasks, migrate
from tests.releases.versions import ROOT, lay_out, need_commit, unpack
from tests.support.host_revisions import Revisions
from tests.support.marks import exhaustive

RELEASE = "96f4214"

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    need_commit(RELEASE)
    site = tmp_path_factory.mktemp(RELEASE)
    return lay_out(unpack(RELEASE, site / "source"), site)


@contextmanager
def running(site: Path, cwd: Path, *arguments: str) -> Iterator[Callable[[], None]]:
    """Run a worker of the release. Yields a function that lets it send and handle a message."""
    command = [sys.executable, "-m", "tests.releases.running_worker", *arguments]
    environment = {**os.environ, "PYTHONPATH": f"{site}{os.pathsep}{ROOT}"}
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=cwd, env=environment, stdin=pipe, stdout=pipe, text=True) as process:

        def handle_one() -> None:
            assert process.stdin
            assert process.stdout
            print(file=process.stdin, flush=True)
            assert "handled\n" in process.stdout  # Alembic prints other lines

        yield handle_one
    assert process.returncode == 0


@pytest.mark.exhaustive_if(empty_engine="sqlite")
@pytest.mark.parametrize("way", [exhaustive("opened"), "mounted"])
def test_a_worker_goes_on_and_records_its_attempts(way: str, site: Path, empty_engine: Engine, tmp_path: Path) -> None:
    url = empty_engine.url.render_as_string(hide_password=False)
    is_file = way == "opened" and empty_engine.name == "sqlite"
    with running(site, tmp_path, way, url, "set up") as handle_one:
        handle_one()
        if way == "mounted":
            Tasks(metadata := MetaData(), queues=["default"])
            revisions = Revisions(tmp_path / "current", metadata)
            shutil.copytree(tmp_path / "revisions" / "versions", revisions.versions, dirs_exist_ok=True)
            assert "op.upgrade_qstore('activity.v1.1'" in revisions.autogenerate(empty_engine)
            revisions.upgrade(empty_engine)
        elif is_file:
            LocalQueueRepository.open(url).close()
        else:
            migrate.upgrade(empty_engine)
        handle_one()
    with running(site, tmp_path, way, url) as handle_one:
        handle_one()
    with empty_engine.connect() as connection:
        query = (
            f"SELECT outcome, data FROM {'' if is_file else 'qstore_activity_'}attempts ORDER BY message_id, attempt"
        )
        assert list(map(tuple, connection.execute(text(query)))) == [("failed", None), ("succeeded", None)] * 3
