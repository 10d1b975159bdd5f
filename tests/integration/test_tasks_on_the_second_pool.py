"""Tasks, schedules and views on an engine take their connections from the second pool, as repositories do."""

import asyncio
import inspect
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import MetaData, NullPool, create_engine, event
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

import qstore
from qstore import migrate
from qstore.backends.database import mounted_pools
from tests.support.databases import async_url, empty_database
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.situations import disposed

pytestmark = pytest.mark.slow

metadata = MetaData()
tasks = qstore.Tasks(metadata)
ONE_CONNECTION = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 0.2}
REF = "default:1"


@tasks.task(keep_result=60, name="report")
def report() -> None: ...


tasks.schedule(report, every=3600, name="hourly")


OPERATIONS: dict[str, Callable[[Any], Any]] = {
    "Task.send": report.send,
    "Task.send_many": lambda bind: report.send_many(bind, [{}]),
    "Task.result": lambda bind: report.result(bind, REF, timeout=0),
    "Task.schedule": lambda bind: report.schedule(bind, "key", every=60),
    "Task.get_schedule": lambda bind: report.get_schedule(bind, "key"),
    "Task.pause_schedule": lambda bind: report.pause_schedule(bind, "key"),
    "Task.resume_schedule": lambda bind: report.resume_schedule(bind, "key"),
    "Task.run_schedule": lambda bind: report.run_schedule(bind, "key"),
    "Task.unschedule": lambda bind: report.unschedule(bind, "key"),
    "Tasks.find_schedules": tasks.find_schedules,
    "Tasks.unschedule_all": lambda bind: tasks.unschedule_all(bind, task=report),
    "Tasks.pause_schedule": lambda bind: tasks.pause_schedule(bind, "hourly"),
    "Tasks.resume_schedule": lambda bind: tasks.resume_schedule(bind, "hourly"),
    "Tasks.status": lambda bind: tasks.status(bind, REF),
    "Tasks.steps": lambda bind: tasks.steps(bind, REF),
    "Tasks.find": tasks.find,
    "Tasks.sent": tasks.sent,
    "Tasks.unreadable": tasks.unreadable,
    "Tasks.signal": lambda bind: tasks.signal(bind, "paid"),
    "Tasks.pause": lambda bind: tasks.pause(bind, report),
    "Tasks.resume": lambda bind: tasks.resume(bind, report),
    "Tasks.retry": lambda bind: tasks.retry(bind, REF),
    "Tasks.retry_all": lambda bind: tasks.retry_all(bind, task=report),
    "Tasks.cancel": lambda bind: tasks.cancel(bind, REF),
    "Tasks.cancel_all": lambda bind: tasks.cancel_all(bind, task=report),
    "Tasks.localkv": lambda bind: tasks.localkv(bind).get("key"),
    "Tasks.repository": lambda bind: tasks.repository(bind, "default").peek(),
}
INTERNAL = {"Tasks.call_stores", "Tasks.calls_on"}

on_servers = pytest.mark.parametrize("url", [POSTGRESQL, MYSQL], indirect=True)


@pytest.fixture(params=["sqlite", POSTGRESQL, MYSQL])
def url(request, tmp_path):
    with empty_database(request.param, tmp_path / "shop.sqlite") as engine:
        metadata.create_all(engine)
        yield engine.url


@pytest.fixture
def engine(url):
    with disposed(create_engine(url, **ONE_CONNECTION)) as engine:
        yield engine


def test_each_method_that_takes_a_bind_is_listed():
    found = set()
    for kind in (qstore.Task, qstore.Tasks):
        for name, method in inspect.getmembers(kind, inspect.isfunction):
            if not name.startswith("_") and "bind" in inspect.signature(method).parameters:
                found.add(f"{kind.__name__}.{name}")
    assert found == OPERATIONS.keys() | INTERNAL


@pytest.mark.parametrize("make_bind", [lambda engine: engine, sessionmaker], ids=["engine", "sessionmaker"])
def test_no_operation_waits_for_the_connection_of_a_request(engine, make_bind):
    bind = make_bind(engine)
    with engine.connect():
        for operation in OPERATIONS.values():
            with suppress(qstore.NotFinished):
                operation(bind)
        with qstore.open_view(bind) as view:
            assert view.explain(ref=REF).data["call_state"] == "cancelled"
            assert view.engine is engine


@pytest.mark.parametrize("make_bind", [lambda engine: engine, async_sessionmaker], ids=["engine", "sessionmaker"])
def test_no_async_operation_waits_for_the_connection_of_a_request(url, make_bind):
    engine = create_async_engine(async_url(url), **ONE_CONNECTION)
    bind = make_bind(engine)

    async def request():
        try:
            async with engine.connect():
                for operation in OPERATIONS.values():
                    with suppress(qstore.NotFinished):
                        await operation(bind)
                return await tasks.status(bind, REF)
        finally:
            await engine.dispose()

    assert asyncio.run(request()).state == "cancelled"


def test_a_send_is_one_transaction_in_which_the_listeners_of_the_sessionmaker_run(engine, url):
    sessions = sessionmaker(engine)

    @event.listens_for(sessions, "before_commit")
    def refuse(session):
        assert len(tasks.find(session)) == 1
        raise LookupError

    with pytest.raises(LookupError):
        report.send(sessions)
    tasks.localkv(engine).put("key", b"value")  # on MySQL, this needs the connection in AUTOCOMMIT again

    other = create_engine(url, poolclass=NullPool)
    assert tasks.find(other) == []
    assert tasks.localkv(other).get("key") == b"value"


def test_a_sessionmaker_that_is_bound_to_a_connection_stays_on_it(engine):
    with engine.connect() as connection, connection.begin() as transaction:
        sessions = sessionmaker(connection)
        report.send(sessions)
        assert len(tasks.find(sessions)) == 1
        transaction.rollback()
    assert tasks.find(engine) == []


def test_migrations_and_doctor_stay_on_the_pool_of_the_application(engine):
    connections = []
    event.listen(engine, "connect", lambda connection, _: connections.append(connection))
    migrate.current(engine, naming=tasks.stores.naming)
    migrate.check(engine, naming=tasks.stores.naming)
    qstore.doctor(engine)
    assert len(connections) == 1


@on_servers
def test_an_operation_takes_an_idle_connection_if_the_server_refuses_a_new_one(engine, url, monkeypatch):
    monkeypatch.setattr(mounted_pools, "LONGEST_REFUSAL", 3600)
    engine.connect().close()
    unknown = f"unknown_{uuid4().hex}"

    @event.listens_for(engine, "do_connect")
    def refuse(_dialect, _entry, _arguments, parameters):
        parameters["user"] = unknown

    assert tasks.status(engine, report.send(engine)).state == "queued"
    assert engine.pool.checkedin() == 1


@pytest.mark.parametrize("url", [MYSQL], indirect=True)
@pytest.mark.parametrize("setting", ["completion_type = 'CHAIN'", "sql_safe_updates = 1"])
def test_the_settings_of_the_applications_sessions_do_not_change_operations(url, setting):
    with disposed(create_engine(url, connect_args={"init_command": f"SET {setting}"})) as engine:
        kv = tasks.localkv(engine)
        for number in range(8):
            kv.put(f"key {number}", b"value")
        report.send(engine)
        assert len(tasks.stores.localqueue(engine, name="default").receive(5)) == 1
        kv.put("key 8", b"value")
        assert len(tasks.localkv(create_engine(url, poolclass=NullPool)).scan_prefix("key ").items) == 9
