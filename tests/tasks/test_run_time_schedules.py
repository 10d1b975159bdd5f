"""Schedules that are made at run time: changing and reading them, and their ticks."""

import asyncio
import json
import threading
from contextlib import contextmanager
from dataclasses import asdict
from typing import Any

import pytest
from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import qstore
from qstore import InvalidInput
from tests.support.application import BOTH_KINDS, Note, message, refusing
from tests.support.conditions import wait_until
from tests.tasks.kinds import mysql_in_ci
from tests.tasks.scheduling import CLOCK_CHANGES, LONG_CRON, Bound, at, scheduled, send_ticks, set_clock

pytestmark = pytest.mark.slow


@pytest.fixture
def app(each_app):
    set_clock(each_app, "00:00:30")
    return each_app


def test_a_worker_sends_the_tick_of_a_new_schedule_and_no_drain_does(app):
    record = Bound(app, app.recorder())
    status = record.schedule("a", cron="0 9 * * *", timezone="Europe/Berlin", arguments={"value": None})
    definition = "0 9 * * *", None, "Europe/Berlin", {"value": None}
    assert status == qstore.ScheduleStatus("record", "a", *definition, False, at("08:00"), None, None)
    assert (record.get_schedule("a"), record.get_schedule("b")) == (status, None)
    set_clock(app, "08:00")
    with app.sessions.begin() as session:
        assert app.tasks.drain(session) == 0
    assert app.drain() == 0
    with app.running():
        wait_until(lambda: app.calls == [None])
        record.schedule("b", every=60, arguments={"value": 2})
        set_clock(app, "08:01")
        wait_until(lambda: app.calls == [None, 2])
    assert app.tasks.status(app.engine, record.get_schedule("a").last_call).state == "succeeded"


@pytest.mark.parametrize("each_app", ["sqlite"], indirect=True)
@pytest.mark.parametrize("other_queue", ["reports", "default"])
def test_a_part_of_a_worker_sends_ticks_after_another_part_has_stopped(app, other_queue):
    record = app.recorder()
    worker = app.tasks.worker(app.sessions)
    staying = worker.only(["default"])
    leaving = worker.only([other_queue])
    staying_thread = threading.Thread(target=staying.run)
    leaving_thread = threading.Thread(target=leaving.run)
    staying_thread.start()
    try:
        wait_until(lambda: staying.is_healthy)
        leaving_thread.start()
        wait_until(lambda: leaving.is_healthy)
        leaving.stop()
        leaving_thread.join()

        record.schedule(app.engine, "a", every=60, arguments={"value": "tick"})
        set_clock(app, "00:01:30")

        wait_until(lambda: app.calls == ["tick"])
    finally:
        leaving.stop()
        staying.stop()
        staying_thread.join()


def test_a_schedule_commits_with_the_callers_transaction_and_its_key_belongs_to_its_task(app):
    record, other = app.recorder(), app.recorder(name="other")

    async def change():
        async with app.async_engine() as engine, AsyncSession(engine) as session:
            await record.schedule(session, "lost", every=60)
            await session.rollback()
            await record.schedule(session, "é" * 128, every=60)
            await session.commit()

    asyncio.run(change())
    with app.engine.connect() as connection:
        other.schedule(connection, "é" * 128, every=5)
        connection.commit()
        assert app.tasks.unschedule_all(connection, task=record) == 1
    assert [(it.task, it.every) for it in app.tasks.find_schedules(app.engine)] == [("other", 5), ("record", 60)]


def test_wrong_input_leaves_the_transaction_usable(app):
    record = app.recorder()
    wrong: list[Any] = [
        {"key": ""},
        {"key": 7},
        {"key": "é" * 129},
        {"every": None},
        {"cron": "@daily"},
        {"timezone": "UTC"},
    ]
    wrong += [{"arguments": each} for each in ([1], {"other": 1}, {"value": object()}, {"value": "x" * (2**21 - 56)})]
    with app.sessions.begin() as session:
        for options in wrong:
            with pytest.raises(InvalidInput):
                record.schedule(session, **{"key": "a", "every": 60} | options)
        with pytest.raises(InvalidInput, match="bytes too long"):
            app.recorder(name=":" * 100).schedule(session, "k" * 200, every=60)
        with pytest.raises(InvalidInput, match=r"cron.*at most 1,?000 bytes"):
            record.schedule(session, "a", cron=LONG_CRON)
        with pytest.raises(InvalidInput, match="found none for 'a'"):
            record.run_schedule(session, "a")
        with pytest.raises(InvalidInput, match="task or prefix"):
            app.tasks.unschedule_all(session)
        session.add(Note(text="kept"))
    assert (app.notes(), app.stored_keys()) == (["kept"], [])


