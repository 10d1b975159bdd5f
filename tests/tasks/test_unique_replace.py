"""`replace=True`, and `unique=` in ordered queues."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import qstore
from tests.support.application import BOTH_KINDS, Application

pytestmark = pytest.mark.slow


each_kind = pytest.mark.parametrize("queue", BOTH_KINDS)


def claim(app: Application, queue: str) -> Any:
    return app.queue(queue).claim("other") if queue == "orders" else next(iter(app.queue(queue).receive()), None)


@each_kind
def test_the_waiting_message_gets_the_new_arguments_and_headers(each_app: Application, queue: str) -> None:
    app = each_app

    @app.task(queue=queue)
    def record(value: str) -> None:
        message: Any = qstore.current_message()
        app.calls.append((value, message.headers))

    first = record.options(unique="key", headers={"old": 1}).send(app.engine, "old")
    record.send(app.engine, "other")
    second = record.options(unique="key", replace=True, headers={"new": 2}).send(app.engine, "new")
    assert second == qstore.Sent(queue, first.id, is_new=False)
    app.drain()
    assert (app.calls, app.stored_keys()) == ([("new", {"new": 2}), ("other", {})], [])


def test_a_replaced_message_keeps_its_time(each_database: Application) -> None:
    app = each_database
    latest = app.recorder().options(unique="key", replace=True, delay=60)
    for number in range(3):
        assert app.drain() == 0
        latest.send(app.engine, number)
        app.clock.advance(20)
    app.drain()
    assert app.calls == [2]


@each_kind
def test_a_claim_just_before_the_change_leads_to_a_new_message(
    on_server: Application, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = on_server
    latest = app.recorder(queue=queue).options(unique="key", replace=True)
    latest.send(app.engine, "old")
    kind = type(app.queue(queue))
    rewrite = kind.rewrite
    monkeypatch.setattr(kind, "rewrite", lambda *args: claim(app, queue) and rewrite(*args))
    assert latest.send(app.engine, "new").is_new
    assert [each.payload["data"]["value"] for each in app.waiting(queue)] == ["old", "new"]


@each_kind
def test_workers_pass_a_message_that_is_being_replaced(on_server: Application, queue: str) -> None:
    app = on_server
    latest = app.recorder(queue=queue).options(unique="key", replace=True)
    latest.send(app.engine, "old")
    with ThreadPoolExecutor() as threads, app.sessions.begin() as session:
        latest.send(session, "new")
        assert threads.submit(claim, app, queue).result(30) is None
    app.drain()
    assert app.calls == ["new"]


def test_a_replaced_call_runs_in_the_group_of_its_new_arguments(each_database: Application) -> None:
    app = each_database
    latest = app.recorder(queue="orders", group="value").options(unique="key", replace=True)
    assert [latest.send(app.engine, group).is_new for group in "abb"] == [True, True, False]
    assert [each.group_id for each in app.waiting("orders")] == ["b"]


def test_in_an_ordered_queue_the_next_call_of_a_key_waits_for_the_running_one(each_app: Application) -> None:
    app = each_app

    @app.task(queue="orders")
    def refresh(is_first: bool) -> None:
        if is_first:
            app.calls.extend(once.send(app.engine, False).is_new for _ in range(2))
            app.calls.append(claim(app, "orders"))

    once = refresh.options(unique="key")
    assert [once.send(app.engine, True).is_new for _ in range(2)] == [True, False]
    assert app.drain() == 2
    assert app.calls == [True, False, None]


@each_kind
def test_the_key_is_deleted_before_the_task_starts(each_app: Application, queue: str) -> None:
    app = each_app

    @app.task(queue=queue)
    def look() -> None:
        app.calls.append(app.stored_keys())

    look.options(unique="key").send(app.engine)
    assert len(app.stored_keys()) == 1
    app.drain()
    assert app.calls == [[]]


def test_a_waiter_follows_a_call_that_is_replaced_in_another_group(each_app: Application) -> None:
    app, record = each_app, each_app.recorder()

    @app.task(queue="orders", group="account")
    def charge(account: str) -> None: ...

    latest = charge.options(unique="key", replace=True)
    old = latest.send(app.engine, "a")
    shipment = record.options(after=old).send(app.engine)
    new = latest.send(app.engine, "b")
    assert latest.send(app.engine, "b").ref == new.ref
    app.drain(queues=["default"])

    states = [status and status.state for status in (app.tasks.status(app.engine, it) for it in (old, shipment, new))]
    assert (states, app.calls) == (["cancelled", "queued", "queued"], [])
    app.drain()
    assert app.calls == [None]
