"""Cancelled calls that wait for the write lock, for other calls, or for a store to open or close."""

import asyncio
import sqlite3
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import anyio
import pytest

from qstore import AsyncTransportRepository
from tests.concurrency.cancelled_stores import JOINED, stores_of
from tests.support.cancelling import (
    CANCELLED,
    GUARD,
    WAYS,
    Tracing,
    intact,
    lock_held,
    open_files,
    threads,
    wait_until,
)
from tests.support.seeds import seed_of

pytestmark = pytest.mark.slow


Way = Callable[[Callable[[], Awaitable[Any]], float], Awaitable[Any]]

WAITS = ("BEGIN IMMEDIATE", "PRAGMA incremental_vacuum(1)")
"""The statements that wait for the write lock."""

LONG = 30.0
"""A lock timeout that is longer than the test. So a call that ends has not waited until the timeout."""


def waiting(tracing: Tracing) -> bool:
    return any(statement in WAITS for statement in tracing.seen)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("kind", ["opened", "host"])
def test_cancelled_call_does_not_wait_for_the_write_lock(kind: str, way: Way, tmp_path: Path) -> None:
    async def main() -> None:
        tracing = Tracing(busy_timeout=LONG)
        async with stores_of(kind, tmp_path, tracing.attach) as stores:
            engine, path = stores.engines["transport"], stores.files.path("transport")
            with lock_held(path):
                for delay in (0.1, 1, 10):  # on a busy machine, the call may not have reached the lock yet
                    assert await way(lambda: stores.transport.publish("g", "cancelled"), delay) is CANCELLED
                    if waiting(tracing):
                        break
                assert waiting(tracing), "the call was cancelled before it waited for the lock"
                async with asyncio.timeout(GUARD):
                    assert await stores.localkv.get("k") is None, "a read waits, too"
            await intact(engine, path)
            assert await stores.transport.publish("g", "next") == 1
            assert stores.files.sql("transport", "SELECT event FROM {messages}") == [('"next"',)]

    asyncio.run(main())


@pytest.mark.parametrize("kind", ["opened", "host"])
def test_queued_calls_can_be_cancelled_while_another_call_waits_for_the_lock(kind: str, tmp_path: Path) -> None:
    async def main() -> None:
        tracing = Tracing(busy_timeout=LONG)
        async with stores_of(kind, tmp_path, tracing.attach) as stores:
            engine, path = stores.engines["transport"], stores.files.path("transport")
            await stores.transport.publish("g", "there")
            tracing.seen.clear()
            with lock_held(path):
                tasks: list[asyncio.Future[Any]] = [
                    asyncio.ensure_future(stores.transport.publish("g", str(n))) for n in range(20)
                ]
                tasks += [asyncio.ensure_future(stores.transport.claim("w", 30)) for _ in range(20)]
                await wait_until(lambda: waiting(tracing), "a call waits for the lock")
                for task in tasks[1:]:
                    task.cancel()
                async with asyncio.timeout(GUARD):
                    ended = await asyncio.gather(*tasks[1:], return_exceptions=True)
                assert {type(error) for error in ended} == {asyncio.CancelledError}
                assert not tasks[0].done(), "the call that was not cancelled has ended"
            async with asyncio.timeout(GUARD):
                assert await tasks[0] == 2
            await intact(engine, path)
            lease = await stores.transport.claim("w", 30)
            assert lease is not None
            assert lease.seq == 1, "a cancelled claim has leased the message"
            rows = stores.files.sql("transport", "SELECT event FROM {messages} ORDER BY seq")
            assert rows == [('"there"',), ('"0"',)]

    asyncio.run(main())


@pytest.mark.parametrize("kind", JOINED)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("commits", [True, False])
def test_cancelled_call_in_a_callers_transaction_is_undone_and_the_transaction_stays_usable(
    kind: str, way: Way, commits: bool, tmp_path: Path
) -> None:
    """The connection cannot be used while the call waits for the lock. So the call ends only after that."""

    async def main() -> None:
        tracing = Tracing()
        async with stores_of(kind, tmp_path, tracing.attach) as stores:
            assert stores.end is not None
            path = stores.files.path("transport")
            with lock_held(path) as other:
                call = asyncio.ensure_future(way(lambda: stores.transport.publish("g", "cancelled"), 0.05))
                await wait_until(lambda: waiting(tracing), "the call waits for the lock")
                await asyncio.sleep(0.1)
                other.execute("ROLLBACK")
                async with asyncio.timeout(GUARD):
                    assert await call is CANCELLED
            await stores.transport.publish("g", "next")
            await stores.end(commits)
            await intact(stores.engines["transport"], path, out=stores.own)
            rows = stores.files.sql("transport", "SELECT event FROM {messages} ORDER BY seq")
            assert rows == ([('"next"',)] if commits else [])

    asyncio.run(main())


