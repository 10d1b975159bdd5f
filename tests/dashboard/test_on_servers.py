"""The counts on each page, and each action, on PostgreSQL and MySQL. The dashboard is mounted with `authorize`.

`test_once.py` has the retries and cancellations, and "Run now".
"""

import re
from contextlib import closing
from html import unescape

import pytest
from sqlalchemy import column, func, select, table
from werkzeug.exceptions import NotFound
from werkzeug.middleware.dispatcher import DispatcherMiddleware
from werkzeug.test import Client

from qstore import dashboard, transfer
from qstore.dashboard.pages import PAGES
from tests.support.dashboard_pages import Html
from tests.support.databases import empty_database
from tests.support.filled_stores import shown
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.mysql_calls import drain, fill_file, greet, tasks

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

Call = tasks.Call
KvEntry = tasks.stores.KvEntry
attempts = table("qstore_activity_attempts", column("queue"), column("kind"), column("outcome"))
workers = table("qstore_activity_workers")
pauses = table("qstore_activity_pauses")
HAS_SUCCEEDED = attempts.c.outcome == "succeeded"
HAS_FAILED = attempts.c.outcome.in_(["failed", "dead-lettered"])
DEAD = "default:1"
WAITS_FOR_SIGNAL = "default:2"
WAITS_FOR_CALL = "default:3"


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    return fill_file(tmp_path_factory.mktemp("servers") / "shop.sqlite")


@pytest.fixture(params=[POSTGRESQL, MYSQL])
def engine(request, source, tmp_path):
    """A database with calls in every state."""
    with empty_database(request.param, tmp_path) as engine:
        transfer.copy(source, shown(engine.url))
        yield engine


class Operator:
    """Opens pages and sends their forms."""

    def __init__(self, client):
        self._client = client
        self.opened = set()

    def _request(self, address, access, **options):
        headers = {"X-Access": access, "Origin": "http://localhost"}
        return self._client.open(f"/admin/{address}", headers=headers, **options)

    def open(self, address):
        response = self._request(address, "write")
        assert response.status_code == 200, response.text
        self.opened.add(address.partition("?")[0])
        return Html(response.text)

    def press(self, address, action, **fields):
        """Send the first form of a page for an action: in vain as a reader, and then as a writer."""
        form = next(form for form in self.open(address).forms if re.search(f"[?&]action={action}(&|$)", form))
        assert self._request(form, "read", method="POST", data=fields).status_code == 403
        response = self._request(form, "write", method="POST", data=fields)
        assert response.status_code == 303, response.text


@pytest.fixture
def operator(engine):
    def authorize(request):
        return request.headers["X-Access"]

    with closing(dashboard.wsgi(engine, authorize=authorize)) as mounted:
        yield Operator(Client(DispatcherMiddleware(NotFound(), {"/admin": mounted})))


def texts_in(tags, source):
    contents = re.findall(rf"(?s)<(?:{tags})\b[^>]*>(.*?)</(?:{tags})>", source)
    return [" ".join(unescape(re.sub("<[^>]*>", " ", content)).split()) for content in contents]


def rows_of(page, position=0):
    """Return the rows of one of a page's tables, each with its cells by heading."""
    source = re.findall(r"(?s)<table.*?</table>", page.source)[position]
    headings, *rows = (texts_in("th|td", row) for row in re.findall(r"(?s)<tr\b.*?</tr>", source))
    return [dict(zip(headings, row, strict=False)) for row in rows]


def facts_of(page):
    return dict(zip(texts_in("dt", page.source), texts_in("dd", page.source), strict=True))


def number(cell):
    return int(cell.split()[0])


def count(engine, rows, *conditions):
    with engine.connect() as connection:
        return connection.scalar(select(func.count()).select_from(rows).where(*conditions))


def assert_counts_of_queue(engine, name, cells):
    def calls(state):
        return count(engine, Call, Call.queue == name, Call.state == state)

    assert number(cells["Backlog"]) + number(cells["Delayed"]) == calls("queued")
    assert number(cells["Running"]) == calls("running")
    assert number(cells["Dead"]) == calls("dead")


def assert_counts_of_attempts(engine, condition, cells):
    assert number(cells["Succeeded"]) == count(engine, attempts, condition, HAS_SUCCEEDED)
    assert number(cells["Failed"]) == count(engine, attempts, condition, HAS_FAILED)