def test_a_name_that_two_tasks_of_one_localkv_share_gets_no_schedule(app):
    record = app.recorder()
    qstore.Tasks(app.base, queues=["other"]).task(name="record")(lambda: None)
    with pytest.raises(InvalidInput, match="another Tasks"):
        record.schedule(app.engine, "a", every=60)


def test_replacing_keeps_the_pause_the_last_call_and_a_due_tick_and_repeats_no_tick(app):
    record = Bound(app, app.recorder())
    record.schedule("a", cron="@daily", timezone="Asia/Tokyo")
    assert record.schedule("a", every=60).timezone is None
    set_clock(app, "00:01:10")
    assert record.schedule("a", every=3600, arguments={"value": "new"}).next_tick == at("00:01")
    send_ticks(app, "00:01:10")
    assert scheduled(app) == [("new", "00:01")]
    set_clock(app, "00:00:50")
    status = record.schedule("a", every=60)
    assert (status.next_tick, status.last_call) == (at("00:02"), f"default:{app.waiting()[0].id}")
    assert app.stored_keys().count("qstore:due:record:2031-01-06T00:02:00.000000:a") == len(app.stored_keys()) - 1 == 1
    record.pause_schedule("a")
    assert record.schedule("a", every=5).is_paused


def test_pausing_resuming_and_removing_say_whether_they_changed_anything(app):
    record = Bound(app, app.recorder())
    assert [record.pause_schedule("a"), record.resume_schedule("a"), record.unschedule("a")] == [False] * 3
    record.schedule("a", every=60)
    assert [record.resume_schedule("a"), record.pause_schedule("a"), record.pause_schedule("a")] == [False, True, False]
    send_ticks(app, "00:05")
    assert (record.get_schedule("a").next_tick, record.resume_schedule("a")) == (None, True)
    send_ticks(app, "00:05:59")
    send_ticks(app, "00:06")
    assert record.unschedule("a") is True
    assert (scheduled(app), app.stored_keys()) == ([(None, "00:06")], [])


def test_a_task_changes_its_own_schedule(app):
    @app.task()
    def slow_down(session: Session) -> None:
        slow_down.schedule(session, "a", every=3600)

    slow_down.schedule(app.engine, "a", every=60)
    send_ticks(app, "00:01")
    assert (app.drain(), slow_down.get_schedule(app.engine, "a").next_tick) == (1, at("01:00"))


def test_running_a_schedule_moves_no_tick_and_holds_none_back(app):
    record = Bound(app, app.recorder())
    status = record.schedule("a", every=60, arguments={"value": at("09:00")})
    assert app.tasks.status(app.engine, record.run_schedule("a")).state == "queued"
    assert record.get_schedule("a") == status
    send_ticks(app, "00:01")
    record.pause_schedule("a")
    record.run_schedule("a")
    with app.sessions.begin() as session:
        app.tasks.drain(session)
    assert app.calls == [at("09:00")] * 3


def test_schedules_are_found_and_removed_by_task_and_prefix(app, monkeypatch):
    monkeypatch.setattr("qstore.tasks.schedules.queries.BATCH", 2)
    ids, tasks = [(task, key) for task in ("a", "a%3A", "a2", "a:") for key in ("%", "u", "u:1")], Bound(app, app.tasks)
    for name, key in reversed(ids):
        (app.tasks.lookup(name) or app.recorder(name=name)).schedule(app.engine, key, every=60)

    def found(**conditions):
        return [(each.task, each.key) for each in tasks.find_schedules(**conditions)]

    assert (found(), found(limit=4), found(prefix="%")) == (ids, ids[:4], ids[::3])
    assert (found(task="a:"), found(task=app.tasks["a"], prefix="u")) == (ids[9:], ids[1:3])
    send_ticks(app, "00:01")
    assert len(scheduled(app)) == 12
    assert [tasks.unschedule_all(task="a"), tasks.unschedule_all(prefix="u")] == [3, 6]
    assert (found(), len(app.stored_keys())) == (ids[3::3], 6)


@mysql_in_ci("each_app")
@pytest.mark.timing
def test_the_mapped_class_has_the_fields_of_the_status_and_joins(app):
    record, schedule, call = app.recorder(name="a:%3A"), app.tasks.Schedule, app.tasks.Call
    app.tasks.localkv(app.engine).put("binary", b"\xff")
    record.schedule(app.engine, "n:1", every=0.7, arguments={"value": 7})
    record.schedule(app.engine, "n:2", cron="* * * * *", timezone="Asia/Tokyo")
    send_ticks(app, "00:01")
    record.pause_schedule(app.engine, "n:2")
    with app.sessions() as session:
        session.add(Note(text="n:1"))
        rows = session.scalars(select(schedule).order_by(schedule.key))
        for row, status in zip(rows, map(asdict, app.tasks.find_schedules(session)), strict=True):
            assert {name: getattr(row, name) for name in status} == status
        query = select(Note.text, call.state).join_from(Note, schedule, schedule.key == Note.text)
        query = query.join(call, call.ref == schedule.last_call).where(schedule.arguments["value"] == 7)
        assert session.execute(query.where(~schedule.is_paused)).all() == [("n:1", "queued")]
        assert "n:2" in session.scalars(select(schedule.key).where(schedule.last_tick == at("00:01"))).all()


