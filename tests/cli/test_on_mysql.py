"""The commands and the dashboard on MySQL."""

import json
from contextlib import closing

import pytest
from sqlalchemy import make_url
from typer.testing import CliRunner

from qstore import dashboard, open_view
from qstore.cli.commands import app as program
from qstore.dashboard.pages import PAGES
from tests.support import mysql, mysql_calls
from tests.support.dashboard_calls import act, confirm, contents, text_of
from tests.support.dashboard_pages import browsing, crawl
from tests.support.marks import exhaustive
from tests.support.mysql_views import copied, fill_file

pytestmark = pytest.mark.mysql


@pytest.fixture
def place(request, tmp_path):
    fill = getattr(request, "param", fill_file)
    with copied(fill(tmp_path / "shop.sqlite")) as server:
        yield server


@pytest.fixture
def run(place):
    """Run a command in this process, check its exit code, and return what it has printed."""

    def run(line, code=0):
        done = CliRunner().invoke(program, line.replace("PLACE", place).split(), catch_exceptions=False)
        assert done.exit_code == code, (line, done.output)
        return done.output

    return run


def test_commands_that_read(run):
    for line, expected in {
        "stats PLACE": "orders",
        "peek PLACE --queue orders": "held",
        "peek PLACE --queue mails --json": "welcome",
        "explain PLACE ada": "is ready",
        "dead-letters PLACE --queue orders": "KeyError",
        "kv get PLACE ada": "ada",
        "kv scan PLACE": "user:1",
        "history PLACE": "Timeout",
        "workers PLACE --json": "",
        "schedules PLACE": "There are no schedules",
        "migrate check PLACE": "",
        "migrate current PLACE": "localkv",
    }.items():
        assert expected in run(line), line
    assert "READ COMMITTED" in run("doctor PLACE", code=1)


def test_commands_that_change(run, place):
    run("kv put PLACE new value")
    run("kv delete PLACE new")
    run("purge PLACE --expired")
    run("send PLACE hello --queue mails")
    received = json.loads(run("receive PLACE --queue mails --json"))
    run(f"ack PLACE {received['receipt_handle']} --queue mails")
    run("dead-letters PLACE 1 --queue mails --redrive")
    run("dead-letters PLACE 2 --queue mails --delete --yes")
    run("release PLACE 3 --queue mails")
    run("delete PLACE 4 --queue mails")
    run("pause PLACE --queue mails")
    assert contents(place, "mails") == {
        "messages": {1: "ready", 3: "ready", 6: "ready", 7: "ready", 8: "delayed", 9: "ready"},
        "dead": [],
        "pauses": [""],
    }
    run("resume PLACE --all")
    run("purge PLACE --queue mails --yes")
    mysql.rows(make_url(place), "DELETE FROM qstore_orders_transport_groups WHERE group_id = 'ada'")
    assert "repair" in run("doctor PLACE", code=1)
    run("repair PLACE")
    run("migrate upgrade PLACE")
    assert "is ready" in run("explain PLACE ada")


@pytest.mark.parametrize("place", [mysql_calls.fill_file], indirect=True)
def test_commands_about_calls(run, place):
    assert "remind" in run("calls PLACE")
    assert "réserve" in run("calls PLACE default:2")
    assert "Ü:1" in run("schedules PLACE")
    assert "KeyError" in run("doctor PLACE", code=1)
    run("cancel PLACE default:3")
    run("retry PLACE --queue orders --state dead --yes")
    run("signal PLACE paid:Ada")
    assert mysql_calls.drain(place) == 3
    assert "cancelled" in run("calls PLACE default:3")
    assert "succeeded" in run("calls PLACE default:2")


@pytest.mark.parametrize("every_link", [False, exhaustive(True)])
def test_each_link_and_each_page_leads_somewhere(place, every_link):
    pages = crawl(place, every_link=every_link)
    assert {"queue", "message", "dead-letters", "keys", "confirm"} <= {it.partition("?")[0] for it in pages}
    with browsing(place) as visit:
        for page in PAGES.keys() - {"queue", "message", "call", "waiting", "task", "key", "confirm"}:
            visit(page)
        visit("task?name=welcome")
        visit("call?ref=mails:3")
        visit("waiting?ref=mails:1")


def test_the_actions_of_the_dashboard(place):
    with closing(dashboard.wsgi(place, authorize=lambda _: "write")) as app:
        for queue, held, delayed in (("mails", 4, 3), ("orders", 3, 5)):
            with open_view(place) as view:
                shown = view.browse.message(queue, delayed) or {}
            done = act(app, "release", queue, id=delayed, state=shown["state"], attempt=shown["attempt"])
            assert done.status_code == 303, text_of(done)
            assert confirm(app, "delete", queue=queue, id=held)().status_code == 303
            assert confirm(app, "redrive", queue=queue, id=1)().status_code == 303
            assert confirm(app, "delete-dead", queue=queue)().status_code == 303
            assert act(app, "resume", queue).status_code == 303
            found = contents(place, queue)
            assert (found["dead"], found["pauses"]) == ([], [])
            assert [found["messages"].get(id) for id in (1, 2, held, delayed)] == ["ready", None, None, "ready"]
        assert confirm(app, "cancel", queue="mails", id=6)().status_code == 303
        assert 6 not in contents(place, "mails")["messages"]


def test_a_dashboard_of_an_async_engine(place):
    pytest.importorskip("asyncmy", reason="the extra test-all contains it")
    from sqlalchemy.ext.asyncio import create_async_engine

    with browsing(create_async_engine(mysql.with_driver(make_url(place), "asyncmy"))) as visit:
        for address in ("", "queue?name=orders&group=ada", "message?queue=mails&id=3", "dead-letters", "keys"):
            visit(address)
