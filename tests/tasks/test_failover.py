"""Workers whose server is replaced, or whose connections stop answering.

`tests/mysql_servers/test_outages.py` has the restarts and the silent servers of MySQL.
"""

import asyncio
import sys
import threading
import time
from contextlib import ExitStack
from typing import Any

import pytest
from sqlalchemy import Column, Integer, MetaData, Table, Text, create_engine, insert, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import qstore
from qstore.backends.postgresql.listener import Listener
from qstore.tasks.schedules.in_code import Ticker
from qstore.worker.store.pauses import ActivityStatus
from qstore.worker.store.queue import Queue
from tests.support import postgres
from tests.support.application import Application, Note
from tests.support.conditions import wait_until
from tests.support.proxy import start_proxy
from tests.support.replicas import replicas
from tests.tasks.kinds import not_on_mysql
from tests.tasks.running import running

pytestmark = pytest.mark.slow


def application(metadata, effects, name):
    """Return tasks in a queue, an ordered queue and a schedule. `name`: "sync" or "async"."""
    tasks = qstore.Tasks(metadata, queues=[name], ordered_queues=[f"{name}_ordered"])
    pause = text("SELECT pg_sleep(0.02)")

    def write(session: Session, kind: str, number: int) -> None:
        session.execute(insert(effects).values(kind=kind, number=number))
        session.execute(pause)

    async def write_async(session: AsyncSession, kind: str, number: int) -> None:
        await session.run_sync(write, kind, number)

    function = write if name == "sync" else write_async
    kinds: Any = {"plain": {}, "ordered": {"queue": f"{name}_ordered"}, "slow": {"atomic": False}}
    for kind, options in kinds.items():
        tasks.task(name=kind, retry_delay=0.1, **options)(function)
    tasks.schedule(tasks["plain"], name=name, every=0.5, arguments={"kind": f"{name} tick", "number": 0})
    return tasks


@pytest.mark.exhaustive_if(fault="freeze")
@pytest.mark.timing
@pytest.mark.skipif(sys.platform != "linux", reason="it finds the processes of the server in /proc")
@pytest.mark.parametrize("fault", ["crash", "freeze"])
def test_queues_and_schedules_go_on_after_a_failover(fault):
    """With the default limits."""
    metadata, count = MetaData(), 60
    effects = Table(
        "effects", metadata, Column("id", Integer, primary_key=True), Column("kind", Text), Column("number", Integer)
    )
    applications = {name: application(metadata, effects, name) for name in ("sync", "async")}
    kinds = [f"{name} {task}" for name in applications for task in ("plain", "ordered", "slow")]

    def send(numbers):
        engine = qstore.open_engine(url)
        metadata.create_all(engine)
        for number in numbers:
            with Session(engine) as session, session.begin():
                for kind in kinds:
                    applications[kind.split()[0]][kind.split()[1]].send_on_commit(session, kind, number)
        engine.dispose()

    def numbers(kind):
        return [it for (it,) in standby.rows(f"SELECT number FROM effects WHERE kind = '{kind}' ORDER BY id")]

    def ticks():
        return [len(numbers(f"{name} tick")) for name in applications]

    with replicas() as (primary, standby, url), ExitStack() as workers:
        send(range(count))
        for tasks, driver in zip(applications.values(), ("psycopg", "asyncpg"), strict=True):
            workers.enter_context(running(tasks, url.set(drivername=f"postgresql+{driver}"), concurrency=2))
        wait_until(lambda: all(map(numbers, kinds)))
        getattr(primary, fault)()
        ends = time.monotonic() + 90
        standby.rows("SELECT pg_promote()")
        before = ticks()
        send(range(count, count + 3))
        while not (
            all(len(numbers(it)) >= count + 3 for it in kinds) and all(map(int.__gt__, ticks(), before, strict=True))
        ):
            assert time.monotonic() < ends, f"{[(it, len(numbers(it))) for it in kinds]}, ticks: {before}, {ticks()}"
            time.sleep(0.5)
        workers.close()
        for kind in kinds:
            assert (numbers(kind) if "ordered" in kind else sorted(numbers(kind))) == list(range(count + 3)), kind


