"""An AsyncWorker in the background of an application."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest
from sqlalchemy import Engine, MetaData

from qstore import AsyncTransportRepository, AsyncWorker, Event, FormatError, QstoreError, WorkerEvent, mount
from tests.support import postgres
from tests.support.conditions import PATIENCE
from tests.support.shop import async_engine

pytestmark = pytest.mark.slow


def test_worker_in_the_background_goes_on_when_its_tables_exist(
    empty_engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    """A web application can start a moment before its migration has run."""

    async def main() -> None:
        handled: asyncio.Queue[str] = asyncio.Queue()
        engine, metadata = async_engine(empty_engine.url, empty_engine.name), MetaData()
        queue = mount(metadata, stores="localqueue").localqueue(engine)
        worker = AsyncWorker(queue, lambda message: handled.put(message.payload))
        with pytest.raises(FormatError):
            await worker.run()
        async with worker, asyncio.timeout(PATIENCE):
            while "migrations" not in caplog.text:  # noqa: ASYNC110  the log has no event
                await asyncio.sleep(0.01)
            was_healthy = worker.is_healthy
            async with engine.begin() as connection:
                await connection.run_sync(metadata.create_all)
            await queue.send("placed")
            assert (await handled.get(), was_healthy, worker.is_healthy) == ("placed", False, True)
        assert not worker.is_healthy
        await engine.dispose()

    asyncio.run(main())


@pytest.mark.postgresql  # for MySQL, see `mysql_servers/test_outages.py`
def test_worker_continues_when_the_server_accepts_writes_again(caplog: pytest.LogCaptureFixture) -> None:
    """During a failover, the name of the server can lead to a replica for a while."""
    url = postgres.database()
    mode = f"ALTER DATABASE {url.database} SET default_transaction_read_only = {{}}"
    end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s AND pid <> pg_backend_pid()"

    async def main() -> None:
        succeeded: asyncio.Queue[None] = asyncio.Queue()

        async def work(_: Any) -> None:
            pass

        def observe(event: WorkerEvent) -> None:
            if event.name == "succeeded":
                succeeded.put_nowait(None)

        async with AsyncTransportRepository.open(url) as transport:
            await transport.publish("a", Event(kind="placed"))
            async with AsyncWorker(transport, work, on_event=observe), asyncio.timeout(PATIENCE):
                await succeeded.get()
                with postgres.connect(url) as administrator:
                    administrator.execute(mode.format("on").encode())
                    administrator.execute(end, (url.database,))
                    while "read-only" not in caplog.text:  # noqa: ASYNC110  a log has no event to wait for
                        await asyncio.sleep(0.01)
                    administrator.execute(mode.format("off").encode())
                async with AsyncTransportRepository.open(url) as publisher:
                    await publisher.publish("a", Event(kind="paid"))
                await succeeded.get()

    asyncio.run(main())


@pytest.mark.timing
def test_worker_whose_handlers_ignore_their_cancellation_fails(place: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example a loop with a bare `except:`. Otherwise, the worker would handle no more messages, and not say so."""

    async def main() -> None:
        may_end = asyncio.Event()
        monkeypatch.setattr("qstore.worker.async_worker.CANCELLATION_TIME", 0.1)
        monkeypatch.setattr("qstore.worker.async_worker.LONGEST_CLEANUP", 0.1)

        async def hang(_lease: Any) -> None:
            while not may_end.is_set():
                with suppress(asyncio.CancelledError):
                    await may_end.wait()

        async with AsyncTransportRepository.open(place) as transport, asyncio.timeout(PATIENCE):
            await transport.publish("a", Event(kind="placed"))
            try:
                with pytest.raises(QstoreError, match="ignore their cancellation"):
                    await AsyncWorker(transport, hang, timeout=0.1).run()
            finally:
                may_end.set()

    asyncio.run(main())
