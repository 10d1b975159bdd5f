"""Schedules that are made at run time, in large numbers, beside open transactions, and on other stores."""

import re
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from types import SimpleNamespace

import pytest
from sqlalchemy import MetaData, create_engine, event, func, select
from sqlalchemy.orm import sessionmaker

import qstore
from qstore.calls.polling import Polls
from qstore.calls.schedules import ticks
from qstore.calls.schedules.keys import ScheduleId, first_due_keys
from qstore.calls.schedules.stored import Record, StoredSchedules
from qstore.explore.rows.runtime_schedules import matching
from qstore.tasks.schedules import at_run_time
from tests.support.conditions import wait_until
from tests.support.databases import for_worker
from tests.support.marks import MYSQL, exhaustive
from tests.support.processes import children
from tests.support.reads import work_of
from tests.tasks.kinds import mysql_in_ci
from tests.tasks.scheduling import at, new_waker, scheduled, send_ticks, set_clock

pytestmark = pytest.mark.slow

LONG_AGO = at("00:00", "2020-01-01")


def store(tasks, engine, numbers, next_tick, task="record"):
    fields = {"queue": "default", "every": 1e9, "next_tick": next_tick}
    records = {
        ScheduleId(task, str(n)): Record(message={"kind": task, "data": {"value": n}}, **fields) for n in numbers
    }
    StoredSchedules(tasks.localkv(engine)).move(records, [])


def application(engine, **options):
    tasks = qstore.Tasks(metadata := MetaData(), **options)
    record = tasks.task(name="record")(lambda value=None: value)
    return SimpleNamespace(engine=engine, metadata=metadata, tasks=tasks, record=record)


def work_of_poll(app):
    with app.engine.connect() as connection:
        stores = app.tasks.call_stores(connection)
        query = first_due_keys(stores.sql, app.tasks.stores.naming, app.tasks.registered)
        assert len(Polls(stores).poll(query).keys) == 1
        return work_of(connection, lambda: Polls(stores).poll(query))


@pytest.mark.parametrize("many", [2000, exhaustive(100_000)])
def test_an_idle_poll_is_one_statement_that_reads_no_more_beside_many_schedules(empty_engine, many):
    app, later, statements = application(empty_engine), at("00:00", "2100-01-01"), []
    app.metadata.create_all(empty_engine)
    store(app.tasks, empty_engine, range(100), later)
    beside_few = work_of_poll(app)
    store(app.tasks, empty_engine, range(100, many), later)
    assert 0 < work_of_poll(app) <= beside_few
    event.listen(empty_engine, "before_cursor_execute", lambda *args: statements.append(args[2]))
    (waker := new_waker(app))(empty_engine)
    statements.clear()
    waker(empty_engine)
    assert len([each for each in statements if not re.match("BEGIN|COMMIT|PRAGMA", each)]) == 1


@pytest.mark.parametrize("app", [MYSQL], indirect=True)
def test_a_poll_reads_no_keys_of_the_application(app):
    def put_keys(numbers):
        keys = [f"{prefix}:{number}" for prefix in ("cart", "user") for number in numbers]  # on both sides of qstore's
        app.tasks.localkv(app.engine).put_many(dict.fromkeys(keys, b""))

    for name in ("first", "record", "unscheduled"):
        app.recorder(name=name)
    store(app.tasks, app.engine, range(3), at("00:00", "2100-01-01"))
    put_keys(range(10))
    beside_few = work_of_poll(app)
    put_keys(range(10, 1000))
    assert 0 < work_of_poll(app) <= beside_few


def test_tasks_take_turns_and_the_worker_waits_as_long_as_a_batch_took(app, monkeypatch):
    now, send = [0], ticks.send_ticks

    def slowly(*args):
        now[0] += 3
        return send(*args)

    for name, value in {"BATCH": 2, "time": SimpleNamespace(monotonic=lambda: now[0]), "send_ticks": slowly}.items():
        monkeypatch.setattr(at_run_time, name, value)
    for name in "ab":
        store(app.tasks, app.engine, range(5), LONG_AGO, app.recorder(name=name).name)
    waker, sent = new_waker(app), []
    for pause in (0, 2, 1, 3):
        now[0] += pause
        waker(app.engine)
        sent.append("".join(each.payload["kind"] for each in app.waiting()))
    assert sent == ["aa", "aa", "aabb", "aabbaa"]


@mysql_in_ci("on_server")
def test_an_open_transaction_holds_back_only_its_schedules_and_groups(on_server):
    set_clock(app := on_server, "00:00")
    record = app.recorder(queue="orders", group="value")
    for key in ("a", "b1", "b2", "c", "d"):
        record.schedule(app.engine, key, every=60, arguments={"value": key[0]})
    with app.sessions.begin() as session:
        record.pause_schedule(session, "a")
        record.send(session, "b")
        record.schedule(session, "c", every=60, arguments={"value": "changed"})
        send_ticks(app, "00:01")
        assert scheduled(app, "orders") == [("d", "00:01")]
    send_ticks(app, "00:01")
    assert sorted(value for value, _ in scheduled(app, "orders")) == ["b", "b", "changed", "d"]