@pytest.fixture
def impatient(monkeypatch):
    for name, value in {"RESPONSE_TIMEOUT": 1.5, "CHECK_AFTER": 0.05, "INTERVAL": 0.05}.items():
        monkeypatch.setattr(f"qstore.worker.background.failover.{name}", value)


@pytest.mark.usefixtures("impatient")
def test_the_slow_statement_of_a_task_has_no_limit(on_server):
    @on_server.task(max_attempts=1)
    def slow(session: Session) -> None:
        session.execute(text("SELECT sleep(2)" if on_server.engine.name == "mysql" else "SELECT pg_sleep(2)"))

    slow.send(on_server.engine)
    assert (on_server.drain(), on_server.reasons()) == (1, [])


@not_on_mysql("on_server", "see tests/mysql_servers/test_outages.py")
@pytest.mark.timing
@pytest.mark.usefixtures("impatient")
def test_an_ack_in_a_session_and_a_schedule_end_their_silent_connections(on_server):
    """The server still has the sessions, as when a firewall drops them."""
    attempts = []

    def has_ticked():
        app.clock.advance(0.05)
        return len(app.calls) > 2

    with start_proxy(on_server.engine.url) as proxy:
        app = Application(create_engine(proxy.url), on_server.clock, is_async=on_server.is_async)

        @app.task(retry_delay=0)
        def write(session: Session) -> None:
            session.execute(text("SELECT 1"))
            attempts.append(None)
            if len(attempts) == 1:
                proxy.silence()
            else:
                session.add(Note(text="written"))

        app.recorder(every=0.05, queue="reports")
        with app.running(visibility=5):
            wait_until(has_ticked)  # no time limit covers the statements with which SQLAlchemy sets up a new engine
            write.send(on_server.engine)
            wait_until(on_server.notes)
            app.calls.clear()
            wait_until(has_ticked)
        app.engine.dispose()
    assert len(attempts) >= 2  # an idle connection that was silenced can cost another attempt
    assert on_server.notes() == ["written"]


@pytest.mark.postgresql
def test_the_listener_does_not_wait_for_a_silent_server_when_it_closes_its_connection(monkeypatch):
    """Otherwise it wakes no call ever again, and each message of a group waits for the end of a claim's wait."""
    monkeypatch.setattr(Listener, "linger", 2)

    async def wait_once(proxy):
        engine = create_async_engine(proxy.url.set(drivername="postgresql+asyncpg"))
        await qstore.AsyncLocalQueueRepository(engine).receive(wait=2)
        await engine.dispose()
        listener = Listener.of(engine.sync_engine)
        wait_until(lambda: not listener.has_calls)
        proxy.silence()
        wait_until(lambda: not listener._is_running.locked())

    url = postgres.empty_database()
    qstore.LocalQueueRepository.open(url).close()
    with start_proxy(url) as proxy:
        asyncio.run(wait_once(proxy))


@pytest.mark.parametrize(("owner", "method"), [(Queue, "ack"), (Ticker, "__call__"), (ActivityStatus, "poll")])
def test_a_worker_is_not_healthy_while_a_part_of_it_is_stuck(app, monkeypatch, owner, method):
    is_stuck, goes_on, original = threading.Event(), threading.Event(), getattr(owner, method)

    def hang(*arguments):
        if owner is not ActivityStatus or threading.current_thread().name == "qstore-activity":
            is_stuck.set()
            goes_on.wait()
        return original(*arguments)

    monkeypatch.setattr(owner, method, hang)
    monkeypatch.setattr("qstore.worker.loop.HEALTHY_FOR", 2)
    monkeypatch.setattr("qstore.worker.background.renewal.CHECK_INTERVAL", 0)
    app.recorder().send(app.engine)
    with running(app.tasks, app.engine.url, concurrency=2, queues=["default"]) as worker:
        try:
            assert is_stuck.wait(60)
            wait_until(
                lambda: (
                    not worker.is_healthy and time.monotonic() - worker._worker_loop.queues[0].consumer.answered_at < 2
                )
            )
        finally:
            goes_on.set()
        wait_until(lambda: worker.is_healthy)
