"""Stale confirmations and double clicks in Chromium, beside a running worker."""

import re
from contextlib import closing
from threading import Event

import pytest

pytest.importorskip("playwright", reason="the extra test-all contains it")

from playwright.sync_api import expect

import qstore
from qstore import dashboard
from tests.dashboard.incident import DONE, SELECTIONS, SKIPPED, counted_by, happening
from tests.dashboard.launching import launched
from tests.dashboard.served import serving

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

each_kind = pytest.mark.parametrize(
    ("kind", "verb"), list(zip(SELECTIONS, ["retry", "cancel", "retry", "cancel"], strict=True))
)


class SlowNetwork:
    """While `is_held`, the answer to a form reaches the browser only after a second form has arrived."""

    def __init__(self, app):
        self._app = app
        self.is_held = False
        self.first = Event()
        self.second = Event()

    def __call__(self, environ, start_response):
        response = self._app(environ, start_response)
        if self.is_held and environ["REQUEST_METHOD"] == "POST":
            (self.second if self.first.is_set() else self.first).set()
            self.second.wait(30)
        return response


@pytest.fixture(scope="module")
def browser():
    with launched() as browser:
        yield browser


@pytest.fixture
def incident(tmp_path):
    engine = qstore.open_engine(tmp_path / "shop.sqlite")
    with happening(engine) as incident:
        yield incident
    engine.dispose()


@pytest.fixture
def network(incident):
    with closing(dashboard.wsgi(incident.engine, authorize=lambda _: "write")) as app:
        yield SlowNetwork(app)


@pytest.fixture
def page(browser, network):
    with serving(network) as url, browser.new_context(base_url=url) as context:
        yield context.new_page()


def middle_of(button):
    box = button.bounding_box()
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


def send_twice(page, network, button):
    """Click again while the browser waits for its first answer."""
    position = middle_of(button)
    network.is_held = True
    page.mouse.click(*position)
    assert network.first.wait(30)
    page.mouse.click(*position)
    assert network.second.wait(30)


@each_kind
def test_a_stale_confirmation_skips_a_retried_call_and_leaves_a_new_one(page, incident, kind, verb):
    page.goto(incident.confirmation(kind, verb))
    incident.go_on()
    runs = incident.runs.copy()

    page.locator("button.primary").click()

    expect(page.get_by_role("status")).to_contain_text(SKIPPED)
    incident.assert_changed(verb, counted_by(kind) - {1}, runs)


@each_kind
def test_a_double_click_acts_once_and_shows_its_success(page, network, incident, kind, verb):
    page.goto(incident.confirmation(kind, verb))
    runs = incident.runs.copy()

    send_twice(page, network, page.locator("button.primary"))

    expect(page.get_by_role("status")).to_have_text(
        re.compile(rf"^{DONE[verb]} {len(counted_by(kind))} calls?\.( Show \S+)?$")
    )
    incident.assert_changed(verb, counted_by(kind), runs)


def test_a_double_click_on_the_retry_button_of_a_call_shows_its_success(page, network, incident):
    page.goto("call?ref=default:1")
    page.get_by_label("Auto-refresh").uncheck()
    runs = incident.runs.copy()
    send_twice(page, network, page.get_by_role("button", name="Retry"))
    expect(page.get_by_role("status")).to_have_text("Retried 1 call.")
    incident.assert_changed("retry", {1}, runs)


def test_a_double_click_on_run_now_sends_one_call(page, network, incident):
    page.goto("schedules")
    page.get_by_label("Auto-refresh").uncheck()
    button = page.get_by_role("button", name="Run now")
    send_twice(page, network, button)
    expect(page.get_by_role("status").get_by_role("link")).to_have_text("Show default:3")

    page.wait_for_load_state()
    page.mouse.move(*middle_of(button))  # after a quick answer, the second click meets the new page
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)

    page.get_by_role("link", name="Show default:3").click()
    expect(page.get_by_role("heading", name="Call default:3")).to_be_visible()
    incident.settle()
    assert incident.runs[0] == 1
