"""Schedules that were made at run time, and the pauses of those in code, move with the localkv."""

import pytest

from qstore.transfer import copy, export, import_
from qstore.transfer.one_queue import PAUSES_STAY, SCHEDULES_STAY
from tests.support.databases import empty_database
from tests.support.reports import Reports

pytestmark = pytest.mark.slow


@pytest.mark.postgresql
@pytest.mark.parametrize("through_file", [False, True])
def test_schedules_go_on_in_the_other_database(empty_engine, tmp_path, through_file):
    source, warnings = Reports(empty_engine, behind=120, with_backup=True), []
    source.tasks.pause_schedule(empty_engine, "my backup")
    source.add(source.report, "due", "paused")
    source.report.pause_schedule(empty_engine, "paused")
    with empty_database("postgresql" if empty_engine.name == "sqlite" else "sqlite", tmp_path / "new.db") as engine:
        target = Reports(engine)
        if through_file:
            export(source.place, tmp_path / "all", warn=warnings.append)
            import_(tmp_path / "all", target.place, warn=warnings.append)
        else:
            copy(source.place, target.place, warn=warnings.append)
        assert (target.schedules(), warnings) == (source.schedules(), [])
        target.work_until(lambda: target.ran)
        assert set(target.ran) == {"DUE"}
        assert target.tasks.resume_schedule(engine, "my backup")


@pytest.mark.parametrize("keys", [(), ("a", "b")])
def test_a_transfer_of_one_queue_warns_once_if_schedules_stay_behind(empty_engine, tmp_path, keys):
    source, warnings = Reports(empty_engine, with_backup=True).store_backup(), []
    source.add(source.report, *keys)
    if keys:
        source.tasks.pause_schedule(empty_engine, "my backup")
    export(source.place, tmp_path / "all")
    copy(source.place, tmp_path / "copied", queue="default", warn=warnings.append)
    export(source.place, tmp_path / "one", queue="default", warn=warnings.append)
    import_(tmp_path / "all", tmp_path / "imported", queue="default", warn=warnings.append)
    assert sorted(warnings) == (sorted([SCHEDULES_STAY, PAUSES_STAY] * 3) if keys else [])
