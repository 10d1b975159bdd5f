"""A sync task of an async worker sends with an async engine."""

import asyncio
from typing import Any

import pytest
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker

import qstore
from tests.support.application import Application

pytestmark = pytest.mark.slow


def run_in_worker(app: Application, work: Any) -> Any:
    """Return the result of `work(engine)` in a sync task."""
    results = []

    async def run() -> None:
        async with app.async_engine() as engine:

            @app.tasks.task(max_attempts=1, queue="reports")
            def outer() -> None:
                results.append(work(engine))

            await outer.send(engine)
            await app.tasks.worker(async_sessionmaker(engine), queues=["reports"]).drain()

    asyncio.run(run())
    assert app.reasons("reports") == []
    return results[0]


def test_the_send_happens_and_returns_its_result(each_database: Application) -> None:
    app = each_database
    record = app.recorder()

    def work(engine: Any) -> Any:
        with pytest.raises(qstore.PayloadTooLarge):
            record.send(engine, "x" * 2**21)
        return [record.send(engine), record.send(async_sessionmaker(engine)), *record.send_many(engine, [{}])]

    sent = run_in_worker(app, work)
    assert len(sent) == 3
    assert sent == [qstore.Sent("default", each.id) for each in app.waiting()]


def test_the_task_can_still_run_the_send_in_its_own_loop(each_database: Application) -> None:
    app = each_database
    record = app.recorder()

    async def with_own_engine() -> Any:
        async with app.async_engine() as own:
            return await record.send(own)

    async def awaiting(result: Any) -> Any:
        return await result

    def work(engine: Any) -> Any:
        return [
            asyncio.run(record.send(engine)),
            *asyncio.run(record.send_many(engine, [{}])),
            asyncio.run(awaiting(record.send(engine))),
            asyncio.run(with_own_engine()),
        ]

    assert run_in_worker(app, work) == [qstore.Sent("default", each.id) for each in app.waiting()]


def test_a_signal_is_sent_and_returns_its_result(each_database: Application) -> None:
    app = each_database
    assert run_in_worker(app, lambda engine: [app.tasks.signal(engine, "go") for _ in range(2)]) == [True, False]


def test_drain_runs_the_sends_and_queries_of_a_sync_task_as_a_worker_does(each_database: Application) -> None:
    app = each_database
    record = app.recorder()

    async def run() -> None:
        async with app.async_engine() as engine, AsyncSession(engine) as session:

            @app.tasks.task(atomic=False)
            def outer(ref: str) -> None:
                app.calls.append(app.tasks.status(engine, ref).task)  # type: ignore[attr-defined]  # no coroutine here
                if engine.dialect.name != "sqlite":  # there, the session of the test has the write lock
                    record.send(engine, "sent")

            await outer.send(session, (await record.send(engine, "first")).ref)
            await app.tasks.drain(session)

    asyncio.run(run())
    assert app.calls == ["first", "record", *["sent"] * (app.engine.dialect.name != "sqlite")]


def test_drain_runs_a_send_with_a_sessionmaker_on_the_connection_of_the_test(each_database: Application) -> None:
    app = each_database
    record = app.recorder()

    async def run() -> None:
        async with app.async_engine() as engine, engine.connect() as connection, connection.begin():
            sessions = async_sessionmaker(connection)

            @app.tasks.task(atomic=False)
            def outer() -> None:
                app.calls.append(app.tasks.status(sessions, record.send(sessions, "sent")).task)  # type: ignore[attr-defined]  # no coroutine here

            async with sessions() as session:
                await outer.send(session)
                await app.tasks.drain(session)

    asyncio.run(run())
    assert app.calls == ["record", "sent"]


def test_result_and_sent_return_their_values(app):
    check = app.task(name="check", keep_result=60)(lambda: False)
    call = check.send(app.engine)
    app.drain()
    check.send(app.engine)

    def work(engine):
        return check.result(engine, call, 1), len(app.tasks.sent(engine)), len(asyncio.run(app.tasks.sent(engine)))

    assert run_in_worker(app, work) == (False, 1, 1)


def test_an_async_session_is_refused_unless_the_task_runs_a_loop(app):
    record = app.recorder()

    async def in_own_loop():
        async with app.async_engine() as own, async_sessionmaker(own).begin() as session:
            await record.send(session)

    def work(engine):
        for method in (record.send, app.tasks.find, app.tasks.sent, app.tasks.drain):
            with pytest.raises(qstore.InvalidInput, match="make the task async"):
                method(AsyncSession(engine))
        asyncio.run(in_own_loop())

    run_in_worker(app, work)
    assert len(app.waiting()) == 1
