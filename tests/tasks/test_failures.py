"""What remains of a task that has failed."""

import asyncio
import gc
import logging
import weakref
from typing import Any

import pytest
from sqlalchemy.ext.asyncio import async_sessionmaker

import qstore
from tests.support.application import Application

pytestmark = pytest.mark.slow


def test_an_async_worker_frees_the_variables_of_a_failed_sync_task(
    app: Application, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL, "qstore.worker")  # pytest keeps the records, with their errors
    alive: weakref.WeakSet[object] = weakref.WeakSet()

    class Picture:
        pass

    @app.task(max_attempts=1)
    def resize() -> None:
        app.calls.append(len(alive))
        alive.add(picture := Picture())
        raise ValueError(type(picture))

    async def drain() -> None:
        async with app.async_engine() as engine:
            await resize.send_many(engine, [{}] * 6)
            await app.tasks.worker(async_sessionmaker(engine)).drain()

    gc.disable()
    try:
        asyncio.run(drain())
    finally:
        gc.enable()
    assert len(app.calls) == 6
    assert max(app.calls) <= 1


def test_reject_without_a_reason_takes_that_of_its_cause(app: Application) -> None:
    def handle(message: Any) -> None:
        raise qstore.Reject(message.payload) from KeyError("customer")

    queue = app.queue("default")
    queue.send_many(["", "no customer"])
    qstore.Worker(queue, handle).drain()
    assert set(app.reasons()) == {"KeyError: 'customer'", "no customer"}
