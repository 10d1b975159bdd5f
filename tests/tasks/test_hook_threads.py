"""A slow `on_event` runs in the worker's threads and at most two more, so that it leaves connections for others."""

import asyncio
import threading
import time

import pytest

from tests.support.conditions import wait_until

pytestmark = [
    pytest.mark.exhaustive_if(app="postgresql"),
    pytest.mark.exhaustive_if(each_app="async postgresql"),
    pytest.mark.slow,
]


class SlowHook:
    def __init__(self, name):
        self.name, self.lock, self.running, self.most, self.count = name, threading.Lock(), 0, 0, 0

    def __call__(self, event):
        if event.name == self.name:
            self.change(1)
            time.sleep(0.05)
            self.change(-1)

    async def awaited(self, event):
        await asyncio.to_thread(self, event)

    def change(self, by):
        with self.lock:
            self.running += by
            self.most = max(self.most, self.running)
            self.count += by < 0


def test_successes_are_reported_by_few_threads(each_app, monkeypatch):
    monkeypatch.setattr("qstore.worker.background.renewal.INTERVAL", 0.01)
    app, hook = each_app, SlowHook("succeeded")
    monkeypatch.setattr("qstore.worker.dispatching.claiming.BATCH_TIME", 1000)
    app.recorder().send_many(app.engine, [{}] * 20)

    app.drain(queues=["default"], on_event=hook.awaited if app.is_async else hook)

    assert hook.count == 20
    assert hook.most <= 3


def test_cancellations_of_prefetched_calls_are_reported_by_few_threads(app, monkeypatch):
    monkeypatch.setattr("qstore.worker.dispatching.claiming.BATCH_TIME", 1000)
    monkeypatch.setattr("qstore.worker.dispatching.claiming.LONGEST_WAIT", 1000)
    hook, has_started = SlowHook("cancelled"), threading.Event()
    app.recorder().send(app.engine)  # a quick call, after which the worker prefetches

    @app.task()
    def wait() -> None:
        has_started.set()
        wait_until(lambda: hook.count == 10)

    calls = wait.send_many(app.engine, [{}] * 11)
    with app.running(queues=["default"], on_event=hook, grace=1):
        wait_until(has_started.is_set)
        with app.sessions.begin() as session:
            for call in calls[1:]:
                app.tasks.cancel(session, call)
        wait_until(lambda: hook.count == 10)

    assert hook.most <= 3


def test_a_stopped_worker_reports_more_successes_at_once(app, monkeypatch):
    """Three at a time, slow hooks would not finish before the run ends."""
    monkeypatch.setattr("qstore.worker.dispatching.claiming.BATCH_TIME", 1000)
    app.is_async = True
    begun, finished = [], []
    all_hooks = asyncio.Barrier(6)

    async def hook(event):
        if event.name == "succeeded" and event.message.id > 1:
            begun.append(event)
            await all_hooks.wait()
            finished.append(event)

    @app.task()
    async def quick() -> None:
        pass

    quick.send_many(app.engine, [{}] * 7)  # after the first call, the worker prefetches the others
    with app.running(queues=["default"], on_event=hook, grace=10):
        wait_until(lambda: len(begun) == 3)

    assert len(finished) == 6


def cancel_running_calls(app, count, hook, has_reported):
    """Cancel `count` calls while an async worker runs them. Stop the worker as soon as `has_reported()` is true."""
    app.is_async = True

    @app.task()
    async def hang() -> None:
        app.calls.append(None)
        await asyncio.Event().wait()

    hang.send_many(app.engine, [{}] * count)
    with app.running(queues=["default"], concurrency=count, on_event=hook, grace=1):
        wait_until(lambda: len(app.calls) == count)
        app.tasks.cancel_all(app.engine, task=hang)
        wait_until(has_reported)


def test_a_stopped_worker_begins_all_waiting_reports_at_once(app):
    """Two at a time, slow hooks would not finish before the run ends."""
    begun, finished = [], []
    all_hooks = asyncio.Barrier(6)

    async def hook(event):
        if event.name == "cancelled":
            begun.append(event)
            await all_hooks.wait()
            finished.append(event)

    cancel_running_calls(app, 6, hook, lambda: begun)

    assert len(finished) == 6


def test_a_hook_that_raises_a_cancellation_holds_back_no_other_report(app):
    begun = []

    async def hook(event):
        if event.name == "cancelled":
            begun.append(event)
            await asyncio.sleep(0.05)
            raise asyncio.CancelledError

    cancel_running_calls(app, 6, hook, lambda: len(begun) == 6)

    assert len({event.message.id for event in begun}) == 6
