"""A queue of tasks speaks of calls, on each page and in the findings of `doctor`. Other queues speak of messages."""

import json
import re
from html import unescape

import pytest
from sqlalchemy import MetaData
from sqlalchemy.orm import sessionmaker

import qstore
from qstore import Limit, steps
from qstore.dashboard.call_arguments import preview
from qstore.explore.doctor import examine
from tests.explore.concerns import found
from tests.support.dashboard_pages import browsing, crawl

pytestmark = [
    pytest.mark.exhaustive_if(empty_engine="postgresql"),
    pytest.mark.slow,
    pytest.mark.usefixtures("without_doctor"),
]

WORDS_OF_MESSAGES = re.compile(r".{0,40}(?:message|parked|in flight|#\d).{0,40}", re.IGNORECASE)
DAY = 86_400

metadata = MetaData()
tasks = qstore.Tasks(metadata, queues=["default"], ordered_queues=["orders"])


def work(customer: str, outcome: str = "succeed") -> None:
    if outcome == "die":
        raise qstore.Reject("card declined")
    if outcome == "fail":
        raise qstore.Retry(DAY)
    if outcome == "wait":
        steps.wait("approval", "approved", timeout=DAY)


charge = tasks.task(name="charge", atomic=False)(work)
ship = tasks.task(name="ship", queue="orders", group="customer", atomic=False)(work)


@tasks.task(limit=Limit(rate=1, period=DAY))
def fetch() -> None: ...


@pytest.fixture
def engine(empty_engine):
    metadata.create_all(empty_engine)
    return empty_engine


@pytest.fixture
def states(engine):
    """Send calls that get into each state in both kinds of queue, and return the state of each ref."""
    states = {}
    for task in (charge, ship):
        dead = task.send(engine, "dead", "die")
        cancelled = task.send(engine, "cancelled")
        tasks.cancel(engine, cancelled.ref)
        states[dead.ref] = "dead"
        states[cancelled.ref] = "cancelled"
        states[task.send(engine, "done").ref] = "succeeded"
        states[task.options(expires=0.001).send(engine, "late").ref] = "expired"
        states[task.send(engine, "failing", "fail").ref] = "queued"
        states[task.send(engine, "waiting", "wait").ref] = "queued"
        states[charge.options(after=dead).send(engine, "held").ref] = "queued"
    states[charge.options(delay=DAY, expires=2 * DAY).send(engine, "later").ref] = "queued"
    states[fetch.send(engine).ref] = "succeeded"
    states[fetch.send(engine).ref] = "queued"
    tasks.worker(sessionmaker(engine), history=DAY).drain()
    for task in (charge, ship):
        states[task.send(engine, "running").ref] = "running"
    tasks.stores.localqueue(engine, name="default").receive(visibility_timeout=DAY)
    tasks.stores.transport(engine, name="orders").claim("a worker", visibility=DAY)
    stopping = ship.send(engine, "stopping")
    tasks.stores.transport(engine, name="orders").claim("a worker", visibility=DAY)
    tasks.cancel(engine, stopping.ref)
    states[stopping.ref] = "cancelled"
    for task in (charge, ship):
        states[task.send(engine, "ready").ref] = "queued"
    states[ship.send(engine, "running").ref] = "queued"
    states[ship.send(engine, "waiting").ref] = "queued"
    states[ship.send(engine, "stuck").ref] = "queued"
    [messages] = [table for name, table in metadata.tables.items() if "orders" in name and name.endswith("messages")]
    if engine.name == "sqlite":  # on a server, no call gets stuck
        with engine.begin() as connection:
            connection.execute(messages.update().where(messages.c.group_id == "stuck").values(locked_by="other"))
    return states


def readable(page):
    """Return the text of a page, with its tooltips and labels."""
    labels = re.findall(r'(?:title|aria-label|data-label|placeholder)="([^"]*)"', page.source)
    return " ".join([page.text, *map(unescape, labels)])


def test_each_page_speaks_of_calls_and_shows_the_same_state(engine, states):
    pages = crawl(engine, every_link=False)
    with browsing(engine) as visit:
        pages["call?ref=default%3A999"] = visit("call?ref=default:999")
        pages["released"] = visit("call?ref=default:1&done=release&count=1")
        pages["deleted"] = visit("queue?name=orders&done=delete&count=1")
    states["default:999"] = "gone"
    assert {f"call?ref={ref.replace(':', '%3A')}" for ref in states} <= set(pages)
    for address, page in pages.items():
        assert WORDS_OF_MESSAGES.findall(readable(page)) == [], address
        for ref, state in re.findall(
            r'(\w+:\d+)(?:</\w+>|<td class="beside">|\s)*<span class="badge (\w+)', page.source
        ):
            is_outcome_of_attempt = address.startswith(("failures", "task?"))
            assert is_outcome_of_attempt or state == states[ref], (address, ref)


@pytest.mark.parametrize("queue", ["default", "orders"])
def test_the_page_of_a_queue_shows_its_calls_as_the_search_does(engine, states, queue):
    with browsing(engine) as visit:
        delayed = visit(f"queue?name={queue}&state=delayed")
        running = visit(f"queue?name={queue}&state=in+flight")
    assert 'customer="waiting" outcome="wait" Waits for the signal' in delayed.text
    assert re.search(rf'{queue}:\d+ queued [^:]* in 2\d h customer="failing"', delayed.text)
    assert re.search(rf"{queue}:\d+ running", running.text)
    assert 'customer="failing"' not in running.text


def test_the_findings_speak_of_calls(engine, states):
    tasks.stores.transport(engine, name="orders").pause()
    problems = examine(engine)
    assert {"dead letters", "held back", "blocked", "paused"} <= set(found(engine))
    assert [words for problem in problems for words in WORDS_OF_MESSAGES.findall(problem.sentence)] == []


def test_the_findings_of_one_queue_speak_of_calls(engine):
    tasks.stores.localqueue(engine, name="default").pause()
    [paused] = [finding for finding in qstore.doctor(engine, queue="default") if finding.kind == "paused"]
    assert "workers take no calls" in paused.sentence


def test_a_message_without_a_task_is_no_call(engine):
    tasks.stores.localqueue(engine, name="default").send({"to": "ada"})
    with browsing(engine) as visit:
        assert "Message 1 has been ready" in visit("call?ref=default:1").text


def test_a_queue_without_tasks_speaks_of_messages(queue, tmp_path):
    queue.send({"kind": "welcome", "data": {"to": "ada"}}, delay=DAY)
    with browsing(tmp_path) as visit:
        page = visit("queue?name=localqueue")
        assert "#1 delayed" in page.text
        assert "Message 1 is delayed until" in visit(page.link("#1")).text


@pytest.mark.parametrize(
    ("end", "shown"),
    [
        ("}}", 'id=17 to="Zoë" items=[1, 2]'),
        ("[1,", 'id=17 to="Zoë" items=[1,…'),
        ('"ite', 'id=17 to="Zoë" …'),
        ('"Z', 'id=17 to="Z…'),
    ],
)
def test_the_arguments_in_a_truncated_payload_are_pairs(end, shown):
    payload = json.dumps({"kind": "mail", "data": {"id": 17, "to": "Zoë", "items": [1, 2]}})
    assert preview(payload[: payload.index(end) + len(end)], is_call=True) == shown
