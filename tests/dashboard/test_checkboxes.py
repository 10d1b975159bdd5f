"""An operator ticks calls in a list, and retries or cancels them."""

import re

import pytest
from sqlalchemy import MetaData
from sqlalchemy.orm import sessionmaker

import qstore
from qstore.dashboard.selections import MOST_TICKED
from tests.support.dashboard_pages import browsing

pytestmark = [
    pytest.mark.exhaustive_if(empty_engine="postgresql"),
    pytest.mark.slow,
    pytest.mark.usefixtures("without_doctor"),
]

metadata = MetaData()
tasks = qstore.Tasks(metadata, queues=["default"], ordered_queues=["orders"])


@tasks.task(max_attempts=1)
def pay(card: str = "") -> None:
    raise LookupError("declined")


@tasks.task(name="<x-ship>", queue="orders", group="customer")
def ship(customer: str) -> None:
    pass


@tasks.task
def notify() -> None:
    pass


@pytest.fixture
def engine(empty_engine):
    metadata.create_all(empty_engine)
    return empty_engine


def work(engine):
    tasks.worker(sessionmaker(engine)).drain()


def dead_calls(engine, count):
    calls = [pay.send(engine, "4242-secret") for _ in range(count)]
    work(engine)
    return calls


def states(engine, *calls):
    return [tasks.status(engine, call).state for call in calls]


def boxes(page):
    return set(re.findall(r'name="ticked" value="(.*?)"', page.source))


def confirmation(action, *calls):
    return f"confirm?action={action}-ticked" + "".join(f"&ticked={call.ref}" for call in calls)


def test_only_a_writer_gets_boxes_and_only_for_calls_that_an_action_can_change(engine):
    ship.send(engine, "succeeds")
    [dead] = dead_calls(engine, 1)
    queued = ship.send(engine, "ada")
    with browsing(engine) as visit:
        assert boxes(visit("calls")) == {dead.ref, queued.ref}
        assert boxes(visit("dead-letters?queue=default")) == {dead.ref}
        assert "Retry ticked" not in visit("calls?state=succeeded").text
    with browsing(engine, "read") as visit:
        assert "tick" not in visit("calls").source
        assert "tick" not in visit("dead-letters?queue=default").source
        visit(confirmation("retry", dead), status=403)


def test_a_queue_without_tasks_has_no_boxes(queue, tmp_path):
    queue.send({"kind": "mail"})
    queue.dead_letter(queue.receive()[0], "refused")
    with browsing(tmp_path) as visit:
        page = visit("dead-letters?queue=localqueue")
        assert page.ids == [1]
        assert "tick" not in page.source
        assert "localqueue:1 is not known" in visit("confirm?action=cancel-ticked&ticked=localqueue:1").text


def test_a_retry_changes_the_dead_and_the_delayed_calls_and_names_the_others(engine):
    dead, unticked = dead_calls(engine, 2)
    waiting = notify.options(after=unticked).send(engine)
    work(engine)
    delayed = notify.options(delay=3600).send(engine)
    due = ship.send(engine, "linus")
    with browsing(engine) as visit:
        page = visit(confirmation("retry", dead, dead, delayed, due, waiting) + "&ticked=default:999")
        changed, _, unchanged = page.text.partition("3 ticked calls stay as they are")
        assert re.findall(r"\w+:\d+", changed) == [dead.ref, delayed.ref]
        assert due.ref in unchanged
        assert waiting.ref in unchanged
        assert "default:999 is not known" in unchanged
        assert "x-ship" not in page.names
        assert "Retried 2 calls." in visit(page.forms[0], "POST").text
    assert states(engine, dead, unticked) == ["queued", "dead"]
    work(engine)
    assert states(engine, delayed, waiting) == ["succeeded", "queued"]


def test_a_cancellation_shows_its_effects(engine):
    dead, unticked = dead_calls(engine, 2)
    waiting = notify.options(after=dead).send(engine)
    work(engine)
    with browsing(engine) as visit:
        page = visit(confirmation("cancel", dead) + "&list=dead-letters?queue=default")
        assert f"will be cancelled too: {waiting.ref}." in page.text
        assert re.findall(r'value="([^"]*)"[^>]* checked', visit(page.link("Back")).source) == [dead.ref]
        listing = visit(page.forms[0], "POST")
        assert "Cancelled 1 call." in listing.text
        assert boxes(listing) == {unticked.ref}
    work(engine)
    assert states(engine, dead, unticked, waiting) == ["cancelled", "dead", "cancelled"]


@pytest.mark.parametrize(("action", "result"), [("retry", "Retried 1 call."), ("cancel", "Cancelled 1 call.")])
def test_calls_whose_state_has_changed_meanwhile_are_reported(engine, action, result):
    first, second = dead_calls(engine, 2)
    with browsing(engine) as visit:
        [form] = visit(confirmation(action, first, second)).forms
        tasks.cancel(engine, first)
        assert f"{result} Skipped 1 call whose state had changed meanwhile." in visit(form, "POST").text
        page = visit(confirmation(action, first))
        assert f"There is nothing to {action}" in page.text
        assert f"{first.ref} cancelled" in page.text
        assert page.forms == []


def test_no_tick_and_a_bad_form_get_an_answer_and_change_nothing(engine):
    [dead] = dead_calls(engine, 1)
    too_many = ",".join(f"default:{id}" for id in range(MOST_TICKED + 1))
    with browsing(engine) as visit:
        page = visit(confirmation("retry"))
        assert "No call is ticked" in page.text
        assert page.forms == []
        for ticked, problem in ((f"{dead.ref}&ticked=17", "such as default:41, found '17'"), (too_many, "found 101")):
            query = f"action=cancel-ticked&ticked={ticked}"
            assert problem in visit(f"confirm?{query}", status=400).text
        visit(confirmation("cancel", dead) + "&list=//example.org", status=400)
    assert states(engine, dead) == ["dead"]


def test_the_confirmation_hides_arguments_with_the_payloads(engine):
    address = confirmation("retry", *dead_calls(engine, 1))
    with browsing(engine) as visit:
        assert "4242-secret" in visit(address).text
    with browsing(engine, show_payloads=False) as visit:
        assert "4242-secret" not in visit(address).source
