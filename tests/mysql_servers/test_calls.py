"""Calls that were copied to MySQL look as they do on SQLite, and go on."""

import io
import time

import pytest
from sqlalchemy import MetaData, NullPool, create_engine, select
from sqlalchemy.orm import Session

import qstore
from qstore import open_view, transfer
from tests.support import mysql
from tests.support.dashboard_pages import crawl
from tests.support.filled_stores import shown
from tests.support.marks import exhaustive
from tests.support.mysql_calls import drain, fill_file, greet, tasks
from tests.support.mysql_views import copied, same

pytestmark = [pytest.mark.mysql, pytest.mark.slow]


@pytest.fixture(scope="module")
def urls(tmp_path_factory):
    file = fill_file(tmp_path_factory.mktemp("calls") / "shop.sqlite")
    with copied(file) as server:
        yield file, server


@pytest.fixture
def views(urls):
    now = int(time.time()) + 10.0
    with open_view(urls[0], clock=lambda: now) as file, open_view(urls[1], clock=lambda: now) as server:
        yield file, server


def test_frames(views):
    pytest.importorskip("polars", reason="the extra test-all contains it")
    calls = same(views, lambda view: view.calls(library="polars").to_dicts())
    assert {call["state"] for call in calls} == {"queued", "succeeded", "dead", "cancelled"}
    assert same(views, lambda view: view.steps(library="polars").to_dicts())


def test_limits_steps_and_explanations(views):
    assert same(views, lambda view: view.activity.limits())
    assert same(views, lambda view: view.browse.steps("default", 2))
    assert "default:2" in same(views, lambda view: str(view.explain(ref="default:3")))


def test_mapped_classes(urls):
    def read(url, query):
        with Session(create_engine(url, poolclass=NullPool)) as session:
            return [
                {name: value for name, value in vars(row).items() if name[0] != "_"} for row in session.scalars(query)
            ]

    calls = select(tasks.Call).order_by(tasks.Call.queue, tasks.Call.id)
    assert len(same(urls, lambda url: read(url, calls))) == 11
    assert len(same(urls, lambda url: read(url, calls.where(tasks.Call.arguments["name"] == "ada")))) == 1
    assert same(urls, lambda url: read(url, select(tasks.Schedule)))[0]["key"] == "Ü:1"


def shape_of(view, name):
    with view.engine.connect() as connection:
        result = connection.exec_driver_sql(f"SELECT * FROM qstore_{name}_view")
        return list(result.keys()), len(result.all())


@pytest.mark.parametrize("name", ["calls", "steps", "schedules"])
def test_sql_views(views, name):
    _, count = same(views, lambda view: shape_of(view, name))
    assert count


def test_sql_views_are_empty_without_an_activity_store(views):
    metadata = MetaData()
    qstore.mount(metadata, stores=["localkv"], queues=["mails"])
    with mysql.temporary(mysql.empty_database()) as url:
        metadata.create_all(create_engine(url, poolclass=NullPool))
        with open_view(url) as view:
            for name in ("calls", "steps"):
                assert shape_of(view, name) == (shape_of(views[0], name)[0], 0)


@pytest.mark.parametrize("every_link", [False, exhaustive(True)])
def test_each_link_of_the_dashboard_leads_somewhere(urls, every_link):
    pages = {address.partition("?")[0] for address in crawl(urls[1], every_link=every_link)}
    assert {"calls", "call", "task", "limits", "schedules", "signals", "workers", "failures"} <= pages


def test_imported_calls_go_on_and_can_be_copied_back(urls, tmp_path):
    export = io.BytesIO()
    transfer.export(urls[0], export)
    back = f"sqlite:///{tmp_path / 'back.sqlite'}"
    with mysql.temporary(mysql.empty_database()) as server:
        transfer.import_(io.BytesIO(export.getvalue()), shown(server))
        transfer.copy(shown(server), back)
        for url in (shown(server), back):
            engine = create_engine(url, poolclass=NullPool)
            assert not greet.options(queue="orders", group="ü😀", unique="once").send(engine, "again").is_new
            tasks.signal(engine, "paid:Ada")
            assert drain(url) == 3
            [limited] = tasks.find(engine, state="queued")
            assert limited.ref == "default:6"