def test_the_counts_on_each_page_are_those_of_the_database(engine, operator):
    drain(shown(engine.url))  # a copy has no workers
    greet.options(queue="orders", group="new").send(engine, "ready")
    greet.send(engine, "running")
    [running] = tasks.repository(engine, "default").receive(visibility_timeout=3600)

    for name, row in zip(["default", "orders"], rows_of(operator.open("")), strict=True):
        assert_counts_of_queue(engine, name, row)
        assert_counts_of_attempts(engine, attempts.c.queue == name, row)
        assert_counts_of_queue(engine, name, facts_of(operator.open(f"queue?name={name}")))
        dead = count(engine, Call, Call.queue == name, Call.state == "dead")
        assert f"{name} {dead} dead letter" in operator.open("dead-letters").text
        assert f"Cancel {dead} " in operator.open(f"confirm?action=cancel-dead&queue={name}").text

    for name, row in zip(["greet", "order", "remind"], rows_of(operator.open("tasks?sort=name")), strict=True):
        assert_counts_of_attempts(engine, attempts.c.kind == name, row)
        assert_counts_of_attempts(engine, attempts.c.kind == name, facts_of(operator.open(f"task?name={name}")))

    for state in ("queued", "running", "succeeded", "dead", "cancelled"):
        assert len(rows_of(operator.open(f"calls?state={state}"))) == count(engine, Call, Call.state == state)

    failures = operator.open("failures")
    assert sum(number(row["Failures"]) for row in rows_of(failures)) == count(engine, attempts, HAS_FAILED)
    assert len(rows_of(failures, 1)) == count(engine, attempts, HAS_FAILED)

    [limit] = rows_of(operator.open("limits"))
    assert number(limit["Waiting"]) == count(engine, Call, Call.task == "remind", Call.state == "queued")
    assert len(rows_of(operator.open("workers"))) == count(engine, workers)
    assert sum(number(row["Keys"]) for row in rows_of(operator.open("keys"))) == count(engine, KvEntry)
    assert len(rows_of(operator.open("schedules"))) == count(engine, tasks.Schedule)

    assert [row["Call"] for row in rows_of(operator.open("signals"))] == [WAITS_FOR_SIGNAL]
    assert [row["Call"] for row in rows_of(operator.open(f"waiting?ref={WAITS_FOR_SIGNAL}"))] == [WAITS_FOR_CALL]
    assert number(facts_of(operator.open(f"call?ref={DEAD}"))["Attempts"]) == tasks.status(engine, DEAD).attempts
    assert number(facts_of(operator.open(f"message?queue=default&id={running.id}"))["Attempts"]) == 1
    assert operator.opened == set(PAGES)


@pytest.mark.exhaustive_if(engine="mysql")
def test_the_actions_of_a_writer_change_the_database(engine, operator):
    operator.press("queue?name=default", "pause")
    assert count(engine, pauses) == 1
    operator.press("queue?name=default", "resume")
    assert count(engine, pauses) == 0

    operator.press("task?name=greet", "pause-task")
    assert count(engine, pauses) == 1
    operator.press("task?name=greet", "resume-task")
    assert count(engine, pauses) == 0

    operator.press("schedules", "pause-schedule")
    assert count(engine, tasks.Schedule, tasks.Schedule.is_paused) == 1
    operator.press("schedules", "resume-schedule")
    assert count(engine, tasks.Schedule, tasks.Schedule.is_paused) == 0
    operator.press(operator.open("schedules").link("Remove"), "remove-schedule")
    assert count(engine, tasks.Schedule) == 0

    sent = greet.send(engine, "running")
    queue = tasks.repository(engine, "default")
    queue.receive(visibility_timeout=3600)
    operator.press(operator.open(f"call?ref={sent.ref}").link("Release"), "release")
    assert tasks.status(engine, sent).state == "queued"
    operator.press(operator.open(f"call?ref={sent.ref}").link("Delete"), "delete")
    assert not queue.receive()

    operator.press("confirm?action=delete-dead&queue=orders", "delete-dead")
    assert count(engine, Call, Call.queue == "orders", Call.state == "dead") == 0

    operator.press(f"call?ref={WAITS_FOR_SIGNAL}", "signal", value="true")
    [woken] = queue.receive()
    assert f"default:{woken.id}" == WAITS_FOR_SIGNAL