@mysql_in_ci("each_app")
def test_a_tick_is_sent_only_together_with_the_move_of_its_schedule(app, caplog):
    app.recorder().schedule(app.engine, "a", every=60)
    with refusing(app.engine, "INSERT", app.tasks.stores.KvEntry.__table__):
        send_ticks(app, "00:01")
    assert (scheduled(app), "the schedules of record have failed" in caplog.text) == ([], True)
    send_ticks(app, "00:01")
    assert scheduled(app) == [(None, "00:01")]


@mysql_in_ci("each_app")
@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_only_the_latest_tick_is_sent_and_none_while_the_previous_call_can_run(app, queue):
    record = app.recorder(queue=queue, expires=90)
    record.schedule(app.engine, "a", every=60)
    send_ticks(app, "00:07:10")
    send_ticks(app, "00:08")
    assert record.get_schedule(app.engine, "a").last_tick == at("00:08")
    send_ticks(app, "00:09")
    assert scheduled(app, queue) == [(None, "00:07"), (None, "00:09")]


def test_a_repeated_hour_has_one_tick(app):
    set_clock(app, "00:00", "2031-10-26")
    app.recorder().schedule(app.engine, "a", cron="30 2 * * *", timezone="Europe/Berlin")
    send_ticks(app, "00:30", "2031-10-26")
    [status] = app.tasks.find_schedules(app.engine)
    assert (scheduled(app), status.next_tick) == ([(None, "00:30")], at("01:30", "2031-10-27"))


@pytest.mark.parametrize(("zone", "cron", "before", "after", "latest", "following"), CLOCK_CHANGES)
def test_ticks_go_on_after_clocks_change_at_an_unusual_time(app, zone, cron, before, after, latest, following):
    set_clock(app, *reversed(before.split()))
    app.recorder().schedule(app.engine, "a", cron=cron, timezone=zone)
    send_ticks(app, *reversed(after.split()))
    [status] = app.tasks.find_schedules(app.engine)
    assert scheduled(app) == [(None, latest[11:])]
    assert f"{status.next_tick:%F %R}" == following


def test_a_stored_expression_beyond_the_limit_goes_on_ticking(app, monkeypatch):
    record = app.recorder()
    with monkeypatch.context() as patch:
        patch.setattr("qstore.tasks.sending.scheduling.LONGEST_CRON", len(LONG_CRON))
        record.schedule(app.engine, "a", cron=LONG_CRON)
    assert record.pause_schedule(app.engine, "a")
    assert record.resume_schedule(app.engine, "a")
    send_ticks(app, "00:01")
    assert scheduled(app) == [(None, "00:01")]


def test_around_send_surrounds_only_schedule_and_its_headers_are_stored(app):
    class Tenant(qstore.Middleware):
        @contextmanager
        def around_send(self, sending):
            app.calls.append(sending.is_delayed)
            sending.headers["tenant"] = "acme"
            yield

    app.tasks.add_middleware(Tenant())
    look = Bound(app, app.task(name="look")(lambda: app.calls.append((message().headers, message().scheduled_for))))
    look.schedule("a", every=60)
    look.run_schedule("a")
    send_ticks(app, "00:01:10")
    app.drain()
    assert app.calls == [True, ({"tenant": "acme"}, at("00:00:30")), ({"tenant": "acme"}, at("00:01"))]


def test_a_tick_has_the_present_options_of_its_task(app):
    app.recorder().schedule(app.engine, "a", every=60, arguments={"value": 7})
    (second := app.next_release()).recorder(queue="orders", group="value", expires=5, keep_arguments=False)
    send_ticks(second, "00:01", queues=["default"])
    send_ticks(second, "00:02")
    [call] = app.waiting("orders")
    assert (call.group_id, call.payload["keep_arguments"]) == ("7", False)
    assert call.payload["expires_at"] == at("00:02:05").timestamp()
    send_ticks(app, "00:03")
    assert app.waiting()[0].payload.keys() == {"kind", "data", "scheduled_for"}


def test_the_schedules_of_an_unknown_task_stay_due_and_former_names_count(app):
    app.recorder().schedule(app.engine, "a", every=60)
    send_ticks(second := app.next_release(), "00:01")
    renamed = Bound(app, second.recorder(name="renamed", former_names=["record"]))
    assert (scheduled(app), renamed.get_schedule("a").next_tick) == ([], at("00:01"))
    send_ticks(second, "00:01")
    renamed.run_schedule("a")
    assert [each.payload["kind"] for each in app.waiting()] == ["renamed"] * 2
    assert renamed.pause_schedule("a")
    [old] = second.tasks.find_schedules(app.engine, task="renamed")
    assert asdict(renamed.schedule("a", every=60)) == asdict(old) | {"task": "renamed"}
    assert app.stored_keys() == ["qstore:scheduled:renamed:a"]


