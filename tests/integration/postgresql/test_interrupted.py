"""Calls on PostgreSQL that are cancelled while they wait for a lock, and forks. Cases H14 and H38."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any

import psycopg
import pytest
from sqlalchemy import URL, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from qstore import AsyncLocalKvRepository, AsyncTransportRepository, LocalKvRepository, TransportRepository
from tests.support import postgres
from tests.support.backends import LOCK_GROUP, MOUNTED
from tests.support.seeds import seed_of
from tests.support.systems import only_unix

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


HELD = 60
"""Seconds for which the lock is held. A cancelled call must not wait for so long."""


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize("joined", [False, True], ids=["own", "joined"])
@pytest.mark.parametrize("call", ["publish", "publish_many", "put"])
def test_a_call_that_is_cancelled_while_it_waits_for_a_row_ends_at_once_and_changes_nothing(
    url: URL, driver: str, call: str, *, joined: bool
) -> None:
    """The application holds the lock for much longer."""

    async def main(holder: psycopg.Connection[Any]) -> tuple[bool, int]:
        engine = create_async_engine(url.set(drivername=f"postgresql+{driver}"), pool_size=1, max_overflow=0)
        async with AsyncSession(engine) as session:
            bind: Any = session if joined else engine
            messages = AsyncTransportRepository(bind, event_type=str, naming=MOUNTED)
            kv = AsyncLocalKvRepository(bind, naming=MOUNTED)
            calls: dict[str, Callable[[], Any]] = {
                "publish": lambda: messages.publish("locked", "late"),
                "publish_many": lambda: messages.publish_many([("a", "late"), ("locked", "late")]),
                "put": lambda: kv.put("locked", b"late"),
            }
            freed = asyncio.get_running_loop().call_later(HELD, holder.execute, "ROLLBACK")
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(calls[call](), 0.2)
            at_once = holder.info.transaction_status == psycopg.pq.TransactionStatus.INTRANS
            freed.cancel()
            holder.execute("ROLLBACK")
            await session.rollback()
        out: int = engine.sync_engine.pool.checkedout()  # type: ignore[attr-defined]  # only a QueuePool has it
        assert await AsyncTransportRepository(engine, event_type=str, naming=MOUNTED).publish("next", "e")
        await engine.dispose()
        return at_once, out

    engine = create_engine(url)
    TransportRepository(engine, event_type=str, naming=MOUNTED).publish("locked", "first")
    LocalKvRepository(engine, naming=MOUNTED).put("locked", b"first")
    engine.dispose()
    with postgres.connect(url) as holder, postgres.connect(url) as other:
        holder.execute("BEGIN")
        holder.execute(LOCK_GROUP.format("locked").encode())
        holder.execute("SELECT 1 FROM qstore_localkv_kv FOR UPDATE")
        at_once, out = asyncio.run(main(holder))
        late = other.execute("SELECT count(*) FROM qstore_transport_messages WHERE event = '\"late\"'").fetchone()
        value = other.execute("SELECT value FROM qstore_localkv_kv").fetchone()
    assert (late, value, out) == ((0,), (b"first",), 0)
    assert at_once


FORK = """
import os, signal, sys
from qstore import TransportRepository
messages = TransportRepository.open(sys.argv[1], event_type=str)
messages.publish("before", "e")
child = os.fork()
signal.alarm(100)
for number in range(30):
    messages.publish(f"{'child' if child == 0 else 'parent'} {number}", "e")
if child == 0:
    os._exit(0)
_, status = os.waitpid(child, 0)
messages.close()
sys.exit(status != 0)
"""


@only_unix("fork")
def test_parent_and_child_never_share_a_connection_after_a_fork(url: URL) -> None:
    """The child opens its own connection, or gets an error."""
    arguments = [sys.executable, "-W", "ignore", "-c", FORK, url.render_as_string(hide_password=False)]
    with subprocess.Popen(arguments) as process:
        try:
            assert process.wait(100) == 0
        finally:
            process.kill()
    with postgres.connect(url) as connection:
        assert connection.execute("SELECT count(*) FROM qstore_transport_messages").fetchone() == (61,)


CLOSING = """
import os, signal, sys
from qstore import TransportRepository
messages = TransportRepository.open(sys.argv[1], event_type=str)
messages.publish("before", "e")
if os.fork() == 0:
    messages.close()
    os._exit(0)
signal.alarm(100)
os.wait()
messages.publish("after", "e")
messages.close()
"""


@only_unix("fork")
def test_a_child_that_closes_a_repository_does_not_close_its_parents_connection(url: URL) -> None:
    arguments = [sys.executable, "-W", "ignore", "-c", CLOSING, url.render_as_string(hide_password=False)]
    assert subprocess.run(arguments, timeout=100, check=False).returncode == 0


ORPHANED = """
import os, signal, sys, time
from qstore import Naming, TransportRepository, open_engine
with open_engine(sys.argv[1]).connect() as connection:
    child = os.fork()
    if child == 0:
        os.close(1)
        time.sleep(60)
        os._exit(0)
    TransportRepository(connection, event_type=str, naming=Naming("qstore_")).publish("g", "never")
    print(child, flush=True)
    os.kill(os.getpid(), signal.SIGKILL)
