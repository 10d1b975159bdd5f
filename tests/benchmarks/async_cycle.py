"""The cost of an awaited call, and whether concurrent awaited publishes share commits."""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import Any

import aiosqlite
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from qstore import AsyncTransportRepository, Event, TransportRepository
from qstore.backends.sqlite.file import Durability
from tests.benchmarks.cycle import PAGES, event_of
from tests.benchmarks.lines import Line, at_least, at_most, faster, slower
from tests.benchmarks.measuring import Contender, Scale, interleaved, turns_per_checkpoint
from tests.benchmarks.raw import EVENT, RawTransport
from tests.support.reference import ReferenceTransport

__all__ = ["lines"]

Hop = Callable[..., asyncio.Future[Any]]

ONE_HOP = "raw sqlite3, one thread hop per operation"
INSERT = "INSERT INTO messages (group_id, event) VALUES (?, ?)"
INSERT_GROUP = "INSERT OR IGNORE INTO groups (group_id, priority) VALUES (?, ?)"
STAMP = "UPDATE groups SET last_claimed_at = ? WHERE group_id = ?"
LEASE = "UPDATE messages SET locked_by = ?, lock_expiry = ? WHERE seq = ?"
DELETE = "DELETE FROM messages WHERE seq = ?"
DELETE_GROUP = "DELETE FROM groups WHERE group_id = ? AND NOT EXISTS (SELECT 1 FROM messages WHERE group_id = ?)"


MANY = 64
"""Number of concurrent publishes."""


def lines(directory: Path, scale: Scale) -> Iterator[Line]:
    """Measure one task with NORMAL, where thread switches cost most, and many publishes with FULL."""
    cores = os.sched_getaffinity(0)
    # An awaited call wakes another thread. On a virtual machine this takes up to four times as long if the thread runs
    # on another core, and the kernel chooses the core. So use one core.
    os.sched_setaffinity(0, {min(cores)})
    try:
        yield from _one_task(directory, scale)
    finally:
        os.sched_setaffinity(0, cores)
    yield _many_publishes(directory, scale)


