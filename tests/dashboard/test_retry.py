"""The dashboard, `doctor` and `explain` tell the operator to retry a dead or delayed call."""

from typing import Any

import pytest
from sqlalchemy import MetaData
from sqlalchemy.orm import sessionmaker

import qstore
from tests.support.dashboard_pages import browsing

pytestmark = [
    pytest.mark.exhaustive_if(empty_engine="postgresql"),
    pytest.mark.slow,
    pytest.mark.usefixtures("without_doctor"),
]

both_queues = pytest.mark.parametrize("name", ["default", "orders"])

metadata = MetaData()
tasks = qstore.Tasks(metadata, queues=["default"], ordered_queues=["orders"])


@tasks.task(max_attempts=1)
def mail(to: str) -> None:
    if to == "later":
        raise qstore.Retry(delay=7200, count=False)
    assert to != "nobody"


@tasks.task(queue="orders", group="to", max_attempts=1)
def charge(to: str) -> None:
    mail(to)


TASKS = {"default": mail, "orders": charge}


@pytest.fixture
def engine(empty_engine):
    metadata.create_all(empty_engine)
    return empty_engine


def work(engine):
    tasks.worker(sessionmaker(engine)).drain()


def retry_form(page):
    return next(each for each in page.forms if "action=re" in each)


@both_queues
def test_the_advice_for_a_dead_call_is_to_retry_it(engine, name):
    TASKS[name].send(engine, "nobody")
    work(engine)

    [finding] = [each for each in qstore.doctor(engine, queue=name) if each.kind == "dead letters"]
    with qstore.open_view(engine) as view:
        found = view.explain(id=1, queue=name)
        if name == "orders":
            assert view.explain("nobody").command.endswith("\nretry PLACE orders:1")

    assert finding.sentence.endswith("and then retry it")
    assert ("then retry it" in found.sentence, found.command) == (True, f"retry PLACE {name}:1")


@both_queues
def test_the_advice_for_a_delayed_call_is_to_retry_it(engine, name):
    TASKS[name].send_many(engine, [{"to": "later"}] * 2)
    work(engine)

    with qstore.open_view(engine) as view:
        found: list[Any] = [view.explain(id=1, queue=name)]
    found += [each for each in qstore.doctor(engine) if each.kind == "blocked"]

    assert len(found) == (2 if name == "orders" else 1)
    for each in found:
        assert ("To run it now, retry it" in each.sentence, each.command) == (True, f"retry PLACE {name}:1")


def test_a_message_that_is_no_call_is_still_redriven_or_released(engine):
    queue = tasks.repository(engine, "default")
    queue.send("text")
    queue.dead_letter(queue.receive()[0], "no call")
    queue.send({"kind": "event"}, delay=60)

    with qstore.open_view(engine) as view:
        assert view.explain(id=1, queue="default").command.endswith("--redrive")
        assert view.explain(id=2, queue="default").command.startswith("release")
    assert any(each.sentence.endswith("--redrive") for each in qstore.doctor(engine))


def test_the_pages_of_dead_calls_say_retry(engine):
    mail.send_many(engine, [{"to": "nobody"}] * 3)
    work(engine)

    with browsing(engine) as visit:
        pages = [visit("./"), visit("dead-letters"), visit("dead-letters?queue=default"), visit("call?ref=default:1")]
        pages.append(visit(retry_form(pages[-1]), "POST"))
        assert "Retried 1 call." in pages[-1].text
        pages.append(visit(retry_form(pages[2]), "POST"))
        assert "Skipped 1 call" in pages[-1].text
        pages.append(visit(pages[1].link("Retry all")))
        assert "Retry 2 dead calls?" in pages[-1].text
        pages.append(visit(pages[-1].forms[0], "POST"))
        assert "Retried 2 calls." in pages[-1].text

    assert [page.text for page in pages if "redr" in page.text.lower()] == []


def test_the_button_run_now_also_ends_the_delay_of_a_call_with_dependencies(engine):
    call = mail.options(after=mail.send(engine, "ada"), delay=7200).send(engine, "bob")
    work(engine)

    with browsing(engine) as visit:
        button = retry_form(visit(visit(f"call?ref={call.ref}").link("Run now")))
        done = visit(button, "POST")
        work(engine)
        assert tasks.status(engine, call).state == "succeeded"
        assert "Retried 1 call." in done.text
        assert "Retried 1 call." in visit(button, "POST").text
