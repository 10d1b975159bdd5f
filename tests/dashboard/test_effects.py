"""The confirmations say what an action sets in motion, and a page lists the calls that wait for a call."""

import time
from importlib import import_module

import pytest
from sqlalchemy import MetaData
from sqlalchemy.orm import Session, sessionmaker

import qstore
from qstore import steps
from tests.support.dashboard_calls import act, counted
from tests.support.dashboard_pages import browsing

pytestmark = [
    pytest.mark.exhaustive_if(empty_engine="postgresql"),
    pytest.mark.slow,
    pytest.mark.usefixtures("without_doctor"),
]

metadata = MetaData()
tasks = qstore.Tasks(metadata, queues=["default", "orders"])

CANCELLATIONS = [
    "cancel&queue=default&id=1",
    "cancel&task=pay",
    "cancel-dead&queue=default&id=1",
    "cancel-dead&queue=default&reason=declined",
]
DELETIONS = ["delete-dead&queue=default&id=1", "delete-dead&queue=default"]


@tasks.task(name="pay", max_attempts=1)
def pay() -> None:
    raise LookupError("declined")


@tasks.task(name="<x-ship>", queue="orders")
def ship(customer: str) -> None:
    pass


@tasks.task
def notify() -> None:
    pass


@tasks.task
def remind(session: Session) -> None:
    notify.send(session)
    session.commit()
    raise LookupError("no address")


@tasks.task(atomic=False, max_attempts=1)
def fulfil(session: Session) -> None:
    steps.run("confirm", lambda: notify.send(session))
    steps.run("announce", lambda: [notify.send(session), notify.send(session), pay.send(session)])
    try:
        steps.run("pack", fail)
    except OSError:
        steps.run("refund", lambda: None)
        raise


@pytest.fixture
def engine(empty_engine):
    metadata.create_all(empty_engine)
    return empty_engine


@pytest.fixture
def order(engine):
    """A dead payment, the shipment that waits for it, and the mail that waits for the shipment."""
    payment = pay.send(engine)
    shipment = ship.options(after=payment).send(engine, "ada")
    mail = notify.options(after=shipment).send(engine)
    work(engine)
    return payment, shipment, mail


def work(engine):
    tasks.worker(sessionmaker(engine)).drain()


def states(engine, calls):
    return [tasks.status(engine, call).state for call in calls]


def fail(*_, **__):
    raise OSError("<x-disk> is broken")


@pytest.mark.parametrize("query", CANCELLATIONS + DELETIONS)
def test_the_calls_that_the_confirmation_names_are_cancelled_too(engine, order, query):
    with browsing(engine) as visit:
        page = visit(f"confirm?action={query}")
        assert "2 waiting calls will be cancelled too: default:2, orders:1." in page.text
        assert 'orders:1 queued <x-ship> customer="ada"' in page.text
        assert page.link("orders:1") == "call?ref=orders%3A1"
        assert page.link("Back") is not None
        assert len(page.forms) == 1
        visit(page.forms[0], "POST")
    work(engine)
    assert states(engine, order) == ["cancelled"] * 3


def test_a_retry_asks_first_if_it_repeats_a_stored_commit(engine):
    call = remind.send(engine)
    work(engine)
    with browsing(engine) as visit:
        page = visit(visit(f"call?ref={call.ref}").forms[0], "POST")
        assert f"A retry repeats the stored commits of 1 call: {call.ref}." in page.text
        assert states(engine, [call]) == ["dead"]
        visit(page.forms[0], "POST")
    assert states(engine, [call]) == ["queued"]


@pytest.mark.parametrize("query", ["retry-steps&queue=default&id=1", "retry&state=dead"])
def test_a_retry_from_a_step_names_the_cleanup_and_counts_the_calls_of_the_repeated_steps(engine, query):
    fulfil.send(engine)
    work(engine)
    with browsing(engine) as visit:
        from_announce = visit(f"confirm?action={query}&from_step=announce").text
        from_pack = visit(f"confirm?action={query}&from_step=pack").text
    assert "have sent 3 calls: 1 dead, 2 succeeded." in from_announce
    assert "The retry does not reverse these cleanup steps: 'refund' of default:1." in from_pack
    assert "have sent" not in from_pack


def test_the_affected_calls_are_named_without_their_arguments_if_payloads_are_hidden(engine, order):
    with browsing(engine, show_payloads=False) as visit:
        page = visit("confirm?action=cancel&task=pay")
    assert "orders:1 queued <x-ship>" in page.text
    assert "customer" not in page.source


@pytest.mark.parametrize("query", CANCELLATIONS)
def test_a_cancellation_leaves_a_later_match(engine, order, query):
    with browsing(engine) as visit:
        page = visit(f"confirm?action={query}")
        later = pay.send(engine)
        work(engine)
        assert "Cancelled 1 call." in visit(page.forms[0], "POST").text
    work(engine)
    assert states(engine, [*order, later]) == ["cancelled", "cancelled", "cancelled", "dead"]


def test_cancel_of_a_call_without_waiting_calls_asks_with_one_button(engine):
    call = notify.send(engine)
    with browsing(engine) as visit:
        page = visit(visit(f"call?ref={call.ref}").link("Cancel"))
        assert f"Cancel 1 call? This gives it up. You cannot undo it. Call{call.ref} queued" in page.text
        assert "waiting" not in page.text
        assert len(page.forms) == 1
        assert f"Call {call.ref} queued" in visit(page.link("Back")).text


