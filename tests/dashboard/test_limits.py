"""Limits in views, in the dashboard and in `doctor`."""

import time
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from sqlalchemy import MetaData
from sqlalchemy.orm import sessionmaker

import qstore
from qstore import Limit, steps
from qstore.dashboard.pages import PAGES
from qstore.dashboard.request_context import Checkup, RequestContext
from qstore.explore.doctor import examine
from tests.support.dashboard_pages import Html, Shop, browsing

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]

ADA = '<b>Äda "L"</b>'

WEEK = 7 * 86400

on_sqlite = pytest.mark.parametrize("empty_engine", ["sqlite"], indirect=True)
"""For tests whose statements another test runs on both databases."""


@pytest.fixture
def shop(empty_engine):
    """Three calls wait: one of Ada in each queue, and then one for the gateway."""
    metadata, seen = MetaData(), []
    tasks = qstore.Tasks(metadata, queues=["default"], ordered_queues=["orders"])
    each, gateway = Limit(rate=1, period=WEEK, by="customer", name="each"), Limit(rate=2, period=WEEK, name="a:b=c")

    @tasks.task(limit=[each, gateway])
    def text(customer: str) -> None: ...

    @tasks.task(limit=each, queue="orders")
    def charge(customer: str) -> None: ...

    @tasks.task(limit=[Limit(at_once=1, by="number", name="places"), Limit(rate=1, period=0.001)], atomic=False)
    def look(number: int) -> None:
        steps.sleep("pause", 3600)
        with qstore.open_view(empty_engine) as view:
            seen.extend(view.activity.limits())

    metadata.create_all(empty_engine)
    worker = tasks.worker(sessionmaker(empty_engine))
    for task, customer in [(text, ADA), (text, ADA), (charge, ADA), (text, "bob"), (text, "eve")]:
        task.send(empty_engine, customer)
        worker.drain()
    return SimpleNamespace(engine=empty_engine, tasks=tasks, worker=worker, look=look, seen=seen)


def execute(shop, statement):
    with shop.engine.begin() as connection:
        connection.exec_driver_sql(statement)


def test_a_view_has_a_row_for_each_limit_and_key_with_the_longest_wait_first(shop):
    execute(shop, "UPDATE qstore_activity_parked SET witness = 1000 * (10 + message_id) WHERE queue = 'default'")

    with qstore.open_view(shop.engine) as view:
        rows, [in_orders] = view.activity.limits(), view.activity.limits(queue="orders")
        counts = [str(each.limited) for each in view.browse.counts()]

    assert [list(row.values()) for row in rows] == [
        [
            "each",
            "customer",
            ADA,
            0,
            2,
            datetime.fromtimestamp(12, UTC),
            "default:2",
            ["charge", "text"],
            ["default", "orders"],
        ],
        ["a:b=c", None, None, 0, 1, datetime.fromtimestamp(14, UTC), "default:4", ["text"], ["default"]],
    ]
    assert (in_orders["waiting"], in_orders["first_call"], counts) == (1, "orders:1", ["2", "1"])
    assert abs(in_orders["waiting_since"].timestamp() - time.time()) < 600


@pytest.mark.parametrize("library", ["pandas", "polars"])
@on_sqlite
def test_the_data_frame_has_the_same_rows(shop, library):
    pytest.importorskip(library, reason="the extra notebook contains it")
    with qstore.open_view(shop.engine) as view:
        frame, [first, _] = view.limits(library=library), view.activity.limits()

    assert (list(frame.columns), list(frame["waiting"])) == (list(first), [2, 1])
    assert frame["waiting_since"][0] == first["waiting_since"]


def test_a_call_counts_as_running_under_each_of_its_limits_also_after_a_sleep(shop):
    call = shop.look.send(shop.engine, 17)
    shop.worker.drain()
    execute(shop, "UPDATE qstore_activity_steps SET until = 0")
    shop.tasks.repository(shop.engine, "default").release(call.id)
    shop.worker.drain()

    running = {(row["limit"], row["key"]): row["running"] for row in shop.seen if row["running"]}
    assert running == {("places", "17"): 1, ("look", None): 1}
    with qstore.open_view(shop.engine) as view:
        assert [row["running"] for row in view.activity.limits()] == [0, 0]


