"""A hanging queue, a locked file and a message of another priority hold up nothing else, and cost no claims."""

import asyncio
import sqlite3
import threading
from contextlib import closing

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

import qstore
from qstore.worker.store.consumer import Consumer
from tests.support.application import only_sqlite
from tests.support.conditions import wait_until

pytestmark = pytest.mark.slow


def test_a_hanging_queue_does_not_keep_a_drain_from_waking_calls(app, time_out):
    has_followed = threading.Event()

    @app.task(max_attempts=1)
    def hang() -> None:
        time_out()
        app.calls.append(has_followed.wait(4))

    @app.task(queue="reports")
    def follow() -> None:
        has_followed.set()

    follow.options(after=hang.send(app.engine), despite_dead=True).send(app.engine)
    app.drain()

    assert app.calls == [True]


@only_sqlite
def test_an_async_send_after_a_read_waits_for_the_write_lock(app):
    record = app.recorder()

    async def send(other):
        async with app.async_engine() as engine, AsyncSession(engine) as session, session.begin():
            await app.tasks.localkv(session).get("key")
            other.execute("BEGIN IMMEDIATE")
            asyncio.get_running_loop().call_later(0.1, other.rollback)
            await record.send(session)

    with closing(sqlite3.connect(app.engine.url.database)) as other:
        other.execute("PRAGMA journal_mode = WAL")
        asyncio.run(send(other))

    assert len(app.waiting()) == 1


@only_sqlite
def test_a_message_below_min_priority_causes_no_claims(app, monkeypatch):
    tasks = qstore.Tasks(app.base, prefix="other_", queues=[], ordered_queues=["a", "b"])
    claims, claim = [], Consumer.claim

    def counted(*arguments):
        claims.append(arguments)
        return claim(*arguments)

    monkeypatch.setattr(Consumer, "claim", counted)
    monkeypatch.setattr("qstore.worker.store.consumer.LONGEST_UNWATCHED", 3600)
    app.base.metadata.create_all(app.engine)
    tasks.task(lambda: None, name="low").send(app.engine)

    worker = tasks.worker(app.sessions, total_concurrency=2, min_priority=3)
    (thread := threading.Thread(target=worker.run)).start()
    wait_until(
        lambda: worker._worker_loop and all(queue_state.consumer.is_idle for queue_state in worker._worker_loop.queues)
    )
    first = len(claims)
    threading.Event().wait(0.3)
    worker.stop()
    thread.join()

    assert len(claims) == first
