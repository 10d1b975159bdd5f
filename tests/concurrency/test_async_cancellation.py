"""A cancelled call has either happened completely or not at all, and leaves no locks or connections behind."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest

from tests.concurrency.cancelled_operations import STEP, VISIBILITY, Model, Operation, changed, result_of, rows_of
from tests.concurrency.cancelled_stores import KINDS, stores_of
from tests.support.cancelling import (
    CANCELLED,
    GUARD,
    WAYS,
    CancelAt,
    Tracing,
    intact,
    lock_held,
    settled,
    wait_until,
    without_cancelling,
)
from tests.support.histories import chosen, replayable
from tests.support.marks import exhaustive_except
from tests.support.seeds import seed_of

pytestmark = pytest.mark.slow


CANCELS = {"opened": 400, "host": 250, "connection": 175, "session": 175}
"""The numbers of calls to cancel, 1,000 in total."""


@pytest.mark.exhaustive_if(kind="opened")
@pytest.mark.parametrize("kind", exhaustive_except(["opened", "session"], KINDS))
def test_stores_match_the_model_after_a_thousand_random_cancellations(kind: str, tmp_path: Path) -> None:
    for seed in chosen(1):
        steps: list[str] = []
        directory = tmp_path / str(seed)
        directory.mkdir()
        with replayable(seed, steps) as random:
            asyncio.run(_history(kind, directory, random, steps))


async def _history(kind: str, directory: Path, random: Random, steps: list[str]) -> None:
    async with stores_of(kind, directory) as stores:
        model = Model(stores, random)
        cancels = 0
        while cancels < CANCELS[kind]:
            stores.clock.advance(STEP)
            operation = model.next()
            way = random.choice(WAYS) if random.random() < 0.6 else without_cancelling
            delay = random.choice((0.0, random.uniform(0, 0.001), random.uniform(0, 0.005), random.uniform(0, 0.015)))
            held = random.uniform(0, 0.006) if random.random() < 0.3 else None
            commits = stores.end is None or random.random() < 0.6
            steps.append(f"{operation.name}, {way.__name__} after {delay:.6f}, lock held {held}, commits {commits}")
            outcome = await _step(model, operation, way, delay, held, commits)
            steps[-1] += f": {'cancelled' if outcome is CANCELLED else outcome!r}"
            cancels += outcome is CANCELLED
        await model.drain()


async def _step(
    model: Model,
    operation: Operation,
    way: Callable[[Callable[[], Awaitable[Any]], float], Awaitable[Any]],
    delay: float,
    held: float | None,
    commits: bool,
) -> Any:
    stores = model.stores
    before, stamps = model.read_rows(operation.store), model.stamps()
    takes = operation.name in ("claim", "receive")
    held_before = model.held(operation.store) if takes else 0
    if held is None:
        outcome = await way(lambda: result_of(operation), delay)
    else:
        with lock_held(stores.files.path(operation.store)) as other:
            asyncio.get_running_loop().call_later(held, other.execute, "ROLLBACK")
            outcome = await way(lambda: result_of(operation), delay)
            await wait_until(lambda: not other.in_transaction, "the other connection releases the lock")
    await settled(stores.engines[operation.store])
    if stores.end is not None:
        await stores.end(commits)
    after = model.read_rows(operation.store)
    rows = changed(before, after)
    if not commits:
        assert rows == 0, "rows remain after a rollback"
    elif outcome is CANCELLED:
        assert rows in (0, operation.rows), f"{operation.name} has happened partially"
    else:
        assert rows == rows_of(operation, outcome), f"{operation.name} returned {outcome!r}"
    if takes and outcome is CANCELLED and commits:  # as after a nack, the group can have had its turn
        assert model.held(operation.store) == held_before, "messages of a cancelled call are still leased"
    elif operation.name == "claim":
        assert changed(stamps, model.stamps()) == rows, "only the message or only its group is claimed"
    if rows:
        operation.happened(outcome)
    await intact(stores.engines[operation.store], stores.files.path(operation.store), out=stores.own)
    assert model.read_rows(operation.store) == after, "a cancelled call has happened later"
    model.check()
    return outcome


@pytest.mark.parametrize("kind", KINDS)
def test_cancelled_calls_do_not_affect_concurrent_calls(kind: str, tmp_path: Path) -> None:
    async def main() -> None:
        async with stores_of(kind, tmp_path) as stores:
            random = Random(seed_of(0))
            reported: dict[int, str] = {}
            unknown: set[str] = set()
            for turn in range(10):
                names = [f"{turn}, {n}" for n in range(30)]
                tasks = [asyncio.ensure_future(stores.transport.publish(f"g{len(n)}", n)) for n in names]
                for task in random.sample(tasks, 10):
                    await asyncio.sleep(random.choice((0, 0, 0.001)))
                    task.cancel()
                outcomes: list[Any] = await asyncio.gather(*tasks, return_exceptions=True)
                for name, outcome in zip(names, outcomes, strict=True):
                    if isinstance(outcome, int):
                        reported[outcome] = f'"{name}"'
                    else:
                        assert isinstance(outcome, asyncio.CancelledError)
                        unknown.add(f'"{name}"')
                if stores.end is not None:
                    await stores.end(True)
                await intact(stores.engines["transport"], stores.files.path("transport"), out=stores.own)
            found = dict(stores.files.sql("transport", "SELECT seq, event FROM {messages}"))
            assert {seq: found.get(seq) for seq in reported} == reported
            others = [event for seq, event in found.items() if seq not in reported]
            assert len(set(others)) == len(others)
            assert set(others) <= unknown

    asyncio.run(main())


class ClockError(BaseException):
    """Not a subclass of Exception."""


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("error", [ValueError, StopIteration, StopAsyncIteration, GeneratorExit, ClockError])
def test_call_ends_if_its_clock_raises_any_exception(kind: str, error: type[BaseException], tmp_path: Path) -> None:
    """A mocked clock may raise StopIteration."""

    async def main() -> None:
        async with stores_of(kind, tmp_path) as stores:
            stores.clock.error = error
            async with asyncio.timeout(GUARD):
                with pytest.raises((error, RuntimeError)):
                    await stores.localkv.put("k", b"v", ttl=60)
            stores.clock.error = None
            assert await stores.localkv.put("k", b"w")
            if stores.end is not None:
                await stores.end(True)
            assert stores.files.sql("localkv", "SELECT value FROM {kv}") == [(b"w",)]
            await intact(stores.engines["localkv"], stores.files.path("localkv"), out=stores.own)

    asyncio.run(main())


OPERATIONS = (
    "publish",
    "publish_many",
    "claim",
    "ack",
    "nack",
    "extend",
    "put",
    "put_if_absent",
    "put_many",
    "send_many",
    "receive",
    "queue_ack",
    "queue_nack",
)


@pytest.mark.exhaustive_if(kind=["host", "connection"])
@pytest.mark.parametrize("kind", KINDS)
def test_call_cancelled_at_any_statement_is_rolled_back_or_completed(kind: str, tmp_path: Path) -> None:
    asyncio.run(_each_statement(kind, tmp_path))


async def _each_statement(kind: str, directory: Path) -> None:
    tracing = Tracing()
    async with stores_of(kind, directory, tracing.attach) as stores:
        model = Model(stores, Random(seed_of(0)))
        for name in OPERATIONS:
            n = 0
            cancelled_at: list[str] = []
            while n == len(cancelled_at):
                n += 1
                await _prepare(model)
                operation: Operation = getattr(model, name)()
                before = model.read_rows(operation.store)
                takes = name in ("claim", "receive")
                held_before = model.held(operation.store) if takes else 0
                task = asyncio.ensure_future(result_of(operation))
                at = CancelAt(tracing, task, n)
                outcome: Any = (await asyncio.gather(task, return_exceptions=True))[0]
                tracing.on_statement = lambda _: None
                await settled(stores.engines[operation.store])
                if stores.end is not None:
                    await stores.end(True)
                rows = changed(before, model.read_rows(operation.store))
                if at.at is not None:
                    cancelled_at.append(at.at)
                    assert isinstance(outcome, asyncio.CancelledError), (name, at.at, outcome)
                ending = at.at is None or at.at.startswith(("COMMIT", "RELEASE"))
                if at.at is not None and takes:
                    assert model.held(operation.store) == held_before, (name, at.at)
                    assert ending or rows == 0, (name, at.at)
                elif stores.end is not None and not ending:  # a write of one statement has no savepoint there
                    assert rows in (0, operation.rows), (name, at.at)
                else:
                    assert rows == (operation.rows if ending else 0), (name, at.at)
                if rows:
                    operation.happened(CANCELLED if at.at else outcome)
                await intact(stores.engines[operation.store], stores.files.path(operation.store), out=stores.own)
                model.check()
            assert len(cancelled_at) >= 3, f"{name} was cancelled at {cancelled_at} only"
        await model.drain()


async def _prepare(model: Model) -> None:
    """Create a free and a leased message in the transport, and a due and a received one in the queue."""
    stores = model.stores
    stores.clock.advance(100.0)
    for group in ("a", "b"):
        event = model.name("event")
        await stores.transport.publish(f"{event}, {group}", event)
        model.events.add(event)
    payloads = [model.name("payload") for _ in range(6)]
    await stores.localqueue.send_many(payloads)
    model.payloads.update(payloads)
    model.claimed(await stores.transport.claim("w", VISIBILITY))
    model.taken(await stores.localqueue.receive(1, visibility_timeout=VISIBILITY))
    if stores.end is not None:
        await stores.end(True)
    model.leases, model.received = model.leases[-1:], model.received[-1:]
    stores.clock.advance(STEP)
