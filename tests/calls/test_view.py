"""`qstore_calls_view` with several queues and mounts."""

import json
from datetime import UTC, datetime

import pytest
from sqlalchemy import MetaData, text
from sqlalchemy.orm import sessionmaker

from qstore import Tasks, open_view, steps
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow

QUEUES = ("default", "mails", "orders")
TIMES = ("sent_at", "started_at", "finished_at")
ROUNDING = 0.002
"""A localqueue stores its times in milliseconds."""


def mounted(engine, prefix="qstore_"):
    tasks = Tasks(metadata := MetaData(), prefix=prefix, queues=["default", "mails"], ordered_queues=["orders"])
    metadata.create_all(engine)
    return tasks


def run_calls(engine, prefix):
    """Leave calls in many states. Their ids repeat in each queue and mount, but their errors do not."""
    tasks = mounted(engine, prefix)

    @tasks.task(max_attempts=1)
    def fail(where: str) -> None:
        raise ValueError(where)

    @tasks.task(keep_result=600)
    def kept(where: str) -> str:
        return where

    @tasks.task
    def plain(where: str) -> None:
        pass

    @tasks.task(atomic=False)
    def wait(where: str) -> None:
        steps.run("first", str, where)
        steps.wait("payment", "paid", 600)

    def send(task, queue):
        group = {"group": task.name} if queue == "orders" else {}
        return task.options(queue=queue, **group).send(engine, prefix + queue)

    for queue in QUEUES:
        for task in (fail, kept, plain, wait):
            send(task, queue)
        tasks.cancel(engine, send(plain, queue))
    tasks.worker(sessionmaker(engine)).drain()
    for queue in QUEUES:
        send(plain, queue)


def comparable(call):
    """Return the fields of a row of the view or the frame, with the same types for each driver."""
    fields = {name: value for name, value in call.items() if name not in ("id", "progress")}
    if isinstance(fields["arguments"], str):
        fields["arguments"] = json.loads(fields["arguments"])
    fields["arguments"] = json.dumps(fields["arguments"])
    for name in TIMES:
        time = datetime.fromisoformat(fields[name]) if isinstance(fields[name], str) else fields[name]
        fields[name] = time and time.replace(tzinfo=time.tzinfo or UTC).timestamp()
    return fields


@mysql_in_ci("empty_engine")
def test_the_view_agrees_with_the_frame_for_two_mounts(empty_engine):
    pytest.importorskip("polars", reason="the extra test-all contains it")
    run_calls(empty_engine, "app_")
    run_calls(empty_engine, "shop_")

    with open_view(empty_engine) as view, view.engine.connect() as connection:
        in_frame = {call["ref"]: comparable(call) for call in view.calls(library="polars").to_dicts()}
        in_view = connection.execute(text("SELECT * FROM qstore_calls_view")).mappings().all()

    assert len({call["queue"] for call in in_view}) == 2 * len(QUEUES)
    assert {call["state"] for call in in_view} == {"queued", "succeeded", "dead", "cancelled"}
    assert sorted(call["ref"] for call in in_view) == sorted(in_frame)
    for call in in_view:
        assert comparable(call) == pytest.approx(in_frame[call["ref"]], abs=ROUNDING)


@mysql_in_ci("empty_engine")
@pytest.mark.parametrize("is_old_postgresql", [False, True])
def test_the_definition_is_short_and_asks_for_no_parameter(empty_engine, is_old_postgresql, monkeypatch):
    mounted(empty_engine)

    with open_view(empty_engine) as view:
        if is_old_postgresql and empty_engine.name == "postgresql":  # it checks JSON with regular expressions
            monkeypatch.setattr(view.engine.dialect, "server_version_info", (15,))
        definitions = view.definitions()

    assert len(definitions["qstore_calls_view"]) <= 45_000
    with empty_engine.connect() as connection:
        for definition in definitions.values():
            assert text(definition).compile().params == {}
        assert connection.execute(text(definitions["qstore_calls_view"])).all() == []
