"""With aiosqlite, the repository of `with_dedicated_pool` goes to the driver's thread once for each operation."""

import asyncio
import sqlite3
from contextlib import asynccontextmanager, closing
from threading import Event

import aiosqlite
import pytest
from sqlalchemy import MetaData, event
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import create_async_engine

from qstore import FormatError, StaleReceipt, StoreBusy, mount
from qstore.activity.records import Attempt
from qstore.repository.connections import followed_by, in_transaction_of, with_dedicated_pool

SETTINGS = [{}, {"isolation_level": None}, {"autocommit": False}]


@asynccontextmanager
async def own_queue(tmp_path, **connect_args):
    """Give the queue, and a connection of another program. The application's listener adds the function `app`."""
    metadata = MetaData()
    stores = mount(metadata, stores=["localqueue", "activity"])
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/app.sqlite", connect_args=connect_args)
    event.listen(engine.sync_engine, "connect", lambda driver, _: driver.create_function("app", 0, lambda: "refused"))
    try:
        async with engine.begin() as connection:
            await connection.run_sync(metadata.create_all)
        with closing(sqlite3.connect(tmp_path / "app.sqlite", isolation_level=None)) as other:
            async with with_dedicated_pool(stores.localqueue(engine)) as queue:
                await queue.send("first")
                yield queue, other
    finally:
        await engine.dispose()


@pytest.mark.parametrize("connect_args", SETTINGS, ids=str)
def test_each_operation_is_one_trip(tmp_path, monkeypatch, connect_args):
    trips, execute = list[None](), aiosqlite.Connection._execute

    def counted(*args, **kwargs):
        trips.append(None)
        return execute(*args, **kwargs)

    async def run():
        async with own_queue(tmp_path, **connect_args) as (queue, other):
            attempt, activity = Attempt("q", 1, None, None, 1, "succeeded", "w", 0), queue.activity
            recording = followed_by(queue, lambda tx: in_transaction_of(activity, tx).record_many([attempt]))
            monkeypatch.setattr(aiosqlite.Connection, "_execute", counted)
            await queue.send_many(["second", "third"])
            messages = await queue.receive(10, wait=5)
            await recording.ack_many(messages, strict=True)
            assert await queue.peek() == []
            assert (len(messages), len(trips)) == (3, 4)
            other.execute("BEGIN EXCLUSIVE")
            assert other.execute("SELECT count(*) FROM qstore_activity_attempts").fetchone() == (1,)

    asyncio.run(run())


@pytest.mark.timing
@pytest.mark.parametrize("connect_args", SETTINGS, ids=str)
def test_errors_are_translated_and_change_nothing(tmp_path, connect_args):
    async def run():
        async with own_queue(tmp_path, timeout=0.05, **connect_args) as (queue, other):
            [message] = await queue.receive()
            with pytest.raises(StaleReceipt):
                await queue.ack_many([message, "99:gone"], strict=True)
            other.execute("BEGIN IMMEDIATE")
            with pytest.raises(StoreBusy):
                await queue.ack(message)
            other.execute(
                "CREATE TRIGGER refuse BEFORE DELETE ON qstore_localqueue_messages WHEN app() = 'refused'"
                " BEGIN SELECT RAISE(ABORT, 'refused'); END"
            )
            other.execute("COMMIT")
            with pytest.raises(IntegrityError, match="refused"):
                await queue.ack(message)
            assert len(await queue.peek()) == 1
            other.execute("DROP TABLE qstore_localqueue_messages")
            with pytest.raises(FormatError):
                await queue.send("second")

    asyncio.run(run())


def test_calls_that_wait_for_the_lock_can_be_cancelled(tmp_path):
    async def run():
        async with own_queue(tmp_path, timeout=3600) as (queue, other):
            other.execute("BEGIN IMMEDIATE")
            calls = [asyncio.create_task(queue.receive()) for _ in range(2)]
            await asyncio.sleep(0.05)
            assert len(await queue.peek()) == 1
            for call in reversed(calls):
                call.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await call
            other.execute("ROLLBACK")
            assert [message.attempt for message in await queue.receive()] == [1]

    asyncio.run(run())


def test_claim_that_is_cancelled_during_its_commit_gives_its_message_back(tmp_path):
    committing, is_cancelled = Event(), Event()

    class SlowCommit(sqlite3.Connection):
        is_slow = False

        def commit(self):
            if self.is_slow:
                committing.set()
                is_cancelled.wait(20)
            super().commit()

    async def run():
        async with own_queue(tmp_path, factory=SlowCommit) as (queue, _):
            SlowCommit.is_slow = True
            call = asyncio.create_task(queue.receive(visibility_timeout=3600))
            await asyncio.to_thread(committing.wait, 20)
            call.cancel()
            asyncio.get_running_loop().call_later(0.01, is_cancelled.set)
            with pytest.raises(asyncio.CancelledError):
                await call
            assert [message.attempt for message in await queue.receive(wait=20)] == [1]

    asyncio.run(run())
