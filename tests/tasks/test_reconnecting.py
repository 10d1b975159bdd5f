"""An operation on an engine connects again after the server has ended the sessions of the pool."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from sqlalchemy import StaticPool, create_engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker
from sqlalchemy.util import greenlet_spawn

from qstore import Middleware, NotFinished, Sending, StoreBusy
from qstore.backends.backend import backend_of
from qstore.backends.binds import reading
from tests.support import mysql, postgres
from tests.support.application import Application
from tests.support.conditions import wait_until
from tests.support.databases import async_url
from tests.tasks.kinds import mysql_in_ci

pytestmark = [pytest.mark.slow, mysql_in_ci("on_server")]

LOST = (StoreBusy, DBAPIError)
"""The errors for a lost connection. Which one is raised depends on the database and the isolation level."""


class Client:
    """An application's engine, sync or async. The test can end the sessions of this engine."""

    def __init__(self, app: Application, runner: asyncio.Runner, **options: Any) -> None:
        self._runner = runner
        self._url = app.engine.url
        self._other_sessions = self._sessions()  # one of them sets the server's clock
        if app.is_async:
            self.engine: Any = create_async_engine(async_url(self._url), **options)
            self.sessions: Any = async_sessionmaker(self.engine)
        else:
            self.engine = create_engine(self._url, **options)
            self.sessions = sessionmaker(self.engine)

    def finish(self, result: Any) -> Any:
        """Return the result of an operation. On an async engine, await it."""
        return self._runner.run(result) if asyncio.iscoroutine(result) else result

    def end_sessions(self) -> None:
        """End the sessions that have begun since the engine was created, as a restart of the server does."""
        ending = self._sessions() - self._other_sessions
        assert ending
        for session in ending:
            if self._url.get_backend_name() == "mysql":
                mysql.rows(mysql.server(), f"KILL {session}")
            else:
                with postgres.connect(self._url) as connection:
                    connection.execute("SELECT pg_terminate_backend(%s)", [session])
        wait_until(lambda: ending.isdisjoint(self._sessions()))

    def _sessions(self) -> set[int]:
        if self._url.get_backend_name() == "mysql":
            return set(mysql.statements_on(self._url))
        query = "SELECT pid FROM pg_stat_activity WHERE datname = %s AND backend_type = 'client backend'"
        with postgres.connect(postgres.server()) as connection:
            return {pid for [pid] in connection.execute(query, [self._url.database])}


class Outages(Middleware):
    """Counts the sends, and ends the engine's sessions in the first `count` of them, before the write or after it."""

    def __init__(self, client: Client, count: int, *, is_after_write: bool = False) -> None:
        self._client = client
        self._count = count
        self._is_after_write = is_after_write
        self.sends = 0

    @contextmanager
    def around_send(self, sending: Sending) -> Iterator[None]:
        self.sends += 1
        is_hit = self.sends <= self._count
        if is_hit and not self._is_after_write:
            self._client.end_sessions()
        yield
        if is_hit and self._is_after_write:
            self._client.end_sessions()


@pytest.fixture(params=[pytest.param("READ COMMITTED", marks=pytest.mark.exhaustive), "AUTOCOMMIT", None])
def client(on_server: Application, request: pytest.FixtureRequest) -> Iterator[Client]:
    options = {"isolation_level": request.param} if request.param else {}
    with asyncio.Runner() as runner:
        client = Client(on_server, runner, **options)
        yield client
        client.finish(client.engine.dispose())


