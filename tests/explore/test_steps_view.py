"""The steps of unfinished and dead calls as a data frame and in SQL, and polars on each SQL view."""

import json
import re
from contextlib import suppress
from copy import deepcopy
from dataclasses import asdict
from typing import Any

import pytest

pytest.importorskip("polars", reason="the extra test-all contains it")

import polars as pl
from sqlalchemy import MetaData, text
from sqlalchemy.orm import sessionmaker

import qstore
from qstore import steps
from tests.support.conditions import wait_until
from tests.support.databases import empty_database, for_worker
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive_if(empty_engine="sqlite")]


RESULTS = [None, True, 0.1 + 0.2, 2**62, "null", "é'%\"", [1, "a"], {"return": {"a": None}}]


def fail():
    raise ValueError("no room")


@pytest.fixture
def tasks(empty_engine):
    metadata = MetaData()
    tasks = qstore.Tasks(metadata, ordered_queues=["orders"], defaults={"atomic": False, "max_attempts": 1})

    @tasks.task
    def trip(value: Any) -> None:
        steps.options(undo=lambda _: None).run("flight", lambda: None)
        steps.options(max_attempts=1).run("hotel", fail)

    @tasks.task(queue="orders")
    def ship(value: Any) -> None:
        for number, result in enumerate(RESULTS):
            steps.run(f"pack {number}", deepcopy, result)
        steps.wait("address", "address", timeout=3600)
        with suppress(steps.NoSignal):
            steps.wait("gift", "gift", timeout=0.001)
        steps.options(undo=lambda _: None).run("label", lambda: None)
        steps.options(max_attempts=3, retry_delay=3600).run("courier", fail)

    @tasks.task
    def remind(ref: str) -> None:
        with suppress(qstore.CallFailed):
            steps.wait_for("trip", [ref])
        steps.sleep("a day", 86_400)

    @tasks.task
    def finish(value: Any) -> None:
        steps.run("only", lambda: 1)

    metadata.create_all(empty_engine)
    tasks.signal(empty_engine, "address", {"town": "Bath"})
    cancelled = trip.send(empty_engine, [1])
    tasks.cancel(empty_engine, cancelled)
    remind.send(empty_engine, ref=cancelled.ref)
    trip.send(empty_engine, "a")
    ship.send(empty_engine, {"a": 1})
    finish.send(empty_engine, 1)
    worker = tasks.worker(sessionmaker(empty_engine))

    def is_at_rest():
        worker.drain()
        names = {step.name for ref in ("default:2", "orders:1") for step in tasks.steps(empty_engine, ref)}
        return names >= {"a day", "courier"}

    wait_until(is_at_rest)
    return tasks


def test_frame_and_sql_view_have_the_steps_of_unfinished_and_dead_calls(tasks, empty_engine):
    calls = [tasks.status(empty_engine, ref) for ref in ("default:2", "default:3", "orders:1")]
    expected = [
        {"ref": call.ref, "task": call.task, "queue": call.queue, "call_state": call.state, **asdict(step)}
        for call in calls
        for step in tasks.steps(empty_engine, call.ref)
    ]
    assert {row["undo"] for row in expected} == {None, "pending", "done"}
    assert [row["name"] for row in expected if row["error"]] == ["trip", "hotel", "gift", "courier"]
    with qstore.open_view(empty_engine.url.render_as_string(hide_password=False)) as view:
        frame = view.steps(library="polars").sort("queue", maintain_order=True)
        in_sql = pl.read_database("SELECT * FROM qstore_steps_view ORDER BY ref, started_at", view.engine)
        assert view.steps(task="ship")["result"].tolist()[: len(RESULTS)] == RESULTS
        assert set(view.steps(queue="default")["task"]) == {"remind", "trip"}
        assert view.steps(task="ship", queue="default", library="polars").schema == frame.schema
    assert in_sql.columns == frame.columns
    for row, sql_row, step in zip(frame.to_dicts(), in_sql.to_dicts(), expected, strict=True):
        started_at = step.pop("started_at")
        finished_at = step.pop("finished_at")
        assert abs(row["started_at"] - started_at).total_seconds() < 1e-5
        assert (row["finished_at"] is None) == (finished_at is None)
        for each in (row, sql_row):
            assert each["duration"] == pytest.approx(
                finished_at and (finished_at - started_at).total_seconds(), abs=1e-5
            )
            assert {name: each[name] for name in step} | {"result": json.loads(each["result"] or "null")} == step


