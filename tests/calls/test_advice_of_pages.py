"""The dashboard's pages of calls give advice to an operator, and show errors and the ticks of schedules."""

import re
import time
from contextlib import suppress

import pytest
from sqlalchemy.orm import Session

from qstore import steps
from tests.support.application import only_sqlite
from tests.support.dashboard_pages import browsing

pytestmark = pytest.mark.slow


@pytest.fixture
def charge(app):
    app.clock.advance(time.time() - app.clock())  # the dashboard uses the real time

    @app.tasks.task(name="charge")
    def charge(order_id: int, api_token: str = "") -> None: ...

    return charge


def test_the_page_of_an_unreadable_call_says_why(app, charge):
    id = app.put("default", kind="charge", data={"order_id": "abc"})
    app.drain()
    with browsing(app.engine, show_payloads=False) as visit:
        text = visit(f"call?ref=default:{id}").text
    assert "A worker could not read the call, and has left it to others (order_id: Input should be a valid" in text
    assert "retry it" not in text
    assert "abc" not in text


@only_sqlite
@pytest.mark.parametrize("search", ["charge+17", "charge+order%3D17", "chrage+17"])
def test_a_search_without_the_name_of_an_argument_suggests_it(app, charge, search):
    sent = charge.send(app.engine, 17, api_token="hidden")
    app.drain()
    with browsing(app.engine) as visit:
        page = visit(f"calls?search={search}")
        assert "api_token" not in page.text
        assert sent.ref in visit(page.link("charge order_id=17")).text


@only_sqlite
def test_a_very_long_search_is_refused(app, charge):
    with browsing(app.engine) as visit:
        assert "at most 2,000 characters" in visit(f"calls?search={'a' * 2001}", status=400).text


@only_sqlite
def test_the_page_of_a_call_names_its_button_and_breaks_the_lines_of_its_error(app, charge):
    @app.tasks.task(atomic=False, max_attempts=1)
    def report(session: Session) -> None:
        with suppress(ZeroDivisionError):
            steps.run("count", lambda: 1 / 0)
        steps.run("store", lambda: None)
        raise ValueError("first line\nsecond line")

    sent = report.send(app.engine)
    app.drain()
    with browsing(app.engine) as visit:
        page = visit(f"call?ref={sent.ref}")
    assert "press “Retry failed steps”" in page.text
    assert "failed_steps=True" not in page.text
    assert "(ValueError: first line\nsecond line)" in page.source


@only_sqlite
def test_a_tick_is_shown_in_the_zone_of_its_schedule(app, charge):
    charge.schedule(app.engine, "weekly", cron="30 9 * * THU", timezone="Asia/Tokyo", arguments={"order_id": 1})
    with browsing(app.engine) as visit:
        assert re.search(r"Thu \d\d \w+ \d{4}, 09:30:00 JST", visit("schedules").text)
