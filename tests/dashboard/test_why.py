"""What the page of a call, `qstore calls REF`, `explain` and `doctor` say about a call that does not move."""

import json
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from threading import Event

import pytest
from sqlalchemy import MetaData
from sqlalchemy.orm import Session, sessionmaker
from typer.testing import CliRunner

import qstore
from qstore import Limit, steps
from qstore.cli import app
from qstore.explore import doctor
from tests.support.conditions import wait_until
from tests.support.dashboard_pages import browsing

pytestmark = [
    pytest.mark.exhaustive_if(empty_engine="postgresql"),
    pytest.mark.slow,
    pytest.mark.usefixtures("without_doctor"),
]

metadata = MetaData()
tasks = qstore.Tasks(metadata, queues=["default"], ordered_queues=["orders"])


@tasks.task
def charge() -> None:
    raise qstore.Reject("<b>card declined")


@tasks.task
def mail() -> None: ...


@tasks.task(queue="orders", group="customer", atomic=False)
def fulfil(session: Session, customer: str) -> None:
    steps.wait_for("charged", steps.run("charge", charge.send, session))


@tasks.task(queue="orders", group="customer", atomic=False)
def follow(customer: str, ref: str) -> None:
    steps.wait_for("other", ref)


@tasks.task(atomic=False)
def approve() -> None:
    steps.wait("first", "<b>first", timeout=86400)
    steps.wait("second", "second", timeout=86400)


@tasks.task(limit=Limit(at_once=3, rate=1, period=3600, by="address"))
def fetch(address: str) -> None: ...


uploaded = Event()


@tasks.task(atomic=False, limit=Limit(at_once=1))
def export() -> None:
    steps.run("<b>upload", lambda: uploaded.wait(120))


@pytest.fixture
def engine(empty_engine):
    metadata.create_all(empty_engine)
    return empty_engine


def drain(engine):
    tasks.worker(sessionmaker(engine)).drain()


def explain(engine, call):
    with qstore.open_view(engine) as view:
        return view.explain(ref=call.ref)


def run(engine, command, *arguments):
    result = CliRunner().invoke(app, [command, engine.url.render_as_string(hide_password=False), *arguments])
    assert result.exit_code == 0, result.output
    return result.output


def test_a_chain_through_a_group_and_a_workflow_leads_to_the_dead_call(engine):
    fulfil.send(engine, "ada")
    last = mail.options(after=fulfil.send(engine, "ada")).send(engine)
    drain(engine)

    record = json.loads(run(engine, "calls", last.ref, "--json"))
    assert [each["ref"] for each in record["dead_chain"]] == ["orders:2", "orders:1", "default:2"]
    assert "card declined" in run(engine, "calls", last.ref)
    assert "default:2 is dead" in run(engine, "explain", "--ref", last.ref)
    with browsing(engine) as get:
        for ref in (last.ref, "orders:1", "orders:2"):
            page = get(f"call?ref={ref}")
            assert "<b>card declined" in page.text
            assert "Call default:2 dead" in get(page.link("default:2")).text


def test_a_long_list_of_dependencies_says_how_many_it_shows(engine):
    waiting = mail.options(after=mail.send_many(engine, [{}] * 21)).send(engine)
    with browsing(engine) as visit:
        assert "Waits for (20 of 21 shown)" in visit(f"call?ref={waiting.ref}").text


def test_only_unfinished_dependencies_hold_a_call_back(engine):
    done, dead, late = mail.send(engine), charge.send(engine), mail.options(delay=3600).send(engine)
    strict = mail.options(after=[done, dead, late]).send(engine)
    lenient = mail.options(after=[done, dead, late], despite_dead=True).send(engine)
    drain(engine)

    assert explain(engine, strict).data["blocked_by"] == [dead.ref, late.ref]
    assert explain(engine, lenient).data["blocked_by"] == [late.ref]
    assert "dead" not in explain(engine, lenient).sentence
    assert "cycle" not in [each.kind for each in doctor(engine)]
    tasks.cancel(engine, late)
    assert "All its dependencies have ended" in explain(engine, lenient).sentence


def test_a_long_chain_says_where_it_goes_on(engine, monkeypatch):
    monkeypatch.setattr("qstore.explore.activity.wait_graph.LONGEST_CHAIN", 2)
    call = mail.send(engine)
    for _ in range(3):
        call = mail.options(after=call).send(engine)

    assert explain(engine, call).command == "explain PLACE --ref default:2"


def test_doctor_reports_calls_that_wait_for_each_other_once(engine):
    first = follow.send(engine, "ada", "default:1")
    mail.options(after=fulfil.send(engine, "ada")).send(engine)
    drain(engine)

    [finding] = [each for each in doctor(engine) if each.kind == "cycle"]
    assert "default:1, orders:2 and orders:1 wait for each other" in finding.sentence
    assert explain(engine, first).data["cycle"] == ["default:1", "orders:2", "orders:1"]


