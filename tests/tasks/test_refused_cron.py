"""Misleading cron expressions are refused for new schedules only."""

import pytest

from qstore import InvalidInput
from qstore.calls.schedules.timetable import from_definition, timetable
from tests.tasks.scheduling import send_ticks, set_clock

pytestmark = pytest.mark.slow

MISLEADING = ["0 * 1-31 * MON", "*/90 * * * *"]
"""Both tick at each full hour."""


@pytest.mark.parametrize("cron", MISLEADING)
def test_a_stored_schedule_goes_on_ticking_but_a_new_one_is_refused(app, monkeypatch, cron):
    record = app.recorder()
    set_clock(app, "00:30")
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("qstore.tasks.sending.scheduling.new_timetable", timetable)
        record.schedule(app.engine, "old", cron=cron)
    with pytest.raises(InvalidInput, match="cron"):
        record.schedule(app.engine, "new", cron=cron)
    assert record.pause_schedule(app.engine, "old")
    assert record.resume_schedule(app.engine, "old")
    send_ticks(app, "01:00")
    assert app.drain() == 1


@pytest.mark.parametrize("cron", MISLEADING)
def test_the_stored_definition_of_a_schedule_in_code_stays_readable(cron):
    assert str(from_definition(f"{cron} in UTC")) == f"{cron} in UTC"


@pytest.mark.parametrize("cron", ["0 9 * * MON#1", "0 9 */2 * MON", "0 9 1,15 * *", "*/60 */24 * * *"])
def test_an_expression_with_one_meaning_passes(app, cron):
    assert app.recorder().schedule(app.engine, "new", cron=cron).cron == cron
