"""A search that finds no call says why, and leads to the calls that the operator has meant."""

import re

import pytest
from sqlalchemy import MetaData, event
from sqlalchemy.orm import sessionmaker

import qstore
from tests.support.dashboard_pages import browsing

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

ODD_NAME = '<b>"odd" receipt</b>'

metadata = MetaData()
tasks = qstore.Tasks(metadata)


@tasks.task(name="mails.send_receipt")
def send_receipt(customer: str) -> None: ...


@tasks.task(name=ODD_NAME)
def odd(customer: str) -> None: ...


@tasks.task(name="charge", max_attempts=1)
def charge(customer: str) -> None:
    raise KeyError(customer)


@tasks.task(name="charge_back")
def charge_back(dispute_id: int) -> None: ...


@tasks.task(name="charge_card")
def charge_card(a: int, b: int, c: int, d: int, e: int, f: int, g: int, h: int, order_id: int) -> None: ...


@pytest.fixture
def engine(empty_engine):
    metadata.create_all(empty_engine)
    for task in (send_receipt, odd, charge):
        task.send_many(empty_engine, [{"customer": "karen"}, {"customer": "ada"}])
    tasks.worker(sessionmaker(empty_engine)).drain()
    return empty_engine


def refs_on(page):
    return {text for _, text in page.links if re.fullmatch(r"default:\d+", text)}


@pytest.mark.parametrize("query", ["search={}+customer%3Dkaren", "task={}&search=customer%3Dkaren"])
@pytest.mark.parametrize(
    ("typed", "task", "ref"),
    [
        ("RECEIPT", "mails.send_receipt", "default:1"),
        ("send_reciept", "mails.send_receipt", "default:1"),
        ("odd", ODD_NAME, "default:3"),
    ],
)
def test_a_link_corrects_the_task_and_keeps_the_other_conditions(engine, query, typed, task, ref):
    with browsing(engine) as visit:
        page = visit(f"calls?{query.format(typed)}")
        assert "No call matches" in page.text
        assert "b" not in page.names
        assert refs_on(visit(page.link(task))) == {ref}


@pytest.mark.parametrize("word", ["karen", "Karen", "x" * 2000], ids=["lower", "capital", "long"])
def test_another_word_gets_the_form_of_an_argument(engine, word):
    with browsing(engine) as visit:
        text = visit(f"calls?search={word}").text
    assert "write name=value" in text
    assert "Similar tasks" not in text
    assert "in Failures" not in text


def test_a_search_beyond_the_limit_is_refused(engine):
    with browsing(engine) as visit:
        assert "at most 2,000 characters, found 2,001" in visit(f"calls?search={'x' * 2001}", status=400).text


def test_a_dashboard_that_hides_arguments_does_not_suggest_to_search_them(engine):
    with browsing(engine, show_payloads=False) as visit:
        assert "name=value" not in visit("calls?search=karen").text
        assert "order_id=17" not in visit("calls?search=charge+4711").text


@pytest.mark.parametrize("search", ["charge_+4711", "4711"])
def test_each_suggested_argument_finds_a_call(engine, search):
    charge_back.send(engine, dispute_id=1)
    call = charge_card.send(engine, 1, 2, 3, 4, 5, 6, 7, 8, order_id=4711)
    with browsing(engine) as visit:
        page = visit(f"calls?search={search}")
        assert [text for _, text in page.links if text.endswith("=4711")] == ["charge_card order_id=4711"]
        assert refs_on(visit(page.link("charge_card order_id=4711"))) == {call.ref}


def test_a_known_task_without_a_match_leads_to_all_its_calls(engine):
    with browsing(engine) as visit:
        page = visit("calls?search=charge&state=queued")
        assert "A call must meet all conditions" in page.text
        assert refs_on(visit(page.link("Show all calls of charge"))) == {"default:5", "default:6"}


@pytest.mark.parametrize("address", ["./", "calls", "queue?name=default", "failures", "dead-letters"])
def test_the_fields_for_a_task_suggest_the_names(engine, address):
    with browsing(engine) as visit:
        source = visit(address).source
    [datalist] = re.findall(r'list="([^"]+)".*?<datalist id="\1">(.*?)</datalist>', source, re.DOTALL)
    assert datalist[1].count("<option") == len(tasks.registered)
    assert '<option value="charge">' in datalist[1]


def test_the_names_are_not_read_for_each_page(engine):
    statements = []
    event.listen(engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    with browsing(engine) as visit:
        visit("calls")
        visit("calls?search=receipt")
    assert sum("DISTINCT" in statement and "totals" in statement for statement in statements) == 1