@pytest.mark.parametrize("kind", ["engine", pytest.param("sessions", marks=pytest.mark.exhaustive)])
def test_each_operation_connects_again(on_server: Application, client: Client, kind: str) -> None:
    tasks, bind = on_server.tasks, getattr(client, kind)
    task = on_server.recorder()
    tasks.schedule(task, name="nightly", cron="@daily")
    first = client.finish(task.send(bind, 1))

    def after_restart(operation: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        client.end_sessions()
        return client.finish(operation(bind, *args, **kwargs))

    assert after_restart(task.send, 2).is_new
    assert len(after_restart(task.send_many, [{"value": 3}, {"value": 4}])) == 2
    delayed = after_restart(task.options(delay=60, queue="reports", unique="key").send, 5)
    assert after_restart(task.options(queue="orders").send, 6).is_new
    assert sorted(call.arguments["value"] for call in after_restart(tasks.find)) == [1, 2, 3, 4, 5, 6]
    assert len(after_restart(tasks.sent)) == 6
    assert after_restart(tasks.status, first).state == "queued"
    assert after_restart(tasks.steps, first) == []
    assert after_restart(tasks.unreadable) == []
    with pytest.raises(NotFinished):
        after_restart(task.result, first)

    assert after_restart(tasks.retry, delayed)
    assert after_restart(tasks.retry_all, task=task) == 0
    assert after_restart(tasks.cancel, first)
    assert after_restart(tasks.cancel_all, task=task) == 5
    assert after_restart(tasks.signal, "approved")
    after_restart(tasks.pause, task)
    assert after_restart(tasks.resume, task)
    assert after_restart(tasks.pause_schedule, "nightly")
    assert after_restart(tasks.resume_schedule, "nightly")

    after_restart(task.schedule, "a", cron="@daily")
    after_restart(task.schedule, "b", cron="@daily")
    assert after_restart(task.get_schedule, "a").cron == "@daily"
    assert len(after_restart(tasks.find_schedules)) == 2
    assert after_restart(task.pause_schedule, "a")
    assert after_restart(task.resume_schedule, "a")
    assert after_restart(task.run_schedule, "a").is_new
    assert after_restart(task.unschedule, "a")
    assert after_restart(tasks.unschedule_all, task=task) == 1


def test_a_send_is_repeated_with_its_middleware(on_server: Application, client: Client) -> None:
    task = on_server.recorder()
    on_server.tasks.add_middleware(outages := Outages(client, 1))

    client.finish(task.send(client.engine, 1))

    assert outages.sends == 2
    assert len(on_server.waiting()) == 1


def test_a_send_replaces_all_lost_connections_of_the_pool(on_server: Application, client: Client) -> None:
    task = on_server.recorder()
    engine = getattr(client.engine, "sync_engine", client.engine)

    def fill_pool() -> None:
        with reading(engine), reading(engine), reading(engine):
            pass

    client.finish(greenlet_spawn(fill_pool))
    client.end_sessions()

    assert client.finish(task.send(client.engine, 1)).is_new


def test_a_send_is_repeated_only_once(on_server: Application, client: Client) -> None:
    task = on_server.recorder()
    on_server.tasks.add_middleware(outages := Outages(client, 2))

    with pytest.raises(LOST):
        client.finish(task.send(client.engine, 1))

    assert outages.sends == 2
    assert on_server.waiting() == []


def test_a_send_is_not_repeated_after_its_commit_has_begun(on_server: Application, client: Client) -> None:
    task = on_server.recorder()
    on_server.tasks.add_middleware(outages := Outages(client, 1, is_after_write=True))

    with pytest.raises(LOST):
        client.finish(task.send(client.engine, 1))

    assert outages.sends == 1
    assert on_server.waiting() == []  # even on an AUTOCOMMIT engine, the write was in a transaction


def test_a_connection_is_in_autocommit_again_after_a_send(on_server: Application) -> None:
    with asyncio.Runner() as runner:
        client = Client(on_server, runner, isolation_level="AUTOCOMMIT", poolclass=StaticPool)  # no second pool
        client.finish(on_server.recorder().send(client.engine, 1))

        def uses_autocommit() -> bool:
            with getattr(client.engine, "sync_engine", client.engine).connect() as connection:
                return backend_of(connection).will_autocommit(connection)

        is_in_autocommit = client.finish(greenlet_spawn(uses_autocommit))
        client.finish(client.engine.dispose())

    assert is_in_autocommit


def test_a_read_in_the_callers_transaction_is_not_repeated(on_server: Application) -> None:
    with asyncio.Runner() as runner:
        client = Client(on_server, runner)
        session = client.sessions()
        client.finish(on_server.tasks.find(session))
        client.end_sessions()

        with pytest.raises(LOST):
            client.finish(on_server.tasks.find(session))

        client.finish(session.close())
        client.finish(client.engine.dispose())