def test_arguments_that_no_longer_fit_are_sent(app):
    app.recorder(queue="orders", group="value").schedule(app.engine, "a", every=60, arguments={"value": 7})
    (second := app.next_release()).task(name="record", queue="orders", group="user")(lambda user: user)
    send_ticks(second, "00:01")
    second.drain()
    assert [(each.group_id, each.payload["data"]) for each in app.waiting("orders")] == [("7", {"value": 7})]


def test_a_tick_that_cannot_be_sent_is_logged_stays_due_and_holds_back_no_other(app, caplog):
    record, localkv = app.recorder(queue="orders"), app.tasks.localkv(app.engine)
    for key, value in {"large": "x" * 2**21, "malformed": 1, "sound": 2}.items():
        record.schedule(app.engine, key, every=60, arguments={"value": value})
    localkv.put("qstore:scheduled:record:malformed", b"[")
    (second := app.next_release()).recorder()
    send_ticks(second, "00:01")
    assert (scheduled(app), record.get_schedule(app.engine, "large").next_tick) == ([(2, "00:01")], at("00:01"))
    assert all(f"schedule '{key}' of record has failed" in caplog.text for key in ("large", "malformed"))
    assert app.tasks.unschedule_all(app.engine, task=record) == 3
    send_ticks(second, "00:01")
    assert app.stored_keys() == []


def test_fields_of_later_versions_are_kept(app):
    record, localkv, key = app.recorder(), app.tasks.localkv(app.engine), "qstore:scheduled:record:a"
    record.schedule(app.engine, "a", every=60)
    localkv.put(key, json.dumps(json.loads(localkv.get(key)) | {"later": 1}).encode())
    send_ticks(app, "00:01")
    record.schedule(app.engine, "a", every=5)
    assert json.loads(localkv.get(key))["later"] == 1


def test_the_methods_neither_list_nor_change_a_schedule_in_code(app):
    record = app.recorder(every=60)
    app.tasks.schedules.periodic("default")[0](app.engine)
    assert (app.tasks.find_schedules(app.engine), record.unschedule(app.engine, "record")) == ([], False)
    assert app.tasks.unschedule_all(app.engine, task=record) == 0
    assert sorted(app.stored_keys()) == ["qstore:schedule-message:record", "qstore:schedule:record"]


def test_a_schedule_that_was_removed_from_the_code_expires_unless_a_worker_takes_its_tick(app, caplog):
    app.recorder(every=60)
    [ticker], second, localkv = (
        app.tasks.schedules.periodic("default"),
        app.next_release(),
        app.tasks.localkv(app.engine),
    )
    ticker(app.engine)

    def expiries():
        return [localkv.get_entry(key).expires_at for key in app.stored_keys()]

    send_ticks(second, "01:00:59")
    send_ticks(second, "01:01", queues=["reports"])
    send_ticks(app, "01:01")
    assert expiries() == [None, None]
    send_ticks(second, "01:01")
    send_ticks(second, "03:00")
    assert expiries() == [at("01:01", "2031-01-13").timestamp() * 1000] * 2
    assert caplog.text.count("schedule record: this worker lacks it") == 1
    ticker(app.engine)
    assert expiries() == [None, None]


@pytest.mark.parametrize("name", ["a_new_name", "the_new_name"])
@pytest.mark.parametrize("before", ["nothing", "a due tick", "an old worker", "a pause"])
def test_a_moved_schedule_that_old_code_makes_again_ticks_once_as_last_written(app, name, before):
    old, second = app.recorder(), app.next_release()
    new = second.recorder(name=name, former_names=["record"])
    new.schedule(app.engine, "a", every=60, arguments={"value": "earlier"})
    if before == "a pause":
        new.pause_schedule(app.engine, "a")
    if before == "a due tick":
        set_clock(app, "00:01:10")
    old.schedule(app.engine, "a", every=60, arguments={"value": "later"})
    if before == "an old worker":
        send_ticks(app, "00:01")
    for _ in range(2):
        shown = new.get_schedule(app.engine, "a")
        send_ticks(second, "00:01:20")
        assert shown.arguments == {"value": "later"}
    assert scheduled(app) == ([] if before == "a pause" else [("later", "00:01")])
    [left] = second.tasks.find_schedules(app.engine)
    assert left.next_tick == (None if before == "a pause" else at("00:02"))
    assert new.unschedule(app.engine, "a")
    assert app.stored_keys() == []
