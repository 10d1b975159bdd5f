"""A confirmed action changes only what it has counted, and only once. The dashboard is mounted with `authorize`."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from sqlalchemy import create_engine
from werkzeug.exceptions import NotFound
from werkzeug.middleware.dispatcher import DispatcherMiddleware
from werkzeug.test import Client

from qstore import dashboard, write_session
from qstore.calls.selection import Seen, Selection
from qstore.dashboard.selections import MOST_COUNTED, decode, encode
from qstore.dashboard.site import LARGEST_FORM
from tests.dashboard.incident import DONE, SELECTIONS, SKIPPED, Incident, counted_by, happening
from tests.support.dashboard_pages import Html, browsing
from tests.support.databases import empty_database
from tests.support.marks import MYSQL, POSTGRESQL, exhaustive

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

each_kind = pytest.mark.parametrize("kind", SELECTIONS)
each_action = pytest.mark.parametrize(
    ("verb", "queue"),
    [
        ("retry", "default"),
        ("cancel", "orders"),
        pytest.param("retry", "orders", marks=pytest.mark.exhaustive),
        pytest.param("cancel", "default", marks=pytest.mark.exhaustive),
    ],
)


@pytest.fixture
def queue():
    return "default"


@pytest.fixture(params=[exhaustive("sqlite"), POSTGRESQL, MYSQL])
def incident(request, tmp_path, queue):
    with empty_database(request.param, tmp_path / "shop.sqlite") as engine, happening(engine, queue) as incident:
        yield incident


@pytest.fixture
def visit(incident):
    def authorize(request):
        return "write" if request.headers.get("X-Role") == "admin" else None

    def visit(address, method="GET"):
        headers = {"X-Role": "admin", "Origin": "http://localhost"}
        response = Client(app).open(f"/admin/{address}", method=method, headers=headers)
        if response.status_code == 303:
            return visit(response.location)
        assert response.status_code == 200, response.text
        return Html(response.text)

    with closing(dashboard.wsgi(incident.engine, authorize=authorize)) as mounted:
        app = DispatcherMiddleware(NotFound(), {"/admin": mounted})
        yield visit


def click_twice(visit, form):
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(lambda _: visit(form, "POST"), range(2)))


@pytest.mark.exhaustive_if(incident="mysql", kind=["ref", "ticked"])
@each_kind
@each_action
def test_a_stale_confirmation_skips_a_retried_call_and_leaves_a_new_one(incident, visit, kind, verb):
    [form] = visit(incident.confirmation(kind, verb)).forms
    incident.go_on()
    runs = incident.runs.copy()

    page = visit(form, "POST")

    assert SKIPPED in page.text
    incident.assert_changed(verb, counted_by(kind) - {1}, runs)


@pytest.mark.exhaustive_if(incident="mysql", kind=["ref", "ticked"])
@each_kind
@each_action
def test_a_double_click_acts_once_and_shows_its_success_twice(incident, visit, kind, verb):
    [form] = visit(incident.confirmation(kind, verb)).forms
    runs = incident.runs.copy()

    for page in click_twice(visit, form):
        assert f"{DONE[verb]} {len(counted_by(kind))} call" in page.text
        assert "Skipped" not in page.text
    incident.assert_changed(verb, counted_by(kind), runs)


def test_two_operators_who_confirm_one_retry_run_each_call_once(incident, visit):
    forms = [visit(incident.confirmation("filter", "retry")).forms[0] for _ in range(2)]
    runs = incident.runs.copy()
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda form: visit(form, "POST"), forms))
    incident.assert_changed("retry", {1, 2}, runs)


def test_run_now_sends_one_call_for_each_page_and_links_to_it(incident, visit):
    form = visit("schedules").forms[0]
    pages = click_twice(visit, form)
    incident.settle()
    pages.append(visit(form, "POST"))  # the page is stale now

    for page in pages:
        assert page.link("Show default:3") == "call?ref=default%3A3"
    assert visit(pages[0].forms[0], "POST").link("Show default:4")
    incident.settle()
    assert incident.runs[0] == 2


@pytest.mark.parametrize("ending", ["nack", "dead_letter"])
def test_a_queued_call_is_cancelled_although_it_has_started_or_failed_since_its_count(empty_engine, ending):
    incident = Incident(empty_engine, "default")
    queue = incident.tasks.repository(empty_engine, "default")
    with browsing(empty_engine) as visit:
        [form] = visit("confirm?action=cancel&task=charge").forms
        queue.receive()
        [failed] = queue.receive()
        if ending == "nack":
            queue.nack(failed, delay=3600)
        else:
            queue.dead_letter(failed, "declined")
        assert "Cancelled 2 calls." in visit(form, "POST").text


def test_a_button_says_to_try_again_while_the_database_is_locked(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.sqlite", connect_args={"timeout": 0.05})
    incident = Incident(engine, "default")
    with browsing(engine) as visit:
        [form] = visit(incident.confirmation("ref", "cancel")).forms
        with write_session(engine):
            page = visit(form, "POST", 503)
        assert "Nothing was changed. Go back, and try again." in page.text
        assert "refresh.js" not in page.source
        assert "Cancelled 1 call." in visit(form, "POST").text
    engine.dispose()


def test_the_most_calls_that_a_page_counts_fit_into_its_form():
    selection = Selection(counted_at=1.5)
    for number in range(MOST_COUNTED):
        id = number * 1000 + number**2 % 997
        selection.messages["default"][id] = Seen(is_running=False, attempts=number % 20)
    encoded = encode(selection)
    assert len(encoded) < LARGEST_FORM / 2
    assert decode(encoded).messages == selection.messages
