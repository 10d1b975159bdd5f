"""Workers whose queues have nothing to deliver."""

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from sqlalchemy import URL, create_engine
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase

from qstore import AsyncWorker, Worker, mount
from tests.support.databases import async_url

__all__ = ["create_queues", "idle_worker", "queue_on"]

NAMES = [f"q{number}" for number in range(10)]
ORDERED = NAMES[1::2]


class Base(DeclarativeBase):
    """Declarative base of the application."""


STORES = mount(Base, queues=NAMES[::2], ordered_queues=ORDERED)


def queue_on(engine: Any, name: str) -> Any:
    """Return the repository of a queue of either kind."""
    return (STORES.transport if name in ORDERED else STORES.localqueue)(engine, name=name)


def create_queues(url: URL) -> None:
    """Create ten queues. Those that can delay a message get one for tomorrow."""
    engine = create_engine(url)
    with engine.connect() as connection:
        if engine.name == "sqlite":
            connection.exec_driver_sql("PRAGMA journal_mode = WAL")
    Base.metadata.create_all(engine)
    for name in NAMES[::2]:
        queue_on(engine, name).send("later", delay=86_400)
    engine.dispose()


@contextmanager
def idle_worker(url: URL, queues: int, *, awaited: bool, handled: list[Any] | None = None) -> Iterator[Any]:
    """Run a worker for some of the queues. Returns it when all of its claims wait."""
    messages = [] if handled is None else handled

    async def handle(message: Any) -> None:
        messages.append(message)

    engine: Any = create_async_engine(async_url(url)) if awaited else create_engine(url)
    kind: Any = AsyncWorker if awaited else Worker
    handler = handle if awaited else lambda message: messages.append(message)  # noqa: PLW0108  it needs a signature
    worker = kind.combine([kind(queue_on(engine, name), handler, handle_signals=False) for name in NAMES[:queues]])

    async def run() -> None:
        await worker.run()
        await engine.dispose()

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(lambda: asyncio.run(run()) if awaited else worker.run())
        try:
            while not (worker.is_healthy or running.done()):
                time.sleep(0.01)
            yield worker
        finally:
            worker.stop()
            running.result(timeout=20)
            if not awaited:
                engine.dispose()