"""

ORPHANED_ASYNC = """
import asyncio, os, signal, sys, time
from qstore import AsyncTransportRepository, Naming, open_async_engine
async def main():
    async with open_async_engine(sys.argv[1]).connect() as connection:
        child = os.fork()
        if child == 0:
            os.close(1)
            time.sleep(60)
            os._exit(0)
        await AsyncTransportRepository(connection, event_type=str, naming=Naming("qstore_")).publish("g", "never")
        print(child, flush=True)
        os.kill(os.getpid(), signal.SIGKILL)
asyncio.run(main())
"""


@pytest.mark.skipif(not hasattr(os, "fork"), reason="has no fork")
@pytest.mark.parametrize(
    ("script", "driver"), [(ORPHANED, "psycopg"), (ORPHANED_ASYNC, "psycopg"), (ORPHANED_ASYNC, "asyncpg")]
)
@only_unix("fork")
def test_the_locks_of_a_killed_parent_are_released_although_its_child_is_running(
    url: URL, script: str, driver: str
) -> None:
    """The server ends a session when its socket is closed.

    If a child inherits the socket, the transaction stays open.
    """
    waiting = url.update_query_dict({"options": "-c lock_timeout=10s"})
    with TransportRepository.open(waiting, event_type=str) as messages:
        messages.publish("g", "first")
        named = url.set(drivername=f"postgresql+{driver}").render_as_string(hide_password=False)
        arguments = [sys.executable, "-W", "ignore", "-c", script, named]
        with subprocess.Popen(arguments, text=True, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            child = int(process.stdout.readline())
            try:
                assert process.wait(100) == -signal.SIGKILL
                messages.publish("g", "second")
                os.kill(child, 0)
            finally:
                os.kill(child, signal.SIGKILL)
    with postgres.connect(url) as connection:
        events = connection.execute("SELECT event FROM qstore_transport_messages ORDER BY seq").fetchall()
    assert events == [('"first"',), ('"second"',)]


# With asyncpg, this once left a connection open on Python 3.12. The cause is not known.
@pytest.mark.parametrize("driver", ["psycopg", pytest.param("asyncpg", marks=pytest.mark.slow)])
def test_calls_that_are_cancelled_at_any_time_leave_the_pool_unchanged(url: URL, driver: str) -> None:
    async def main() -> tuple[list[str], set[bool], int]:
        engine = create_async_engine(url.set(drivername=f"postgresql+{driver}"), pool_size=2, max_overflow=0)
        messages = AsyncTransportRepository(engine, event_type=str, naming=MOUNTED)
        random, kept = Random(seed_of(1)), []

        async def publish(number: int) -> None:
            events = [f"{number}.0", f"{number}.1"]
            with suppress(TimeoutError):
                await asyncio.wait_for(messages.publish_many([(f"g{number % 3}", each) for each in events]), limit())
                kept.extend(events)

        def limit() -> float:
            return random.choice((random.uniform(0, 0.02), 5))

        for number in range(0, 240, 8):
            await asyncio.gather(*(publish(number + n) for n in range(8)))
        out: int = engine.sync_engine.pool.checkedout()  # type: ignore[attr-defined]  # only a QueuePool has it
        async with engine.connect() as one, engine.connect() as other:
            modes = {(await each.get_raw_connection()).autocommit for each in (one, other)}
        await engine.dispose()
        return kept, modes, out

    kept, modes, out = asyncio.run(main())
    with postgres.connect(url) as connection:
        stored = [event.strip('"') for (event,) in connection.execute("SELECT event FROM qstore_transport_messages")]
    assert (modes, out) == ({False}, 0)
    assert set(kept) <= set(stored)
    assert len(stored) == len(set(stored))
    assert {each.split(".")[0] for each in stored if each.endswith(".0")} == {
        each.split(".")[0] for each in stored if each.endswith(".1")
    }
    assert 0 < len(kept) < 480


@pytest.mark.skipif(not hasattr(signal, "setitimer"), reason="needs signals")
@only_unix("SIGALRM")
def test_exception_of_a_signal_handler_reaches_the_caller_of_a_running_statement(url: URL) -> None:
    """Task queues limit the time of a task with such an exception."""

    class TimeLimit(Exception):
        pass

    def interrupt(*_: object) -> None:
        raise TimeLimit

    engine = create_engine(url)
    kv = LocalKvRepository(engine, naming=MOUNTED)
    before = signal.signal(signal.SIGALRM, interrupt)
    with Session(engine) as session:
        kv.within(session).put("key", b"1")  # the next put waits for this transaction
        signal.setitimer(signal.ITIMER_REAL, 0.2)
        try:
            with pytest.raises(TimeLimit):
                kv.put("key", b"2")
        finally:
            signal.signal(signal.SIGALRM, before)
    assert kv.put("other", b"3")
    engine.dispose()