def test_an_outdated_cancellation_says_so(engine, order):
    payment, *waiting = order
    with browsing(engine) as visit:
        address = visit(f"call?ref={payment.ref}").link("Cancel")
        page = visit(address)
        tasks.cancel(engine, payment)
        assert "Skipped 1 call whose state had changed" in visit(page.forms[0], "POST").text
        assert "no longer has the call" in visit(address, status=404).text
    assert states(engine, waiting) == ["queued", "queued"]


@pytest.mark.parametrize("button", ["Cancel", "Cancel all"])
def test_dead_letters_of_tasks_offer_cancel_and_return_to_their_list(engine, order, button):
    with browsing(engine) as visit:
        page = visit(visit("dead-letters").link(button))
        assert page.link("Back").startswith("dead-letters?")
        done = visit(page.forms[0], "POST")
    assert "Cancelled 1 call." in done.text
    assert "There are no dead letters" in done.text


def test_dead_letters_of_a_plain_queue_cannot_be_cancelled(queue, tmp_path, create):
    queue.send("text")
    queue.dead_letter(queue.receive()[0], "no call")
    with browsing(tmp_path) as visit:
        assert "Cancel" not in visit("dead-letters").text
        assert "a queue of tasks" in visit("confirm?action=cancel&queue=localqueue&id=1", status=400).text
    assert act(create(), "cancel", "", calls=counted("localqueue", dead=[1])).status_code == 400


def test_retry_says_so_if_the_deadline_has_passed_since_the_page_was_loaded(engine):
    payment = pay.options(expires=3600).send(engine)
    ship.options(after=payment).send(engine, "ada")
    work(engine)
    with browsing(engine) as visit:
        [retry] = visit(f"call?ref={payment.ref}").forms
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("qstore.calls.stored.StoredCall.deadline", time.time() - 3600)
            page = visit(retry, "POST")
        assert f"{payment.ref}: the call is past its deadline" in page.text
        assert page.forms == []
        assert states(engine, [payment]) == ["dead"]


@pytest.mark.parametrize("query", [*CANCELLATIONS, *DELETIONS, "redrive&queue=default", "retry&task=pay"])
def test_the_ordinary_button_works_if_the_effects_are_unknown(engine, order, query, monkeypatch):
    monkeypatch.setattr("qstore.explore.actions.effects_of", fail)
    with browsing(engine) as visit:
        page = visit(f"confirm?action={query}")
        assert "<x-disk> is broken" in page.text
        assert "x-disk" not in page.names
        [form] = page.forms
        visit(form, "POST")
    assert states(engine, order[:1]) != ["dead"]


def test_a_reader_sees_the_waiting_calls_and_can_change_nothing(engine, order):
    payment, _, mail = order
    notify.options(after=payment, despite_cancelled=True).send(engine)
    with browsing(engine, "read") as visit:
        page = visit(visit(f"call?ref={payment.ref}").link("Calls that wait for this call"))
        assert "2 calls" in page.text
        assert "orders:1 queued <x-ship> Is cancelled too" in page.text
        assert "notify Stops waiting" in page.text
        assert "x-ship" not in page.names
        assert "refresh.js" not in page.source
        assert "No call waits" in visit(f"waiting?ref={mail.ref}").text
        assert "There is no call '<x-ref>'" in visit("waiting?ref=<x-ref>", status=404).text
        assert "Cancel" not in visit("dead-letters").text
        visit("confirm?action=cancel&queue=default&id=1", status=403)
        visit("act?action=cancel&queue=default&id=1", "POST", status=403)


def test_the_page_of_a_call_reads_no_waiting_calls(engine, order, monkeypatch):
    monkeypatch.setattr("qstore.explore.effects.Waiters.__init__", fail)
    with browsing(engine) as visit:
        address = visit("call?ref=default:1").link("Calls that wait for this call")
        assert "is broken" in visit(address, status=503).text


def test_pages_say_if_they_show_or_count_only_some_waiting_calls(engine, monkeypatch):
    payment = pay.send(engine)
    waiting = [notify.options(after=payment).send(engine) for _ in range(4)]
    work(engine)
    monkeypatch.setattr("qstore.dashboard.pages.waiters.MOST_WAITERS", 2)
    with browsing(engine) as visit:
        assert "4 calls. These are the first 2." in visit("waiting?ref=default:1").text
        monkeypatch.setattr("qstore.dashboard.pages.waiters.MOST_FOR_PAGE", 3)
        monkeypatch.setattr(import_module("qstore.dashboard.pages.confirm"), "MOST_FOR_PAGE", 3)
        monkeypatch.setattr("qstore.dashboard.actions.calls.MOST_FOR_PAGE", 3)
        listing = visit("waiting?ref=default:1")
        assert "At least 3 calls" in listing.text
        assert "This count is partial" in listing.text
        page = visit("confirm?action=cancel&queue=default&id=1")
        assert "partial" in page.text
        visit(page.forms[0], "POST")
    work(engine)
    assert states(engine, waiting) == ["cancelled"] * 4


@pytest.mark.parametrize(("action", "ids"), [("cancel", [1]), ("retry", [1, 2])])
def test_a_bad_form_changes_nothing(engine, order, create, action, ids):
    assert act(create(engine), action, "", calls=counted("default", dead=ids), ask=1).status_code == 400
    assert states(engine, order) == ["dead", "queued", "queued"]
