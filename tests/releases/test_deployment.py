"""The Alembic application of each release is upgraded, and can return to this release."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest
from sqlalchemy import Engine, MetaData, inspect

from qstore import LocalQueueRepository, TransportRepository, migrate, mount, open_engine
from tests.releases.versions import RELEASES, run_with
from tests.support.file_state import table_names
from tests.support.host_revisions import Revisions
from tests.support.situations import disposed

pytestmark = pytest.mark.slow


@pytest.mark.exhaustive_if(empty_engine="sqlite")
def test_an_application_is_upgraded_and_its_release_works_after_the_downgrade(
    release: str, release_site: Path, empty_engine: Engine, tmp_path: Path
) -> None:
    def run_release(action: str) -> None:
        url = empty_engine.url.render_as_string(hide_password=False)
        run_with(release_site, "tests.releases.application", action, url, cwd=tmp_path)

    run_release("set up")
    stores = mount(metadata := MetaData(), stores=["transport", "localqueue"])
    revisions = Revisions(tmp_path / "current", metadata)
    shutil.copytree(tmp_path / "revisions" / "versions", revisions.versions, dirs_exist_ok=True)
    revisions.autogenerate(empty_engine)
    revisions.upgrade(empty_engine)
    revisions.check(empty_engine)
    assert migrate.check(empty_engine, naming=stores.naming) == ()
    assert [message.payload for message in stores.localqueue(empty_engine).receive(5)] == ["two"]
    tables = set(inspect(empty_engine).get_table_names())
    assert not any("activity" in table for table in tables)

    mount(metadata, stores=["activity"])
    assert re.findall(r"^ +(op\..*)", revisions.autogenerate(empty_engine), flags=re.M) == [
        f"op.{name}_qstore('activity.v1.1', prefix='qstore_')" for name in ("create", "drop")
    ]
    revisions.upgrade(empty_engine)
    revisions.check(empty_engine)
    assert migrate.check(empty_engine, naming=stores.naming) == ()
    if release != RELEASES[0]:  # its processes go on during a deployment
        run_release("work")
    revisions.downgrade(empty_engine, "-1")
    assert set(inspect(empty_engine).get_table_names()) == tables
    revisions.downgrade(empty_engine, "-1")
    run_release("work")
    revisions.downgrade(empty_engine)
    assert inspect(empty_engine).get_table_names() == ["alembic_version"]


def test_a_release_works_on_files_that_got_the_activity_store(release: str, release_site: Path, tmp_path: Path) -> None:
    for store, repository in (("transport", TransportRepository), ("localqueue", LocalQueueRepository)):
        repository.open(tmp_path).close()
        assert "attempts" in table_names(tmp_path / f"{store}.sqlite")
        if goal := {"02f065f": f"{store}.v1.1", "11ec57e": f"{store}.v1", "96f4214": "activity.v1"}.get(release):
            with disposed(open_engine(tmp_path / f"{store}.sqlite")) as engine:
                migrate.downgrade(engine, to=goal)
    run_with(release_site, "tests.releases.data_directory", tmp_path, cwd=tmp_path)
