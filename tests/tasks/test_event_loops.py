"""Async tasks with eager asyncio tasks, and under the cancellations of anyio and of an event loop that ends."""

import asyncio
import gc
from contextlib import contextmanager

import anyio
import pytest
from sqlalchemy import literal, select
from sqlalchemy.ext.asyncio import async_sessionmaker

import qstore
from qstore import steps
from tests.support.workflows import state_of

pytestmark = pytest.mark.slow


def test_a_worker_runs_and_cancels_tasks_with_the_eager_task_factory(app, time_out):
    @app.tasks.task(atomic=False, max_attempts=1)
    async def hang() -> None:
        await asyncio.sleep(0)
        await steps.run_async("note", app.calls.append, "step")
        time_out()
        try:
            await asyncio.sleep(30)
        except asyncio.CancelledError:
            app.calls.append("cancelled")
            raise

    async def run():
        asyncio.get_running_loop().set_task_factory(vars(asyncio)["eager_task_factory"])
        async with app.async_engine() as engine:
            await app.tasks.worker(async_sessionmaker(engine)).drain()

    sent = hang.send(app.engine)
    asyncio.run(run())

    assert (app.calls, state_of(app, sent)) == (["step", "cancelled"], "dead")


def test_sync_functions_can_start_queries_in_eager_tasks(app):
    started = []

    async def run():
        asyncio.get_running_loop().set_task_factory(vars(asyncio)["eager_task_factory"])
        async with app.async_engine() as engine:

            async def query(text):
                async with engine.connect() as connection:
                    app.calls.append(await connection.scalar(select(literal(text))))
                return text

            def queries(*texts):
                return asyncio.gather(*map(query, texts))

            class Report(qstore.Middleware):
                @contextmanager
                def around_run(self, message):
                    started.append(queries("before"))
                    try:
                        yield
                    finally:
                        started.append(queries("after"))

                def on_failure(self, message, error, *, is_dead):
                    return queries("failure")

            @app.tasks.task(atomic=False, max_attempts=1)
            async def work() -> None:
                undoable = steps.options(undo=lambda _: queries("undo"))
                raise qstore.Reject("".join(await undoable.run_async("read", queries, "a", "b")))

            app.tasks.add_middleware(Report())
            await work.send(engine)
            await app.tasks.worker(async_sessionmaker(engine), on_event=lambda event: queries(event.name)).drain()
            await asyncio.gather(*started)
        assert asyncio.get_running_loop().get_task_factory() is vars(asyncio)["eager_task_factory"]

    asyncio.run(run())
    assert sorted(app.calls) == ["a", "after", "b", "before", "dead-lettered", "failure", "started", "undo"]
    assert app.reasons() == ["ab"]


@pytest.mark.parametrize("attempts", [1, 2])
def test_a_step_that_anyio_times_out_is_rolled_back_and_counted(app, attempts):
    app.is_async = True
    run = steps.run_async if attempts == 1 else steps.options(max_attempts=attempts).run_async

    async def slow(scope):
        await qstore.current_session().execute(select(1))
        app.calls.append("slow")
        scope.deadline = 0
        await asyncio.Event().wait()

    @app.tasks.task(atomic=False, max_attempts=1, retry_delay=0)
    async def ask() -> None:
        try:
            with anyio.fail_after(3600) as scope:
                await run("slow", slow, scope)
        except TimeoutError:
            await steps.run_async("fallback", app.calls.append, "fallback")

    sent = ask.send(app.engine)
    app.drain()

    assert (app.calls, state_of(app, sent)) == (["slow"] * attempts + ["fallback"], "succeeded")


def test_a_cancellation_of_the_workers_own_asyncio_tasks_is_no_error_of_a_step(app):
    async def hotel():
        app.calls.append("hotel")
        if len(app.calls) == 1:
            own = asyncio.current_task()
            [parent] = [each for each in asyncio.all_tasks() if getattr(each, "_fut_waiter", None) is own]
            parent.cancel()  # as the end of `asyncio.run` does
            await asyncio.Event().wait()

    @app.tasks.task(atomic=False, retry_on=ConnectionError)
    async def book() -> None:
        await steps.options(undo=app.calls.append).run_async("flight", lambda: "undone")
        await steps.run_async("hotel", hotel)

    app.is_async, sent = True, book.send(app.engine)
    app.drain()

    assert (app.calls, state_of(app, sent)) == (["hotel", "hotel"], "succeeded")


@pytest.mark.timing
@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
@pytest.mark.parametrize("cleanup_fails", [False, True])
def test_the_end_of_the_event_loop_returns_a_running_call_to_its_queue(app, monkeypatch, cleanup_fails):
    monkeypatch.setattr("qstore.worker.async_worker.CANCELLATION_TIME", 60)
    started = asyncio.Event()

    async def hotel():
        try:
            started.set()
            await asyncio.Event().wait()
        finally:
            if cleanup_fails:
                raise OSError("the connection is closed")

    @app.tasks.task(atomic=False, retry_on=ConnectionError)
    async def book() -> None:
        await steps.options(undo=app.calls.append).run_async("flight", lambda: "undone")
        await steps.run_async("hotel", hotel)

    async def work():
        async with app.async_engine() as engine:
            await app.tasks.worker(async_sessionmaker(engine), handle_signals=False).run()

    async def main():
        working = asyncio.create_task(work())
        await asyncio.wait_for(started.wait(), 60)
        assert not working.done()

    sent = book.send(app.engine)
    asyncio.run(main())
    gc.collect()  # if the loop ends while the worker opens a connection, the garbage collector closes that connection

    assert (app.calls, state_of(app, sent)) == ([], "queued")