def test_a_failed_step_without_options_has_a_row_until_it_succeeds(empty_engine):
    metadata = MetaData()
    tasks = qstore.Tasks(metadata, ordered_queues=["orders"], defaults={"atomic": False, "retry_delay": 3600})
    is_broken = True

    def trip(way: str) -> None:
        if way == "undone":
            steps.options(undo=lambda _: None).run("flight", lambda: None)
        if way == "second":
            steps.run("flight", lambda: None)
        steps.run("hotel", fail if is_broken else str)
        steps.sleep("a day", 86_400)

    dying = tasks.task(trip, name="dying", max_attempts=1)
    retried = tasks.task(trip, name="retried", queue="orders")
    metadata.create_all(empty_engine)
    first, second, undone = (dying.send(empty_engine, way).ref for way in ("first", "second", "undone"))
    waiting = retried.send(empty_engine, "second").ref
    worker = tasks.worker(sessionmaker(empty_engine))

    def failed_steps():
        worker.drain()
        query = "SELECT ref, name, error FROM qstore_steps_view WHERE error IS NOT NULL ORDER BY ref"
        with qstore.open_view(empty_engine) as view, view.engine.connect() as connection:
            failed = view.steps(library="polars").filter(pl.col("error").is_not_null()).sort("ref")
            assert failed.select("ref", "name", "error").rows() == connection.execute(text(query)).all()
        assert (failed["duration"] >= 0).all()
        return failed.select("ref", "call_state", "name", "error").rows()

    error = "hotel", "ValueError: no room"
    assert failed_steps() == [*((ref, "dead", *error) for ref in (first, second, undone)), (waiting, "queued", *error)]
    is_broken = False
    for ref in (first, waiting):
        tasks.retry(empty_engine, ref)
    assert [ref for ref, *_ in failed_steps()] == [second, undone]


@pytest.fixture(params=["sqlite", POSTGRESQL, MYSQL])
def two_mounts(request, tmp_path):
    """An engine, and the expected steps by their task. In both mounts, the queues and the ids of calls are the same."""

    def trip(way: str) -> None:
        if way != "fails first":
            steps.options(undo=lambda _: None).run("flight", str, way)
        if way == "sleeps":
            steps.sleep("a day", 86_400)
        steps.run("hotel", fail)

    with empty_database(request.param, tmp_path / "host.sqlite") as database:
        engine = for_worker(database)
        expected = {}
        for prefix, ways in {"a_": ("sleeps", "is undone"), "b_": ("is undone", "sleeps")}.items():
            metadata = MetaData()
            tasks = qstore.Tasks(metadata, prefix=prefix, ordered_queues=["orders"])
            task = tasks.task(trip, name=f"{prefix}trip", atomic=False, max_attempts=1)
            metadata.create_all(engine)
            calls = []
            for way in (*ways, "fails first"):
                calls.append(task.send(engine, way))
                calls.append(task.options(queue="orders", group=way).send(engine, way))
            calls.sort(key=lambda call: call.ref)
            tasks.worker(sessionmaker(engine)).drain()
            expected[f"{prefix}trip"] = [step for call in calls for step in tasks.steps(engine, call.ref)]
        yield engine, expected


def test_the_sql_view_has_the_steps_of_two_mounts(two_mounts):
    engine, expected = two_mounts
    with qstore.open_view(engine) as view, view.engine.connect() as connection:
        frame = view.steps(library="polars").sort("ref", "started_at")
        rows = list(connection.execute(text("SELECT * FROM qstore_steps_view")))
    rows.sort(key=lambda row: (row.ref, row.started_at))
    same_type = ["ref", "task", "queue", "call_state", "name", "kind", "duration", "result", "error", "undo"]
    assert [tuple(getattr(row, name) for name in same_type) for row in rows] == frame.select(same_type).rows()
    assert len({row.queue for row in rows}) == 4
    assert {row.undo for row in rows} == {None, "pending", "done"}
    assert sum(row.error == "ValueError: no room" for row in rows) == 8
    for task, of_task in expected.items():
        found = [(row.name, row.kind, row.undo) for row in rows if row.task == task and row.error is None]
        assert found == [(step.name, step.kind, step.undo) for step in of_task if step.error is None]


def test_a_further_queue_adds_little_to_the_sql_view(empty_engine):
    def size_with(queues):
        metadata = MetaData()
        qstore.Tasks(metadata, queues=queues, ordered_queues=["orders"])
        metadata.create_all(empty_engine)
        with qstore.open_view(empty_engine) as view:
            return len(view.definitions()["qstore_steps_view"])

    of_two_queues = size_with(["default"])
    of_three_queues = size_with(["default", "mails"])
    assert 0 < of_three_queues - of_two_queues < 6_000
    assert of_three_queues < 50_000


def test_polars_reads_each_sql_view_as_the_manual_says(tasks, empty_engine):
    """100 calls have empty columns, and the argument `value` has different types."""
    tasks["finish"].send_many(empty_engine, [{"value": None}] * 100)
    tasks["finish"].schedule(empty_engine, "key", every=60, arguments={"value": 1})
    names = set(re.findall(r"qstore_\w+_view", str(qstore.View.engines.__doc__)))
    assert len(names) == 14
    with qstore.open_view(empty_engine) as view:
        for name in names:
            has_arguments = name in ("qstore_calls_view", "qstore_schedules_view")
            columns = "task, CAST(arguments AS text) AS arguments" if has_arguments else "*"
            pl.read_database(f"SELECT {columns} FROM {name}", view.engine, infer_schema_length=None)


def test_without_the_revision_the_sql_view_is_empty(tasks, empty_engine):
    with qstore.open_view(empty_engine) as view:
        names = list(view.steps())
        with empty_engine.begin() as connection:
            for table in ("calls", "steps"):
                connection.execute(text(f"DROP TABLE qstore_activity_{table}"))
        with view.engine.connect() as connection:
            result = connection.execute(text("SELECT * FROM qstore_steps_view"))
            assert (list(result.keys()), result.all()) == (names, [])
        with pytest.raises(qstore.FormatError, match=r"activity\.v1\.1"):
            view.steps()