def _many_publishes(directory: Path, scale: Scale) -> Line:
    event = event_of(EVENT)
    with (
        asyncio.Runner() as runner,
        ThreadPoolExecutor(MANY) as threads,
        TransportRepository.open(directory / "threads.sqlite") as shared,
    ):
        awaited = runner.run(_opened(directory / "tasks.sqlite", "full"))

        async def tasks(times: int) -> None:
            for _ in range(times // MANY):
                await asyncio.gather(*(awaited.publish("group", event) for _ in range(MANY)))

        def in_threads(times: int) -> None:
            for _ in range(times // MANY):
                for done in [threads.submit(shared.publish, "group", event) for _ in range(MANY)]:
                    done.result()

        contenders = {f"{MANY} threads": in_threads, "tasks": lambda times: runner.run(tasks(times))}
        figures = interleaved(contenders, scale, times=20 * MANY)
        runner.run(awaited.close())
    return faster(f"{MANY} awaited publishes at once, FULL", figures, "tasks", f"{MANY} threads", at_least(0.7))


def _one_task(directory: Path, scale: Scale) -> Iterator[Line]:
    raw, hopped = (RawTransport(directory / f"{name}.sqlite", "normal") for name in ("raw", "hopped"))
    event = event_of(EVENT)
    with asyncio.Runner() as runner, _thread(runner.get_loop()) as hop:
        ours = runner.run(_opened(directory / "async.sqlite"))
        sync = TransportRepository.open(directory / "sync.sqlite", durability="normal")
        driver = runner.run(_driver(directory / "aiosqlite.sqlite"))
        engine = create_async_engine(f"sqlite+aiosqlite:///{directory / 'sqlalchemy.sqlite'}")
        runner.run(_prepare(engine))

        def repeated(cycle: Callable[[], Awaitable[None]]) -> Callable[[int], None]:
            async def run(times: int) -> None:
                for _ in range(times):
                    await cycle()

            return lambda times: runner.run(run(times))

        figures = interleaved(
            {
                "raw sqlite3 without a thread": raw.cycle,
                "async twin": repeated(lambda: _ours(ours, event)),
                "sync repository": lambda times: _sync(sync, event, times),
                ONE_HOP: repeated(lambda: _hopped(hop, hopped)),
                "raw aiosqlite, one hop per statement": repeated(lambda: _hops(driver)),
                "SQLAlchemy asyncio": Contender(repeated(lambda: _sqlalchemy(engine)), times=10),
            },
            scale,
            times=100,
            turns=scale.of(turns_per_checkpoint("normal", pages=100 * PAGES), 1),
        )
        for closing in (ours.close(), driver.close(), engine.dispose()):
            runner.run(closing)
        sync.close()
    raw.close()
    hopped.close()
    what = "publish+claim+ack, awaited, NORMAL"
    yield slower(what, figures, "async twin", "raw sqlite3 without a thread", at_most(4.5))
    for baseline in ("sync repository", ONE_HOP, "raw aiosqlite, one hop per statement", "SQLAlchemy asyncio"):
        yield slower(what, figures, "async twin", baseline)


async def _opened(path: Path, durability: Durability = "normal") -> AsyncTransportRepository[Event]:
    return await AsyncTransportRepository.open(path, durability=durability)


async def _ours(transport: AsyncTransportRepository[Event], event: Event) -> None:
    await transport.publish("group", event)
    lease = await transport.claim("worker", 30)
    assert lease is not None
    await transport.ack(lease)


def _sync(transport: TransportRepository[Event], event: Event, times: int) -> None:
    for _ in range(times):
        transport.publish("group", event)
        lease = transport.claim("worker", 30)
        assert lease is not None
        transport.ack(lease)


@contextmanager
def _thread(loop: asyncio.AbstractEventLoop) -> Iterator[Hop]:
    """Run functions in a thread with as little overhead as possible."""
    calls: SimpleQueue[tuple[Callable[..., Any], tuple[Any, ...], asyncio.Future[Any]] | None] = SimpleQueue()

    def work() -> None:
        while (call := calls.get()) is not None:
            function, args, future = call
            loop.call_soon_threadsafe(future.set_result, function(*args))

    def hop(function: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        future = loop.create_future()
        calls.put((function, args, future))
        return future

    thread = Thread(target=work)
    thread.start()
    yield hop
    calls.put(None)
    thread.join()


async def _hopped(hop: Hop, raw: RawTransport) -> None:
    await hop(raw.publish, "group", EVENT)
    row = await hop(raw.claim, "worker", 30)
    await hop(raw.ack, *row[:2])


async def _driver(path: Path) -> aiosqlite.Connection:
    connection = await aiosqlite.connect(path, isolation_level=None)
    for statement in ("PRAGMA journal_mode=WAL", "PRAGMA synchronous=NORMAL", *ReferenceTransport.DDL):
        await connection.execute(statement)
    return connection


async def _hops(connection: aiosqlite.Connection) -> None:
    await connection.execute(INSERT, ("group", EVENT))
    await connection.execute(INSERT_GROUP, ("group", 0))
    await connection.execute("BEGIN IMMEDIATE")
    now = time.time()
    cursor = await connection.execute(ReferenceTransport.SELECT, (now, now, 0))
    row = await cursor.fetchone()
    assert row is not None
    await connection.execute(STAMP, (now, row[1]))
    await connection.execute(LEASE, ("worker", now + 30, row[0]))
    await connection.execute("COMMIT")
    await connection.execute(DELETE, (row[0],))
    await connection.execute(DELETE_GROUP, (row[1], row[1]))


async def _prepare(engine: AsyncEngine) -> None:
    async with engine.connect() as connection:
        for statement in ("PRAGMA journal_mode=WAL", "PRAGMA synchronous=NORMAL", *ReferenceTransport.DDL):
            await connection.exec_driver_sql(statement)
        await connection.commit()


_SELECT = text(
    ReferenceTransport.SELECT.replace("< ?", "< :now")
    .replace(">= ?)", ">= :now)")
    .replace("priority >= ?", "priority >= :floor")
)
_INSERT = text("INSERT INTO messages (group_id, event) VALUES (:group_id, :event)")
_INSERT_GROUP = text("INSERT OR IGNORE INTO groups (group_id, priority) VALUES (:group_id, 0)")
_STAMP = text("UPDATE groups SET last_claimed_at = :now WHERE group_id = :group_id")
_LEASE = text("UPDATE messages SET locked_by = :worker, lock_expiry = :expiry WHERE seq = :seq")
_DELETE = text("DELETE FROM messages WHERE seq = :seq")
_DELETE_GROUP = text(
    "DELETE FROM groups WHERE group_id = :group_id AND NOT EXISTS (SELECT 1 FROM messages WHERE group_id = :group_id)"
)


async def _sqlalchemy(engine: AsyncEngine) -> None:
    async with engine.begin() as connection:
        await connection.execute(_INSERT, {"group_id": "group", "event": EVENT})
        await connection.execute(_INSERT_GROUP, {"group_id": "group"})
    async with engine.begin() as connection:
        now = time.time()
        seq, group_id, _event = (await connection.execute(_SELECT, {"now": now, "floor": 0})).one()
        await connection.execute(_STAMP, {"now": now, "group_id": group_id})
        await connection.execute(_LEASE, {"worker": "worker", "expiry": now + 30, "seq": seq})
    async with engine.begin() as connection:
        await connection.execute(_DELETE, {"seq": seq})
        await connection.execute(_DELETE_GROUP, {"group_id": group_id})
