"""A long value hides nothing else, and a hidden value cuts off no more than it must."""

import json
from importlib import import_module
from types import SimpleNamespace

import pytest
from sqlalchemy import MetaData
from sqlalchemy.orm import sessionmaker
from typer.testing import CliRunner

import qstore
from qstore import steps
from qstore.cli import app
from tests.support.dashboard_pages import browsing

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

BODY = "lorem ipsum " * 125_000


@pytest.fixture
def shop(empty_engine):
    metadata = MetaData()
    tasks = qstore.Tasks(metadata)

    @tasks.task(max_attempts=1)
    def upload(body: str, order_id: int) -> None:
        raise ValueError("the upload has failed:\nthe disk is full")

    @tasks.task(atomic=False)
    def onboard() -> None:
        steps.wait("approval", "approved:ada's", 3600)

    metadata.create_all(empty_engine)
    dead, waiting = upload.send(empty_engine, BODY, 1017), onboard.send(empty_engine)
    tasks.worker(sessionmaker(empty_engine)).drain()
    upload.send(empty_engine, BODY, 1018)
    return SimpleNamespace(engine=empty_engine, dead=dead, waiting=waiting)


def test_each_list_shows_the_argument_behind_a_long_one(shop):
    with browsing(shop.engine) as visit:
        assert "order_id=1017" in visit("calls").text
        assert "order_id=1017" in visit("dead-letters").text
        assert "order_id=1018" in visit("queue?name=default").text


def test_the_page_of_a_call_folds_a_long_argument_and_has_its_size(shop):
    with browsing(shop.engine) as visit:
        page = visit(f"call?ref={shop.dead.ref}")
    assert '<details id="argument-1"' in page.source
    assert '<details id="argument-2"' not in page.source
    assert "only the beginning of 1.4 MiB" in page.text


def test_the_command_cuts_a_long_argument_except_in_its_json(shop):
    def calls(*arguments):
        url = shop.engine.url.render_as_string(hide_password=False)
        return CliRunner().invoke(app, ["calls", url, *arguments], env={"COLUMNS": "400"}).stdout

    assert '"order_id": 1017' in calls()
    assert '(1.4 MiB; --json prints all), "order_id": 1017' in calls(shop.dead.ref)
    assert json.loads(calls(shop.dead.ref, "--json"))["arguments"]["body"] == BODY


def test_hidden_payloads_leave_the_lines_of_an_error_and_the_end_of_a_wait(shop):
    with browsing(shop.engine, show_payloads=False) as visit:
        assert "<pre>ValueError: the upload has failed:\nthe disk is full" in visit(f"call?ref={shop.dead.ref}").source
        for address in (f"call?ref={shop.waiting.ref}", "calls"):
            text = visit(address).text
            assert "the signal (hidden), until 2" in text
            assert "ada" not in text


def test_a_search_for_a_bare_value_says_when_its_time_has_run_out(shop, monkeypatch):
    monkeypatch.setattr(import_module("qstore.dashboard.pages.calls"), "SEARCH_SECONDS", 0)
    with browsing(shop.engine) as visit:
        assert "There was no time to try this value" in visit("calls?search=1017").text