def test_explain_takes_a_ref_in_place_of_a_group_that_does_not_exist(engine):
    waiting = mail.options(after=charge.send(engine)).send(engine)
    ended = mail.send(engine)
    drain(engine)
    grouped = fulfil.send(engine, "default:1")

    with qstore.open_view(engine) as view:
        assert "default:1 is dead" in view.explain(waiting.ref, queue="default").sentence
        assert view.explain(ended.ref).data["call_state"] == "succeeded"
        assert view.explain(grouped.ref).data["seq"] == grouped.id
        assert view.explain("default:1").data["queue"] == "orders"
        assert "Group 'default:99' does not exist" in view.explain("default:99").sentence
    assert "default:1 is dead" in run(engine, "explain", waiting.ref)


def test_explain_refuses_an_invalid_ref(engine):
    with qstore.open_view(engine) as view:
        for ref, queue in [("17", None), ("default:1", "orders")]:
            with pytest.raises(qstore.InvalidInput, match="expected QUEUE:ID"):
                view.explain(ref=ref, queue=queue)


def test_the_form_sends_only_the_signal_that_its_page_showed(engine, caplog):
    caplog.set_level("INFO", "qstore.dashboard")
    call = approve.send(engine)
    drain(engine)

    with browsing(engine) as get, browsing(engine, "read") as read:
        [form] = [each for each in get(f"call?ref={call.ref}").forms if "action=signal" in each]
        assert "Send signal" not in read(f"call?ref={call.ref}").text
        read(form, "POST", 403)
        assert "found an empty field" in get(f"{form}&value=+", "POST", 400).text
        refused = get(f"{form}&value=yes", "POST", 400)
        assert "expected JSON" in refused.text
        assert 'name="value" required value="yes"' in refused.source
        assert "refresh.js" not in refused.source
        assert "It has woken 1 call." in get(f"{form}&value=%22secret%22", "POST").text
        drain(engine)
        assert "has ended" in get(f"{form}&value=null", "POST", 409).text
    assert [step.result for step in tasks.steps(engine, call)] == ["secret", None]
    assert "secret" not in caplog.text


def test_a_limit_shows_its_size_and_links_to_the_calls_of_a_long_key(engine):
    for letter in "aabb":
        fetch.send(engine, letter * 5000)
        drain(engine)

    with browsing(engine) as get:
        page = get("limits")
        assert "At most 3 at once and 1 start in 1 h for each address" in page.text
        found = get(page.link("fetch"))
        assert found.link("default:2")
        assert not found.link("default:4")


def test_a_sender_and_its_call_link_to_each_other(engine):
    sender = fulfil.send(engine, "ada")
    drain(engine)

    [sent] = json.loads(run(engine, "calls", sender.ref, "--json"))["sent_calls"]
    assert (sent["ref"], sent["state"], sent["step"]) == ("default:1", "dead", "charge")
    assert "in charge" in json.loads(run(engine, "calls", "default:1", "--json"))["traceback"]
    assert sender.ref in run(engine, "calls", "default:1").partition("Sent by:")[2]
    with browsing(engine) as get:
        assert "default:1 dead" in get(get("call?ref=default:1").link(sender.ref)).text.partition("Sent calls")[2]


def test_a_cancelled_call_says_why(engine):
    first = mail.send(engine)
    second = mail.options(after=first).send(engine)
    tasks.cancel(engine, first)
    drain(engine)

    record = json.loads(run(engine, "calls", second.ref, "--json"))
    assert (record["why_cancelled"], record["cancelled_by"][0]["ref"]) == ("dependency", first.ref)
    with browsing(engine) as get:
        assert "an operator has cancelled" in get(get(f"call?ref={second.ref}").link(first.ref)).text


def test_a_call_behind_a_limit_leads_to_the_step_that_hangs(engine):
    def wait_for(call, key):
        wait_until(lambda: json.loads(run(engine, "calls", call.ref, "--json"))[key])

    uploaded.clear()
    running = export.send(engine)
    with ThreadPoolExecutor() as pool, browsing(engine) as get:
        working = pool.submit(tasks.worker(sessionmaker(engine), concurrency=2, handle_signals=False).drain)
        try:
            wait_for(running, "running_step")
            wait_for(waiting := export.send(engine), "blocked_by")
            page = get(get(f"call?ref={waiting.ref}").link(running.ref)).text
            assert "is running the step '<b>upload', for " in page
            assert "<b>upload running" in page
            assert "<b>upload step running" in " ".join(run(engine, "calls", running.ref).split())
            record = json.loads(run(engine, "calls", running.ref, "--json"))
            assert (record["running_step"], record["steps"], record["failed_step"]) == ("<b>upload", [], None)
            assert datetime.fromisoformat(record["running_since"]) > datetime.fromisoformat(record["sent_at"])
        finally:
            uploaded.set()
        working.result()
