"""Dicts, data frames, charts and SQL views of the activity store."""

import json
import time
from collections.abc import Iterator
from dataclasses import asdict
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("pandas", reason="the extra test-all contains it")

import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from sqlalchemy import Engine, MetaData, create_engine, insert, text

from qstore import InvalidInput, LocalQueueRepository, View, mount, open_view
from qstore.explore import activity
from qstore.explore.frames import LIBRARIES
from qstore.models import ActivityAttempt, ActivityTotal, ActivityWorker
from tests.support import postgres
from tests.support.backends import parameters
from tests.support.reports import Reports

pytestmark = pytest.mark.slow


NOW = datetime.fromtimestamp(time.time() // 60 * 60, UTC)
ODD = r"_$\frac{$ 100%"
CHARTS = ("plot_throughput", "plot_failures", "plot_durations", "plot_backlog")


def ago(minutes: float) -> datetime:
    return NOW - timedelta(minutes=minutes)


def attempt(queue: str, minutes: float, outcome: str = "failed", **others: Any) -> dict[str, Any]:
    error = None if outcome == "succeeded" else "KeyError: 'customer'"
    row = {"message_id": 1, "group_id": None, "kind": "send", "attempt": 1, "duration": 0.5, "error": error}
    return row | {"queue": queue, "outcome": outcome, "started_at": ago(minutes)} | others


def total(queue: str, minutes: float, kind: str, *figures: float | None) -> dict[str, Any]:
    names = ("succeeded", "failed", "total_duration", "longest_duration", "backlog")
    return {"queue": queue, "minute": ago(minutes), "kind": kind, **dict(zip(names, figures, strict=True))}


def worker(name: str, queues: list[str], minutes: float, stopped_at: datetime | None = None) -> dict[str, Any]:
    messages = [{"queue": queue, "id": 7, "kind": None, "started_at": ago(1).isoformat()} for queue in queues]
    lists = {"queues": json.dumps(queues), "schedules": "[]", "messages": json.dumps(messages)}
    times = {"started_at": ago(600), "seen_at": ago(minutes), "stopped_at": stopped_at}
    return {"worker_id": name, "version": "1", **lists, **times}


def fill(engine: Engine) -> None:
    """Create two mounts that both have a queue `mails`, and a third without an activity store."""
    metadata = MetaData()
    mount(metadata, prefix="app_", queues=["mails"], ordered_queues=["orders"])
    mount(metadata, prefix="shop_", queues=["mails"])
    mount(metadata, prefix="old_", stores=["localqueue"])
    rows = {
        "app_activity_attempts": [
            attempt("mails", 120),
            attempt("mails", 30, "dead-lettered", attempt=2),
            attempt("orders", 10, message_id=2, group_id="ada", kind=None, error=ODD),
            attempt("orders", 5, "succeeded", message_id=2, group_id="ada", kind=None),
            attempt("dropped", 1),
        ],
        "shop_activity_attempts": [attempt("mails", 20, message_id=3)],
        "app_activity_totals": [
            total("mails", 14 * 1440, "send", 1, 0, 1, 1, None),
            total("mails", 1, "send", 3, 1, 2, 1.5, None),
            total("mails", 1, "", 0, 0, 0, 0, 40),
            total("orders", 0, ODD, 1, 0, 9, 9, None),
        ],
        "shop_activity_totals": [total("mails", 1, "send", 4, 0, 6, 3, None)],
        "app_activity_workers": [
            worker("busy", ["mails", "orders"], -60),  # in the future, so that it is alive however long the tests take
            worker("killed", ["orders"], 2),
            worker("stopped", ["orders"], 0, NOW),
        ],
        "shop_activity_pauses": [{"queue": "mails", "reason": "incident", "paused_at": ago(3)}],
    }
    metadata.create_all(engine)
    with engine.begin() as connection:
        for name, each in rows.items():
            connection.execute(insert(metadata.tables[name]), each)


@pytest.fixture(scope="module", params=parameters(["opened", "host", "postgres"]))
def night(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[View]:
    """Return a view of a file, of an application's engine, or of a server whose time zone is not UTC."""
    url: Any = f"sqlite:///{tmp_path_factory.mktemp('night')}/app.sqlite"
    if request.param == "postgres":
        url = postgres.empty_database().update_query_dict({"options": "-c timezone=Asia/Kolkata"})
    engine = create_engine(url)
    fill(engine)
    with open_view(engine if request.param == "host" else url, clock=NOW.timestamp) as view:
        yield view
    engine.dispose()
    if request.param == "postgres":
        postgres.drop(url)


def minutes_of(attempts: list[dict[str, Any]]) -> list[float]:
    return [(NOW - each["started_at"]) / timedelta(minutes=1) for each in attempts]


def legend(ax: Axes) -> list[str]:
    drawn = ax.get_legend()
    return [each.get_text() for each in drawn.get_texts()] if drawn else []


def chart(view: View, name: str, **arguments: Any) -> Any:
    return getattr(view, name)(ax=Figure().subplots(), **arguments)


def test_filters_choose_attempts(night: View) -> None:
    cases: list[tuple[dict[str, Any], list[float]]] = [
        ({}, [5, 10, 20, 30, 120]),
        ({"limit": 3}, [5, 10, 20]),
        ({"queue": "app_mails"}, [30, 120]),
        ({"queue": "localqueue"}, []),
        ({"kind": "send", "since": 1800}, [20, 30]),
        ({"kind": ""}, [5, 10]),
        ({"since": timedelta(minutes=15), "failed": True}, [10]),
        ({"since": ago(10).astimezone(timezone(timedelta(hours=9)))}, [5, 10]),
        ({"failed": False}, [5]),
        ({"outcome": "dead-lettered"}, [30]),
        ({"message_id": 3}, [20]),
        ({"group_id": "ada"}, [5, 10]),
        ({"error": "%"}, [10]),
        ({"error": "keyerror"}, []),
        ({"queue": "orders", "before_id": 4}, [10]),
    ]
    assert [(filters, minutes_of(night.activity.attempts(**filters))) for filters, _ in cases] == cases
    assert [each["queue"] for each in night.activity.attempts(kind="send")] == ["shop_mails", "app_mails", "app_mails"]


def test_attempts_are_read_in_pages(night: View, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(activity, "PAGE", 2)
    assert minutes_of(night.activity.attempts()) == [5, 10, 20, 30, 120]
    assert minutes_of(night.activity.attempts(limit=3)) == [5, 10, 20]


def test_wrong_filters_are_refused(night: View) -> None:
    cases: list[tuple[dict[str, Any], str]] = [
        ({"since": NOW.replace(tzinfo=None)}, "with a time zone"),
        ({"since": "noon"}, "seconds or a duration"),
        ({"outcome": "dead"}, "dead-lettered"),
        ({"failed": "no"}, "bool"),
        ({"queue": "mails"}, "one of .*app_mails"),
        ({"before_id": 3}, "its own ids"),
    ]
    for filters, message in cases:
        with pytest.raises(InvalidInput, match=message):
            night.activity.attempts(**filters)


def test_totals_include_the_minute_in_which_since_lies(night: View) -> None:
    totals = night.activity.totals(kind="send", since=30)
    assert [(each["minute"], each["queue"], each["succeeded"]) for each in totals] == [
        (ago(1), "app_mails", 3),
        (ago(1), "shop_mails", 4),
    ]


def test_workers_and_pauses(night: View) -> None:
    workers = night.activity.workers()
    assert {each["worker_id"]: each["is_alive"] for each in workers} == {"busy": 1, "killed": 0, "stopped": 0}
    assert workers[0]["queues"] == ["app_mails", "orders"]
    [busy] = night.activity.workers(queue="app_mails")
    assert busy["messages"] == [{"queue": "app_mails", "id": 7, "kind": None, "started_at": ago(1)}]
    assert night.activity.pauses() == [{"queue": "shop_mails", "reason": "incident", "paused_at": ago(3)}]


@pytest.mark.parametrize("name", ["attempts", "totals", "workers", "pauses"])
def test_frames_and_sql_views_have_the_rows_of_the_dicts(night: View, name: str) -> None:
    records, frame = getattr(night.activity, name)(), getattr(night, name)
    assert frame(library="polars").to_dicts() == records
    full = frame(library="pandas")
    assert full.astype(object).where(full.notna(), None).to_dict("records") == records
    for library in LIBRARIES:
        assert list(frame(library=library, queue="localqueue").dtypes) == list(frame(library=library).dtypes)
    found = pd.read_sql(f"SELECT * FROM qstore_{name}_view", night.engine)
    assert list(found.columns) == list(full.columns)
    column = "is_alive" if name == "workers" else "queue"
    assert sorted(found[column]) == sorted(full[column])


def test_a_query_can_join_views_and_have_its_own_with_clause(night: View) -> None:
    query = """-- a comment
        with recursive wanted(queue) AS (SELECT CAST(:queue AS TEXT))
        SELECT count(*) FROM wanted JOIN QSTORE_ATTEMPTS_VIEW USING (queue) LEFT JOIN qstore_queue_view USING (queue)
        WHERE error LIKE 'Key%'"""
    with night.engine.connect() as connection:
        assert connection.scalar(text(query), {"queue": "app_mails"}) == 2
        assert connection.scalar(text("WITH qstore_pauses_view AS (SELECT 5) SELECT * FROM qstore_pauses_view")) == 5


def test_charts_add_up_all_mounts(night: View) -> None:
    ax = chart(night, "plot_throughput")
    assert (legend(ax), ax.get_ylabel()) == (["succeeded (9)", "failed (1)"], "attempts per 6 hours")
    ax = chart(night, "plot_throughput", kind="send", since=600)
    assert (legend(ax), ax.get_ylabel()) == (["succeeded (7)", "failed (1)"], "attempts per minute")
    assert [bar.get_height() for bar in ax.containers[0]] == [0] * 9 + [7, 0]
    assert legend(chart(night, "plot_failures"))[0] == "KeyError: 'customer' (3)"
    assert legend(chart(night, "plot_failures", by="kind")) == ["send (3)", "no kind (1)"]
    assert sorted(legend(chart(night, "plot_failures", by="queue"))) == [
        "app_mails (2)",
        "orders (1)",
        "shop_mails (1)",
    ]
    mean, longest = chart(night, "plot_durations", kind="send", since=600).lines
    assert (mean.get_ydata()[-2], longest.get_ydata()[-2]) == (1, 3)
    [line] = chart(night, "plot_backlog").lines
    assert (line.get_label(), line.get_ydata()[-2]) == ("app_mails", 40)


def test_texts_in_charts_are_no_formulas(night: View) -> None:
    ax = chart(night, "plot_durations", kind=ODD)
    ax.figure.draw_without_rendering()  # fails if the title or the legend is parsed
    assert legend(ax)[0].startswith("_$")


def test_similar_errors_are_one_series_and_rare_ones_share_a_colour(tmp_path: Path) -> None:
    LocalQueueRepository.open(tmp_path).close()
    errors = [*"abcdefgh", "no order 17", "no order 18"]
    write(tmp_path / "localqueue.sqlite", ActivityAttempt, [attempt("localqueue", 0, error=it) for it in errors])
    with open_view(tmp_path) as view:
        first, *_, sixth, rest = legend(chart(view, "plot_failures"))
    assert [first, sixth, rest] == ["no order … (2)", "e (1)", "other errors (3)"]


def test_the_failures_of_more_queues_than_colours_look_different(tmp_path: Path) -> None:
    queues = [f"queue{number}" for number in range(8)]
    metadata = MetaData()
    mount(metadata, queues=queues)
    engine = create_engine(f"sqlite:///{tmp_path}/app.sqlite")
    metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(insert(metadata.tables["qstore_activity_attempts"]), [attempt(name, 0) for name in queues])
    engine.dispose()
    with open_view(tmp_path / "app.sqlite") as view:
        ax = chart(view, "plot_failures", by="queue")
    looks = {(bars[0].get_facecolor(), bars[0].get_hatch()) for bars in ax.containers}
    assert len(looks) == len(queues)


def test_empty_charts_say_why(night: View) -> None:
    for name in CHARTS:
        assert "--store activity" in chart(night, name, queue="localqueue").texts[0].get_text()
        assert "recorded" in chart(night, name, since=ago(-5)).texts[0].get_text()


def write(path: Path, model: Any, rows: list[dict[str, Any]]) -> None:
    engine = create_engine(f"sqlite:///{path}")
    with engine.begin() as connection:
        connection.execute(insert(model), rows)
    engine.dispose()


def test_a_directory_joins_the_activity_of_its_files(tmp_path: Path) -> None:
    for minutes, name in enumerate(("a", "b")):
        LocalQueueRepository.open(tmp_path, name=name).close()
        write(tmp_path / f"{name}.localqueue.sqlite", ActivityWorker, [worker("both", ["a", "b"], minutes)])
        write(tmp_path / f"{name}.localqueue.sqlite", ActivityAttempt, [attempt(name, minutes)])
    with open_view(tmp_path) as view:
        [both] = view.activity.workers()
        assert (both["queues"], both["seen_at"], len(both["messages"])) == (["a", "b"], NOW, 2)
        assert list(view.attempts()["queue"]) == ["a", "b"]
        assert list(pd.read_sql("SELECT queue FROM qstore_attempts_view", view.engines["b"])["queue"]) == ["b"]
    (tmp_path / "a.localqueue.sqlite").rename(tmp_path / "backup.sqlite")
    with open_view(tmp_path / "backup.sqlite") as view:
        assert list(view.attempts()["queue"]) == list(view.queues) == ["localqueue"]


def test_filters_choose_messages(view: View) -> None:
    assert list(view.messages(state="waiting", group_id="held")["seq"]) == [2]
    assert list(view.queue(state="in flight", since=11)["id"]) == [1]
    assert view.queue(since=9).empty
    with pytest.raises(InvalidInput, match="ready or in flight or delayed"):
        view.queue(state="dead")


def test_backlog_chart_shows_the_present_backlog_of_a_queue_without_records(tmp_path: Path) -> None:
    LocalQueueRepository.open(tmp_path).close()
    write(tmp_path / "localqueue.sqlite", ActivityTotal, [total("localqueue", 1, "", 0, 0, 0, 0, 2)])
    with LocalQueueRepository.open(tmp_path, name="mails") as queue:
        queue.send_many(list(range(200)))
    with open_view(tmp_path) as view:
        ax = chart(view, "plot_backlog")
        assert legend(ax) == ["localqueue", "mails (200 now, no history)"]
        assert ax.collections[0].get_offsets()[0][1] == 200 < ax.get_ylim()[1]
        assert legend(chart(view, "plot_backlog", queue="localqueue")) == ["localqueue"]
        assert "mails: 200 now" in chart(view, "plot_backlog", queue="mails").texts[0].get_text()


def test_schedules_have_the_fields_of_a_status(empty_engine):
    app = Reports(empty_engine)
    app.add(app.report, "user:7", "user:70")
    app.add(app.bill, "user:70")
    app.report.pause_schedule(empty_engine, "user:7")
    expected = [asdict(each) for each in app.schedules()]
    with open_view(app.place) as view:
        frame = view.schedules(library="polars").drop("arguments")
        assert frame.to_dicts() == [{name: each[name] for name in frame.columns} for each in expected]
        assert list(view.schedules(task="report", prefix="user:70")["arguments"]) == [{"user": "USER:70"}]
        assert list(view.schedules(task="other").columns) == list(expected[0])
