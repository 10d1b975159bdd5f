"""The pause of one task: its calls wait without a loss, and the other tasks go on."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

import qstore
from qstore import Limit, steps
from qstore.activity import operations
from qstore.calls import pausing
from qstore.calls.limits.locks import LimitLocks
from qstore.tasks.running import backlog
from qstore.tasks.running.paused_tasks import PausedTasks
from tests.support.application import BOTH_KINDS, only_sqlite
from tests.support.conditions import wait_until
from tests.tasks.defining import HOURLY, blocking, sleeper
from tests.tasks.kinds import mysql_in_ci
from tests.tasks.running import drain_after, in_test, waits_for

pytestmark = pytest.mark.slow

PAUSED = "the end of the pause of the task record"


def recorder(app, queue="default", name="record", **options):
    """Register a task that notes its argument. In the ordered queue, each value has a group of its own."""
    if queue == "orders":
        options.setdefault("group", "value")
    return app.recorder(name=name, queue=queue, **options)


def values(numbers):
    return [{"value": number} for number in numbers]


def make_due(app, call):
    assert app.queue(call.queue).make_due([call.id]) == 1


def deliveries(app):
    """Drain, and return how many calls the worker has handled one by one."""
    events = []
    app.drain(on_event=lambda event: events.append(event.name))
    return events.count("started")


@mysql_in_ci("each_app")
@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_other_tasks_go_on_and_after_resume_the_oldest_calls_go_first(each_app, queue, monkeypatch):
    app = each_app
    monkeypatch.setattr(pausing, "BATCH", 3)
    record = recorder(app, queue, max_attempts=1)
    other = recorder(app, queue, "other")
    app.tasks.pause(app.engine, record)
    sent = record.send_many(app.engine, values(range(10)))
    other.send(app.engine, "other")
    app.drain()
    assert app.calls == ["other"]
    for call in sent:
        status = app.tasks.status(app.engine, call)
        assert status.waits_for == PAUSED
        assert status.attempts == 0

    record.send(app.engine, 10)
    assert app.tasks.resume(app.engine, "record")
    assert app.queue(queue).count_ready() == 11
    app.drain()
    if queue == "default":  # groups take turns
        assert app.calls[1:] == list(range(11))
    assert set(app.calls[1:]) == set(range(11))
    assert app.rows_of_waiting() == {}
    assert not app.tasks.resume(app.engine, record)


def test_a_running_worker_obeys_and_lets_its_running_call_finish(each_app):
    app = each_app
    export = blocking(app, None)
    running = export.send(app.engine, 0)
    with app.running(concurrency=2):
        wait_until(lambda: app.calls == [0])
        app.tasks.pause(app.engine, export)
        app.go.add("all")
        wait_until(lambda: app.tasks.status(app.engine, running).state == "succeeded")

        def is_next_call_parked():
            call = export.send(app.engine, 1)
            wait_until(lambda: waits_for(app, call) or app.tasks.status(app.engine, call).state == "succeeded")
            return waits_for(app, call)

        wait_until(is_next_call_parked)
        started = len(app.calls)
        app.tasks.resume(app.engine, export)
        wait_until(lambda: len(app.calls) == started + 1)


def test_the_group_of_a_paused_call_waits(app):
    record = app.recorder(queue="orders")
    other = app.recorder(queue="orders", name="other")
    app.tasks.pause(app.engine, record)
    record.options(group="ada").send(app.engine, "paused")
    other.options(group="ada").send(app.engine, "behind")
    other.options(group="bob").send(app.engine, "beside")
    app.drain()
    assert app.calls == ["beside"]
    app.tasks.resume(app.engine, record)
    app.drain()
    assert app.calls == ["beside", "paused", "behind"]


def test_a_backlog_is_parked_in_batches(app):
    record = app.recorder()
    app.tasks.pause(app.engine, record)
    record.send_many(app.engine, values(range(100)))
    assert deliveries(app) == 1
    assert app.rows_of_waiting() == {"parked": 100}


@only_sqlite
def test_the_calls_of_other_tasks_do_not_read_the_pauses(app, monkeypatch):
    app.tasks.pause(app.engine, app.recorder())
    app.recorder(name="other").send(app.engine, "other")
    checked = []
    monkeypatch.setattr(PausedTasks, "check", lambda *arguments: checked.append(arguments))
    app.drain()
    assert app.calls == ["other"]
    assert checked == []


def test_pause_and_resume_are_part_of_the_transaction(app):
    record = app.recorder()
    with app.sessions() as session:
        app.tasks.pause(session, record)
    assert not app.tasks.resume(app.engine, record)
    app.tasks.pause(app.sessions, record)
    call = record.send(app.engine)
    app.drain()
    with app.engine.connect() as connection:
        assert app.tasks.resume(connection, record)
    app.drain()
    assert waits_for(app, call) == PAUSED


def test_async_binds_are_awaited(app):
    record = app.recorder()

    async def pause_and_resume():
        async with app.async_engine() as engine:
            await app.tasks.pause(engine, record, "why")
            async with engine.begin() as connection:
                return await app.tasks.resume(connection, record)

    assert asyncio.run(pause_and_resume()) is True


def test_a_paused_call_keeps_its_key_and_stays_parked_when_it_is_replaced(app):
    record = app.recorder()
    app.tasks.pause(app.engine, record)
    first = record.options(unique="key").send(app.engine, 1)
    app.drain()
    assert not record.options(unique="key").send(app.engine, 2).is_new
    assert record.options(unique="key", replace=True).send(app.engine, 3).ref == first.ref
    assert waits_for(app, first) == PAUSED
    app.tasks.resume(app.engine, record)
    app.drain()
    assert app.calls == [3]


@only_sqlite
def test_deadlines_hold_and_delays_and_sleeps_keep_their_times(app):
    record = app.recorder()
    flow = sleeper(app, None)
    flow.send(app.engine, 7)
    app.drain()
    for task in (record, flow):
        app.tasks.pause(app.engine, task)
    expiring = [record.options(expires=2).send(app.engine, "expiring") for _ in range(2)]
    record.options(delay=20).send(app.engine, "delayed")
    app.drain()
    drain_after(app, 3)
    assert {app.tasks.status(app.engine, call).state for call in expiring} == {"expired"}
    for task in (record, flow):
        app.tasks.resume(app.engine, task)
    assert drain_after(app, 0) == []
    assert drain_after(app, 8) == [7]
    assert drain_after(app, 10) == [7, "delayed"]


def test_a_pause_leaves_the_dependencies_of_a_call(app):
    record = app.recorder()
    first = app.recorder(name="first").options(delay=3600).send(app.engine, "first")
    app.tasks.pause(app.engine, record)
    record.send(app.engine, "plain")
    waiting = record.options(after=first).send(app.engine, "after")
    make_due(app, waiting)
    app.drain()
    assert waits_for(app, waiting) == f"the call {first.ref}"
    app.tasks.resume(app.engine, record)
    app.drain()
    assert app.calls == ["plain"]
    app.tasks.pause(app.engine, record)
    app.tasks.retry(app.engine, first)
    app.drain()
    assert waits_for(app, waiting) == PAUSED
    app.tasks.resume(app.engine, record)
    app.drain()
    assert app.calls == ["plain", "first", "after"]


def test_a_workflow_that_is_made_due_during_the_pause_keeps_its_wait(app):
    @app.task(name="record", atomic=False)
    def flow() -> None:
        app.calls.append(steps.wait("approval", "approved", timeout=3600))

    call = flow.send(app.engine)
    app.drain()
    app.tasks.pause(app.engine, flow)
    make_due(app, call)
    app.drain()
    assert "approved" in waits_for(app, call)
    app.tasks.signal(app.engine, "approved", "yes")
    app.drain()
    assert waits_for(app, call) == PAUSED
    app.tasks.resume(app.engine, flow)
    app.drain()
    assert app.calls == ["yes"]


def test_a_paused_call_can_be_cancelled_and_its_undos_wait(app):
    @app.task(name="record", atomic=False)
    def flow() -> None:
        steps.options(undo=lambda _: app.calls.append("undone")).run("book", lambda: None)
        steps.sleep("rest", 3600)

    with_undo = flow.send(app.engine)
    app.drain()
    app.tasks.pause(app.engine, flow)
    unstarted = flow.send(app.engine)
    app.drain()
    assert app.tasks.cancel_all(app.engine, task=flow) == 2
    assert deliveries(app) == 1
    assert app.tasks.status(app.engine, unstarted).state == "cancelled"
    assert waits_for(app, with_undo) == PAUSED
    app.tasks.resume(app.engine, flow)
    app.drain()
    assert app.calls == ["undone"]
    assert app.tasks.status(app.engine, with_undo).state == "cancelled"


@mysql_in_ci("app")
def test_a_paused_call_uses_no_rate_and_does_not_escape_it(app):
    record = app.recorder(limit=Limit(rate=2, period=3600))
    app.tasks.pause(app.engine, record)
    sent = record.send_many(app.engine, values(range(5)))
    app.drain()
    make_due(app, sent[-1])
    app.drain()
    app.tasks.resume(app.engine, record)
    app.drain()
    assert app.calls == [0, 1]


@only_sqlite
def test_a_call_that_was_paused_after_a_sleep_is_no_new_start(app):
    flow = sleeper(app, HOURLY)
    call = flow.send(app.engine, 1)
    app.drain()
    app.tasks.pause(app.engine, flow)
    assert drain_after(app, 11) == []
    make_due(app, call)
    app.drain()
    app.tasks.resume(app.engine, flow)
    assert drain_after(app, 0) == [1]


@mysql_in_ci("app")
def test_the_waiters_of_a_shared_limit_make_way_together(app):
    limit = Limit(rate=1, period=3600, name="shared")
    record = app.recorder(limit=limit)
    other = app.recorder(limit=limit, name="other")
    record.send(app.engine)
    first, *later = record.send_many(app.engine, values(range(20)))
    behind = other.send(app.engine, "other")
    app.drain()
    app.tasks.pause(app.engine, record)
    make_due(app, first)
    assert deliveries(app) == 1
    assert {waits_for(app, call) for call in later} == {PAUSED}
    assert waits_for(app, behind) == "its turn under the limit shared"


@mysql_in_ci("app")
def test_a_worker_wakes_the_calls_that_resume_has_missed(app):
    tasks = [app.recorder(name=name) for name in "abcd"]
    for task in tasks:
        app.tasks.pause(app.engine, task)
        task.send(app.engine, task.name)
    app.drain()
    stores = app.tasks.call_stores(app.engine)
    for name in "bd":
        stores.activity._database.write(operations.resume, stores.sql, pausing.key_of(name))
    app.drain()
    assert app.calls == ["b", "d"]


@only_sqlite
def test_a_pause_outlasts_the_parking_and_holds_for_a_task_that_the_worker_lacks(app):
    record = app.recorder()
    app.tasks.pause(app.engine, record)
    call = record.send(app.engine)
    without_task = app.next_release()
    without_task.drain()
    drain_after(without_task, backlog.PARKED_FOR[1] + 1)
    assert waits_for(app, call) == PAUSED


def test_a_pause_holds_under_all_names_of_a_task(app):
    old = app.recorder(name="old")
    app.tasks.pause(app.engine, old)
    old.send(app.engine, "old")
    new = app.next_release()
    record = new.recorder(former_names=["old"])
    record.send(app.engine, "new")
    new.drain()
    assert new.calls == []
    assert new.tasks.resume(app.engine, record)
    new.tasks.pause(app.engine, record)
    new.drain()
    assert new.calls == []
    assert new.tasks.resume(app.engine, "old")
    new.drain()
    assert new.calls == ["old", "new"]


def test_drain_in_a_test_leaves_paused_calls(each_app):
    app = each_app
    record = app.recorder()
    other = app.recorder(name="other")

    def test(session, drain):
        app.tasks.pause(session, record)
        call = record.send(session, "paused")
        other.send(session, "other")
        assert drain() == 1
        assert app.tasks.status(session, call).waits_for == PAUSED
        app.tasks.resume(session, record)
        assert drain() == 1

    in_test(app, test)
    assert app.calls == ["other", "paused"]


@only_sqlite
@pytest.mark.parametrize(
    ("task", "reason", "text"),
    [("recrod", "", "Did you mean 'record'"), (7, "", "a task or its name"), ("", "", "task"), ("record", 7, "reason")],
)
def test_wrong_arguments_are_refused(app, task, reason, text):
    app.recorder()
    with pytest.raises(qstore.InvalidInput, match=text):
        app.tasks.pause(app.engine, task, reason)


def test_explain_says_that_the_task_of_a_dependency_is_paused(app):
    first = app.recorder(queue="reports").send(app.engine)
    second = app.writer().options(after=first).send(app.engine, "second")
    app.tasks.pause(app.engine, "record", reason="the printer is broken")
    with qstore.open_view(app.engine) as view:
        found = view.explain(ref=second.ref)
    assert f"The call {first.ref} cannot start: the task 'record' is paused" in found.sentence
    assert found.command.endswith("resume PLACE --task record")


@pytest.mark.parametrize("has_turn", [True, False])
def test_a_worker_backs_off_only_while_another_one_parks_the_backlog(app, monkeypatch, has_turn):
    pauses = []
    monkeypatch.setattr(LimitLocks, "try_take", lambda *_: has_turn)
    give_way: Any = PausedTasks.give_way
    monkeypatch.setattr(PausedTasks, "give_way", lambda self, _: give_way(self, SimpleNamespace(pause=pauses.append)))
    app.recorder().send_many(app.engine, [{}, {}])
    app.tasks.pause(app.engine, "record")
    app.drain()
    assert len(pauses) == (0 if has_turn else 2)
