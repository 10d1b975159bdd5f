"""harel, the program that defines transport.v1: its workers run on qstore, and its transport shares a database."""

import asyncio
import re
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("harel", reason="the extra test-all contains it")

from harel import DictStore, Event, definition_from_dsl
from harel.engine.aio.distributed import AsyncDistributedRunner
from harel.engine.aio_store import AsyncDictStore
from harel.engine.distributed import DistributedRunner
from harel.engine.transport import SqliteTransport
from sqlalchemy import MetaData, create_engine

import qstore
from qstore import AsyncTransportRepository, FormatError, Lease, StaleLease, TransportRepository, migrate
from qstore.testing import ManualClock
from tests.support.manual import DOCS, blocks_of

pytestmark = pytest.mark.slow


MACHINE = definition_from_dsl(
    "event Pay {}\nmachine order {\ninitial Open\nstate Open {}\nfinal Paid success\nfrom Open to Paid on Pay\n}",
    "order",
)
MACHINES = {MACHINE.id: MACHINE}

[WRAPPER] = [block.code for block in blocks_of(DOCS / "file-formats.md") if block.title == "harel_transport.py"]
ASYNC_WRAPPER = re.sub(r"(self\.transport\.n?ack)", r"await \1", re.sub(r"(def n?ack)", r"async \1", WRAPPER))
"""The wrapper with the changes that the page describes."""


def wrapped(transport: object, code: str = WRAPPER) -> Any:
    names: dict[str, Any] = {}
    exec(code, names)
    return names["HarelTransport"](transport)


@pytest.fixture
def transport(tmp_path: Path, clock: ManualClock) -> Iterator[TransportRepository[Event]]:
    with TransportRepository.open(tmp_path, event_type=Event, clock=clock) as opened:
        yield opened


def overtake(states: Any, transport: TransportRepository[Event], clock: ManualClock) -> Callable[[], Lease[Event]]:
    """Let another worker claim the message while harel loads its execution. The result returns that lease."""
    load, leases = states.load, []

    def slow_load(execution_id: str) -> Any:
        states.load = load
        clock.advance(60)
        leases.append(transport.claim("other"))
        return load(execution_id)

    states.load = slow_load
    return leases.pop  # type: ignore[return-value]  # the test fails at None


late_calls = pytest.mark.parametrize("call", ["ack", "nack"])
"""harel nacks the events of a suspended execution."""


@late_calls
def test_the_trap_is_real_without_the_wrapper_the_sync_worker_ends_at_a_late_call(transport, clock, call):
    runner = DistributedRunner(DictStore(), transport, MACHINES)
    worker, _ = _send_payment(runner, suspended=call == "nack")
    overtake(runner.store, transport, clock)
    with pytest.raises(StaleLease):
        worker.step()


@late_calls
def test_with_the_wrapper_a_late_call_leaves_the_message_to_the_other_worker(transport, clock, call):
    runner = DistributedRunner(DictStore(), wrapped(transport), MACHINES)
    worker, order = _send_payment(runner, suspended=call == "nack")
    other = overtake(runner.store, transport, clock)
    assert worker.step()
    transport.nack(transport.extend(other()))  # `extend` raises an error unless the other worker still has the message
    if call == "nack":
        assert worker.step()  # a nack in time delays the message
        assert not worker.step()
        runner.resume(order)
        clock.advance(60)
    assert worker.step()
    assert (runner.store.load(order).outcome, transport.peek()) == ("success", [])


def _send_payment(runner: Any, *, suspended: bool) -> tuple[Any, str]:
    worker, order = runner.worker(), runner.create(MACHINE.id).id
    assert worker.step()
    runner.send(order, Event(kind="Pay"))
    if suspended:
        runner.suspend(order)
    return worker, order


@late_calls
@pytest.mark.parametrize("has_wrapper", [True, False], ids=["step with the wrapper", "run without it"])
def test_the_async_worker_goes_on_after_a_late_call(tmp_path, transport, clock, call, has_wrapper):
    async def work() -> None:
        async with AsyncTransportRepository.open(tmp_path, event_type=Event, clock=clock) as opened:
            given = wrapped(opened, ASYNC_WRAPPER) if has_wrapper else opened
            runner = AsyncDistributedRunner(AsyncDictStore(), given, MACHINES)
            worker, order = runner.worker(concurrency=1), (await runner.create(MACHINE.id)).id
            assert await worker.step()
            await runner.send(order, Event(kind="Pay"))
            if call == "nack":
                await runner.suspend(order)
            other = overtake(runner.store, transport, clock)
            if has_wrapper:
                assert await worker.step()
            else:
                stop = asyncio.Event()

                async def stop_when_idle() -> int:
                    stop.set()
                    return 0

                worker.fire_due_timers = stop_when_idle
                await worker.run(stop)
            transport.nack(transport.extend(other()))
            await runner.resume(order)
            assert await worker.step()
            assert (await runner.store.load(order)).outcome == "success"

    asyncio.run(work())
    assert transport.peek() == []


def test_the_transport_of_harel_shares_a_database_in_which_qstore_has_its_prefix(tmp_path: Path) -> None:
    path = tmp_path / "shop.sqlite"
    with closing(SqliteTransport(path)) as theirs:
        theirs.publish("order", Event(kind="first"))
        engine = create_engine(f"sqlite:///{path}")
        naming = qstore.mount(MetaData(), prefix="harel_", stores=["transport"]).naming
        migrate.upgrade(engine, naming=naming)
        ours = TransportRepository(engine, event_type=Event, naming=naming)
        ours.publish("order", Event(kind="second"))
        theirs.publish("order", Event(kind="third"))
        sides: list[tuple[Any, Any, str]] = [(ours, theirs, "first"), (theirs, ours, "second"), (ours, theirs, "third")]
        for one, other, kind in sides:
            lease = one.claim("one", 600)
            assert (lease.event.kind, other.claim("other", 600)) == (kind, None)
            one.ack(lease)
        assert ours.peek() == []
        engine.dispose()


def test_the_transport_of_harel_and_a_native_store_do_not_share_messages(tmp_path, transport):
    transport.publish("order", Event(kind="Pay"))
    with closing(SqliteTransport(tmp_path / "transport.sqlite")) as theirs:
        assert theirs.claim("harel", 30) is None
    SqliteTransport(tmp_path / "harel.sqlite").close()
    with pytest.raises(FormatError, match="harel_transport_messages"):
        TransportRepository.open(tmp_path / "harel.sqlite")