@pytest.mark.parametrize("way", WAYS)
def test_cancelled_open_leaves_nothing_open_and_a_usable_store(way: Way, tmp_path: Path) -> None:
    async def main() -> None:
        random = Random(seed_of(0))
        cancelled = n = 0
        while cancelled < 5:
            n += 1
            path = tmp_path / f"{n}.sqlite"
            opened = await way(partial(_open, path), random.uniform(0, 0.006))
            cancelled += opened is CANCELLED
            if opened is not CANCELLED:
                await opened.close()
            await wait_until(lambda: not threads(), "its threads end")
            await wait_until(lambda: not open_files(tmp_path), "its files are closed")
            async with AsyncTransportRepository.open(path, event_type=str) as transport:
                assert await transport.publish("g", "e") == 1

    asyncio.run(main())


async def _open(path: Path) -> AsyncTransportRepository[str]:
    return await AsyncTransportRepository.open(path, event_type=str)


@pytest.mark.parametrize("way", WAYS)
def test_cancelled_open_does_not_continue_to_wait_for_the_lock(way: Way, tmp_path: Path) -> None:
    async def main() -> None:
        path = tmp_path / "transport.sqlite"
        with closing(sqlite3.connect(path)) as connection:
            connection.execute("PRAGMA journal_mode = WAL")
        with lock_held(path):
            assert await way(lambda: _open(path), 0.5) is CANCELLED
        await wait_until(lambda: not open_files(tmp_path), "its files are closed")
        async with AsyncTransportRepository.open(path, event_type=str) as transport:
            assert await transport.publish("g", "e") == 1

    asyncio.run(main())


@pytest.mark.parametrize("way", WAYS)
def test_cancelled_close_still_closes_the_store_after_running_calls(way: Way, tmp_path: Path) -> None:
    async def main() -> None:
        random = Random(seed_of(0))
        cancelled = 0
        path = tmp_path / "transport.sqlite"
        published = set[str]()
        for n in range(10):
            transport = await AsyncTransportRepository.open(path, event_type=str)
            await transport.publish("g", f"{n} before")
            calls = [asyncio.ensure_future(transport.publish("g", f"{n} {each}")) for each in range(3)]
            await asyncio.sleep(0)
            cancelled += await way(transport.close, n and random.uniform(0, 0.003)) is CANCELLED
            outcomes = await asyncio.gather(*calls, return_exceptions=True)
            assert not [outcome for outcome in outcomes if isinstance(outcome, asyncio.CancelledError)]
            published |= {f'"{n} before"'} | {
                f'"{n} {each}"' for each, outcome in enumerate(outcomes) if isinstance(outcome, int)
            }
            await transport.close()
            await wait_until(lambda: not threads(), "its threads end")
            await wait_until(lambda: not open_files(tmp_path), "its files are closed")
        assert cancelled
        with closing(sqlite3.connect(path)) as connection:
            rows = [row[0] for row in connection.execute("SELECT event FROM messages")]
        assert sorted(rows) == sorted(published)

    asyncio.run(main())


def test_cancelled_close_closes_the_store_after_a_call_that_waits_for_the_lock(tmp_path: Path) -> None:
    async def main() -> None:
        transport = await AsyncTransportRepository.open(tmp_path, event_type=str)
        with lock_held(tmp_path / "transport.sqlite"):
            call = asyncio.ensure_future(transport.publish("g", "e"))
            await asyncio.sleep(0.05)
            close = asyncio.ensure_future(transport.close())
            await asyncio.sleep(0.05)
            close.cancel()
            [outcome] = await asyncio.gather(close, return_exceptions=True)
            assert isinstance(outcome, asyncio.CancelledError)
            assert not call.done()
        assert await call == 1
        await wait_until(lambda: not threads(), "its threads end")
        await wait_until(lambda: not open_files(tmp_path), "its files are closed")

    asyncio.run(main())


def test_close_waits_for_running_operations_and_leaves_nothing_open(tmp_path: Path) -> None:
    async def main() -> None:
        transport = await AsyncTransportRepository.open(tmp_path, event_type=str)
        await transport.publish("g", "e")
        calls = [asyncio.ensure_future(transport.publish("g", "e")) for _ in range(5)]
        await asyncio.sleep(0)
        await transport.close()
        with closing(sqlite3.connect(tmp_path / "transport.sqlite")) as connection:
            assert connection.execute("SELECT count(*) FROM messages").fetchall() == [(6,)]
        assert sorted(await asyncio.gather(*calls)) == [2, 3, 4, 5, 6]
        await wait_until(lambda: not threads(), "its threads end")
        await wait_until(lambda: not open_files(tmp_path), "its files are closed")

    asyncio.run(main())


def test_store_in_a_cancelled_scope_is_closed_at_the_end_of_its_block(tmp_path: Path) -> None:
    """In a cancelled anyio scope every await is cancelled, also at the end of `async with`."""

    async def main() -> None:
        with anyio.CancelScope() as scope:
            async with AsyncTransportRepository.open(tmp_path, event_type=str) as transport:
                await transport.publish("g", "e")
                scope.cancel()
                await transport.publish("g", "cancelled")
        assert scope.cancelled_caught
        await wait_until(lambda: not threads(), "its threads end")
        await wait_until(lambda: not open_files(tmp_path), "its files are closed")

    asyncio.run(main())
