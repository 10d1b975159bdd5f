"""Parked calls and steps in the dashboard, in `explain` and in `doctor`."""

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from importlib import import_module

import pytest
from sqlalchemy import MetaData
from sqlalchemy.orm import sessionmaker

import qstore
from qstore import steps
from qstore.calls.steps.recovery import Recovery
from qstore.dashboard.pages.timeline import timeline
from qstore.explore import doctor
from tests.support.dashboard_pages import browsing

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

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


def refuse() -> None:
    raise ValueError("<b>declined input_value=4111")


@tasks.task(atomic=False)
def refund(rounds: int = 1) -> None:
    for number in range(rounds):
        steps.run(f"<i>ticket {number}", lambda: "<b>T-17")
    with suppress(ValueError):
        steps.run("card", refuse)
    steps.wait("approval", "approved", timeout=86400)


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
        assert "Attemptsnone since its last step" in page.text
        assert not any("action=re" in form for form in page.forms)


def test_a_dead_letter_shows_its_steps_and_the_call_that_it_holds_back(engine):
    dead = fail.send(engine)
    waiting = fail.options(after=[dead]).send(engine)
    tasks.worker(sessionmaker(engine)).drain()

    with qstore.open_view(engine) as view:
        assert f"{dead.ref} holds back the call {waiting.ref}" in str(doctor(engine))
        assert "retry or cancel the dead call" in str(doctor(engine))
        assert f"waits for the call {dead.ref}" in view.explain(id=waiting.id, queue="default").sentence
    with browsing(engine) as get:
        page = get(f"confirm?action=delete-dead&queue=default&id={dead.id}")
        assert f"will be cancelled too: {waiting.ref}" in page.text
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


@tasks.task(queue="orders", group="customer", limit=qstore.Limit(rate=1, period=600))
def remind(customer: str) -> None: ...


def test_a_group_that_has_begun_to_wait_for_a_limit_is_no_finding(engine):
    remind.send_many(engine, [{"customer": "ada"}] * 3)
    tasks.worker(sessionmaker(engine)).drain()

    assert "group 'ada'" not in str(doctor(engine))


def test_the_page_of_a_queue_says_what_a_call_waits_for_in_place_of_its_due_time(engine):
    delayed = fail.options(delay=3600).send(engine)
    fail.options(after=delayed).send(engine)
    fulfil.send(engine, "ada")
    tasks.worker(sessionmaker(engine)).drain()

    with browsing(engine) as get:
        unordered, ordered = get("queue?name=default").text, get("queue?name=orders").text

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
        assert not any("action=re" in form for form in page.forms)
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
        assert ('<b>paid:4 lasting "<i>card"' in kept, "approved" in kept) == (True, False)
        assert get("signals").names.isdisjoint("bi")
        assert ["No " in text for text in sections(get, "?search=d:17")] == [False, True]
        assert ["No " in text for text in sections(get, "?search=%25")] == [True, True]

        tasks.signal(engine, "approved:17", {"by": "grace"})
        monkeypatch.setattr(import_module("qstore.dashboard.pages.signals"), "MOST_SIGNALS", 1)
        awaited, kept = sections(get)
        assert "No call waits" in awaited
        assert 'approved:17 received {"by":"grace"}' in kept
        assert "paid" not in kept
        assert "the first 1" in kept
    with browsing(engine, show_payloads=False) as get:
        assert "approved:(hidden) received hidden" in get("signals").text
        get("signals?search=17", status=403)


def steps_on(page):
    """Return the text of the timeline, without its times."""
    text = page.text.partition("Steps")[2].partition("Arguments")[0]
    return re.sub(r"(just now|\d+ s ago) [\d.]+ m?s", "…", text)


def test_the_page_of_a_call_shows_its_steps_while_it_waits_and_after_its_end(engine):
    cancelled, succeeded = refund.send_many(engine, [{}, {}])
    worker, address = tasks.worker(sessionmaker(engine)), f"call?ref={cancelled.ref}"
    worker.drain()

    with browsing(engine, show_payloads=False) as get:
        assert "<i>ticket 0 done … hidden" in (text := steps_on(get(address)))
        assert ("declined" in text, "4111" in text, "T-17" in text) == (True, False, False)
    with browsing(engine) as get:
        assert steps_on(get(address)).endswith(
            '<i>ticket 0 done … "<b>T-17" card failed … ValueError: <b>declined input_value=4111'
            " approval wait waiting … so far "
        )
        assert get(address).names.isdisjoint("bi")
        tasks.cancel(engine, cancelled)
        tasks.signal(engine, "approved", "secret")
        worker.drain()
        assert "approval wait cancelled" in steps_on(get(address))
        assert "approval wait done … A finished call" in steps_on(get(f"call?ref={succeeded.ref}"))


def test_a_long_timeline_shows_its_end(engine, monkeypatch):
    monkeypatch.setattr(import_module("qstore.dashboard.pages.calls"), "MOST_STORED", 3)
    call = refund.send(engine, 3)
    tasks.worker(sessionmaker(engine)).drain()

    with browsing(engine) as get:
        text = steps_on(get(f"call?ref={call.ref}"))
    assert ("the last 3 of 5 steps" in text, "ticket 1" in text, "ticket 2" in text) == (True, False, True)


def test_the_bars_of_a_timeline_have_the_proportions_of_the_times(engine):
    start, second = datetime(2030, 1, 1, tzinfo=UTC), timedelta(seconds=1)
    taken = [
        qstore.StepStatus("quick", "step", start, start),
        qstore.StepStatus("slow", "step", start, start + 33 * second),
        qstore.StepStatus("open", "sleep", start + 33 * second, None),
    ]
    bars = timeline(tasks.status(engine, refund.send(engine)), taken, Recovery([], is_dead=False), start + 99 * second)
    found = [(bar.state, bar.seconds, bar.x, bar.width) for bar in bars]
    assert found == [("done", 0, 0, 1), ("done", 33, 0, 34), ("sleeping", 66, 33, 67)]
