"""Parked calls and steps in the dashboard, in `explain` and in `doctor`."""

import re
from importlib import import_module

import pytest
from sqlalchemy import MetaData
from sqlalchemy.orm import sessionmaker

import qstore
from qstore import steps
from qstore.explore import doctor
from tests.dashboard.reading import browsing

pytestmark = pytest.mark.usefixtures("without_doctor")

metadata = MetaData()
tasks = qstore.Tasks(metadata, queues=["default"], ordered_queues=["orders"])


def pay() -> str:
    return "receipt-17"


@tasks.task(queue="orders", group="customer", atomic=False)
def fulfil(customer: str) -> None:
    steps.run("pay", pay)
    steps.wait("approval", "approved:17", timeout=86400)


@tasks.task(max_attempts=1, atomic=False)
def fail() -> None:
    steps.run("pay", pay)
    raise LookupError


@pytest.fixture
def engine(empty_engine):
    metadata.create_all(empty_engine)
    return empty_engine


def test_a_parked_call_says_what_it_waits_for_and_is_no_fault(engine):
    call = fulfil.send(engine, "ada")
    fulfil.send(engine, "ada")
    tasks.worker(sessionmaker(engine)).drain()
    reason = "for the signal 'approved:17'"

    with qstore.open_view(engine) as view:
        assert reason in view.explain(seq=call.id, queue="orders").sentence
        assert "is blocked" not in str(doctor(engine))
    with browsing(engine) as get:
        assert reason in get("calls").text
        page = get(f"call?ref={call.ref}")
        assert reason in page.text
        assert not any("action=release" in form for form in page.forms)


def test_a_dead_letter_shows_its_steps_and_the_call_that_it_holds_back(engine):
    dead = fail.send(engine)
    waiting = fail.options(after=[dead]).send(engine)
    tasks.worker(sessionmaker(engine)).drain()

    with qstore.open_view(engine) as view:
        assert f"{dead.ref} holds back the call {waiting.ref}" in str(doctor(engine))
        assert f"waits for the call {dead.ref}" in view.explain(id=waiting.id, queue="default").sentence
    for is_shown in (True, False):
        with browsing(engine, show_payloads=is_shown) as get:
            text = get(f"call?ref={dead.ref}").text
            assert ("Steps" in text, "receipt-17" in text) == (True, is_shown)


def test_a_parked_group_does_not_hide_a_blocked_one(engine):
    fulfil.send_many(engine, [{"customer": "ada"}] * 2)
    tasks.worker(sessionmaker(engine)).drain()
    fulfil.send_many(engine, [{"customer": "bob"}] * 2)
    assert tasks.repository(engine, "orders").claim("hung", 86400).group_id == "bob"

    assert "group 'bob' is blocked" in str(doctor(engine))
    assert [call.waits_for is not None for call in tasks.find(engine, group="ada")] == [False, True]


def test_the_page_of_a_queue_says_that_a_call_is_parked_in_place_of_its_due_time(engine):
    delayed = fail.options(delay=3600).send(engine)
    fail.options(after=delayed).send(engine)
    fulfil.send(engine, "ada")
    tasks.worker(sessionmaker(engine)).drain()

    with browsing(engine) as get:
        unordered, ordered = get("queue?name=default").text, get("queue?name=orders").text

    assert (unordered.count("parked"), ordered.count("parked")) == (1, 1)
    assert f"Waits for the call {delayed.ref}" in unordered
    assert "Waits for the signal 'approved:17'" in ordered
    assert [len(re.findall(r"\bin \d", text)) for text in (unordered, ordered)] == [1, 0]


def test_deleting_a_call_in_flight_warns_of_its_task_and_its_group(engine):
    queued, running, grouped = (
        fail.options(delay=60).send(engine),
        fail.send(engine),
        fulfil.send(engine, "ada"),
    )
    tasks.repository(engine, "default").receive()
    tasks.repository(engine, "orders").claim("worker")

    with browsing(engine) as get:
        texts = [get(f"confirm?action=delete&queue={it.queue}&id={it.id}").text for it in (queued, running, grouped)]

    assert ["does not stop" in text for text in texts] == [False, True, True]
    assert ["use Cancel on its page" in text for text in texts] == [False, True, True]
    assert ["can then run beside it" in text for text in texts] == [False, False, True]


def test_releasing_a_running_call_asks_first(engine):
    call = fail.send(engine)
    tasks.repository(engine, "default").receive()

    with browsing(engine) as get:
        page = get(f"call?ref={call.ref}")
        assert not any("action=release" in form for form in page.forms)
        question = get(page.link("Release"))
        assert ("the task starts again" in question.text, tasks.status(engine, call).state) == (True, "running")
        with browsing(engine, "read") as read:
            assert read(f"call?ref={call.ref}").link("Release") is None
            read(page.link("Release"), status=403)
        [form] = question.forms
        assert f"Call {call.ref} queued" in get(form, "POST").text
        assert "not running any more" in get(page.link("Release"), status=404).text


def test_the_page_of_signals_says_whether_a_signal_has_come(engine, monkeypatch):
    call = fulfil.send(engine, "ada")
    tasks.worker(sessionmaker(engine)).drain()
    tasks.signal(engine, "<b>paid:4", "<i>card", keep=60)

    def sections(get, query=""):
        return get(f"signals{query}").text.partition("Waited for")[2].split("Sent and kept")

    with browsing(engine) as get:
        awaited, kept = sections(get)
        assert f"approved:17 waiting {call.ref} fulfil in 23 h" in awaited
        assert ('<b>paid:4 sent "<i>card"' in kept, "approved" in kept) == (True, False)
        assert get("signals").names.isdisjoint("bi")
        assert ["No " in text for text in sections(get, "?search=d:17")] == [False, True]
        assert ["No " in text for text in sections(get, "?search=%25")] == [True, True]

        tasks.signal(engine, "approved:17", {"by": "grace"})
        monkeypatch.setattr(import_module("qstore.dashboard.pages.signals"), "MOST_SIGNALS", 1)
        awaited, kept = sections(get)
        assert "No call waits" in awaited
        assert ('approved:17 sent {"by":"grace"}' in kept, "paid" in kept, "the first 1" in kept) == (True, False, True)
    with browsing(engine, show_payloads=False) as get:
        assert "approved:17 sent hidden" in get("signals").text