def test_the_overview_leads_to_whom_a_limit_holds_back(shop):
    with browsing(shop.engine) as get:
        assert "Delayed1 1 of them behind a limit" in get("queue?name=orders").text
        assert " 0 2 2 of them behind a limit" in get("./").text
        page = get(get("./").link("2 of them behind a limit"))
        assert f"customer {ADA} All its queued calls 0 1" in page.text
        assert "b" not in page.names
        assert "Waits for its turn under the limit each" in get(page.link("text")).text
        assert "a:b=c" in get(page.link("default:4")).text
        assert "each" not in get("limits?name=a:b=c").text


@on_sqlite
def test_the_page_counts_from_the_send_of_the_first_call_also_after_a_pause(shop):
    execute(shop, "UPDATE qstore_default_localqueue_messages SET enqueued_at = enqueued_at - 16 * 60000")
    text = shop.tasks["text"]
    shop.tasks.pause(shop.engine, text)
    text.send(shop.engine, "eve")
    shop.worker.drain()
    with browsing(shop.engine) as get:
        assert f"The task {text.name} was paused" in get("limits").text
        shop.tasks.resume(shop.engine, text)
        shop.worker.drain()
        assert "all calls 0 2 16 min" in get("limits").text


@on_sqlite
def test_hidden_payloads_hide_the_keys(shop):
    with browsing(shop.engine, show_payloads=False) as get:
        page = get("limits")
        assert "customer hidden 0 2" in page.text
        assert ("Äda" in page.source, "search" in page.source) == (False, False)
        get(page.link("text"))


@on_sqlite
def test_the_page_lists_only_some_of_many_keys(shop, monkeypatch):
    monkeypatch.setitem(PAGES["limits"].__globals__, "MOST_KEYS", 1)
    shop.tasks["text"].send(shop.engine, "bob")
    shop.worker.drain()
    with browsing(shop.engine) as get:
        page = get("limits")
        assert ("3 waiting, under 2 keys" in page.text, "bob" in page.text) == (True, False)
        assert "bob" in get(page.link("Show more")).text
        monkeypatch.setitem(PAGES["limits"].__globals__, "CAP", 2)
        assert ("too many keys" in page.text, "too many keys" in get("limits").text) == (False, True)


def test_doctor_hints_at_a_limit_after_an_hour_also_if_the_call_was_parked_again(shop):
    assert "holds back" not in str(qstore.doctor(shop.engine))
    execute(shop, "UPDATE qstore_activity_parked SET witness = witness - 3600000 WHERE message_id = 2")
    shop.tasks.repository(shop.engine, "default").release(2)
    shop.worker.drain()

    [finding] = [each for each in qstore.doctor(shop.engine) if "holds back" in str(each)]
    assert finding.severity == "hint"
    assert "the limit 'each' holds back 1 call, and default:2 has waited for" in str(finding)
    with qstore.open_view(shop.engine) as view:
        visit = RequestContext(view, {}, True, True, Checkup(examine(shop.engine), 0), "shop")
        assert Html(PAGES[""](visit)).link("See the limits") == "limits"
        shop.tasks.cancel_all(shop.engine, queue="default")
        assert Html(PAGES[""](visit)).link("See the limits") is None


@on_sqlite
def test_a_call_that_an_earlier_release_has_parked_is_listed(shop):
    execute(shop, "UPDATE qstore_activity_parked SET witness = NULL")

    with browsing(shop.engine) as get:
        assert get("limits").link("default:4") is not None
    assert "holds back" not in str(qstore.doctor(shop.engine))


def test_stores_without_tasks_have_no_limits(empty_engine, queue, tmp_path):
    for place in (Shop(empty_engine).engine, tmp_path):
        with browsing(place) as get:
            assert "No call runs or waits under a limit" in get("limits").text


@on_sqlite
@pytest.mark.parametrize("target", ["https://shop.example/hook?token=hunter2", {"password": "hunter2"}])
def test_a_secret_in_a_key_is_masked(empty_engine, target):
    metadata = MetaData()
    tasks = qstore.Tasks(metadata)

    @tasks.task(limit=Limit(rate=1, period=WEEK, by="target"))
    def notify(target: str | dict[str, str]) -> None: ...

    metadata.create_all(empty_engine)
    notify.send_many(empty_engine, [{"target": target}] * 2)
    tasks.worker(sessionmaker(empty_engine)).drain()

    with browsing(empty_engine) as visit:
        page = visit("limits")
    assert "1 waiting" in page.text
    assert "hunter2" not in page.text