def test_the_worker_gives_way_to_a_transaction_that_has_its_group_and_needs_its_schedule(on_server, monkeypatch):
    set_clock(app := on_server, "00:00")
    record, send = app.recorder(queue="orders"), ticks.send_ticks
    record.schedule(app.engine, "a", every=60)
    monkeypatch.setattr(at_run_time, "send_ticks", lambda *args: app.calls.append("locked") or send(*args))
    with ThreadPoolExecutor() as pool, app.sessions.begin() as session:
        record.send(session)
        worker = pool.submit(send_ticks, app, "00:01")
        wait_until(lambda: app.calls)
        assert record.unschedule(session, "a")
        worker.result()
    assert (scheduled(app, "orders"), app.stored_keys()) == ([], [])


def work(ready, url):
    app, at_run_time.BATCH = application(for_worker(create_engine(url))), 10
    ready()
    app.tasks.worker(sessionmaker(app.engine)).run()


def test_three_workers_send_each_tick_once_despite_a_kill_and_changes(empty_engine):
    app, total, numbers = application(empty_engine), 600, count()
    app.metadata.create_all(empty_engine)
    store(app.tasks, empty_engine, range(total), LONG_AGO)
    (queue := app.tasks.repository(empty_engine, "default")).pause()

    def left_after_a_change():
        number = next(numbers) * 7 % total
        app.record.schedule(empty_engine, str(number), every=1e9, arguments={"value": number})
        with empty_engine.connect() as connection:
            return connection.scalar(select(func.count()).where(app.tasks.Schedule.last_call.is_(None)))

    with children(*[(work, empty_engine.url)] * 3) as workers:
        for worker in workers:
            worker.wait_until_ready()
            worker.go()
        wait_until(lambda: left_after_a_change() < total - 100)
        workers[0].kill()
        wait_until(lambda: left_after_a_change() == 0)
    assert sorted(each.payload["data"]["value"] for each in queue.peek(limit=2 * total)) == list(range(total))


@pytest.mark.timing
def test_schedules_work_in_localkv_v2_and_in_a_schema(empty_engine):
    if schema := "Jobs" if empty_engine.name == "postgresql" else None:
        with empty_engine.begin() as connection:
            connection.exec_driver_sql(f'CREATE SCHEMA "{schema}"')
    app = application(empty_engine, formats=["localkv.v2"], schema=schema)
    app.metadata.create_all(empty_engine)
    app.record.schedule(empty_engine, "a", every=0.01)
    wait_until(lambda: (new_waker(app)(empty_engine), app.tasks.sent(empty_engine))[1])
    with empty_engine.connect() as connection:
        assert connection.scalar(select(app.tasks.Schedule.last_call)) == "default:1"
    assert app.record.unschedule(empty_engine, "a")


def test_a_schedule_needs_the_tables_that_workers_poll(empty_engine):
    app = application(empty_engine)
    app.metadata.create_all(empty_engine)
    with empty_engine.begin() as connection:
        for table in ("calls", "parked", "starts", "steps", "signals"):
            connection.exec_driver_sql(f"DROP TABLE {app.tasks.stores.naming.name('activity', table)}")
    with pytest.raises(qstore.FormatError, match=r"activity\.v1\.1"):
        app.record.schedule(empty_engine, "a", every=60)


def test_a_view_and_the_application_list_the_same_schedules_beside_a_stray_key(empty_engine):
    app = application(empty_engine)
    app.metadata.create_all(empty_engine)
    for name in ("a", "a.b", "a:b"):
        store(app.tasks, empty_engine, range(3), LONG_AGO, name)
    app.tasks.localkv(empty_engine).put("qstore:scheduled:a", b"")
    expected = [(name, key) for name in ("a", "a.b", "a:b") for key in "012"]
    assert [(it.task, it.key) for it in app.tasks.find_schedules(empty_engine)] == expected
    with qstore.open_view(empty_engine) as view:
        [localkv] = view._choose("localkv", None)
        assert [(it["task"], it["key"]) for it in matching(localkv, None, "", size=2)] == expected


def test_find_schedules_returns_all_matches_unless_it_gets_a_limit(empty_engine):
    app = application(empty_engine)
    app.metadata.create_all(empty_engine)
    store(app.tasks, empty_engine, range(130), LONG_AGO, "a")
    assert len(app.tasks.find_schedules(empty_engine)) == 130
    assert len(app.tasks.find_schedules(empty_engine, limit=3)) == 3
