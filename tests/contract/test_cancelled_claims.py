"""A message that was delivered to a cancelled call is given back at once (lifecycle 5)."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast

import pytest
from sqlalchemy import URL, NullPool, event
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.util import await_only

from qstore import AsyncLocalQueueRepository, AsyncTransportRepository, Event, Naming, migrate, open_async_engine
from qstore.backends.database.cancellation import raise_if_cancelled, run_cancellable
from tests.support import postgres
from tests.support.backends import HostBackend, backend_of
from tests.support.cancelling import Tracing
from tests.support.marks import on_postgresql


async def until(call: Any) -> Any:
    """Repeat a call until it returns something."""
    async with asyncio.timeout(60):
        while not (found := await call()):  # noqa: ASYNC110  nothing announces it
            await asyncio.sleep(0.005)
    return found


@pytest.mark.parametrize("store", ["transport", "localqueue"])
@pytest.mark.parametrize(
    "driver", ["sqlite+aiosqlite", on_postgresql("postgresql+psycopg"), on_postgresql("postgresql+asyncpg")]
)
def test_delivery_to_a_cancelled_call_is_undone_and_does_not_count(driver: str, store: str, tmp_path: Path) -> None:
    """The call is cancelled after its commit. Before, the message was not delivered, given back, or lost."""
    url = URL.create(driver, database=str(tmp_path / "store.sqlite"))
    if driver != "sqlite+aiosqlite":
        url = postgres.database().set(drivername=driver)

    async def main() -> None:
        engine = create_async_engine(url)
        await migrate.upgrade_async(engine, stores=[store])
        transport, queue = AsyncTransportRepository(engine), AsyncLocalQueueRepository(engine)

        async def take(at_most: int, visibility: float) -> Any:
            if store == "localqueue":
                return await queue.receive(at_most, visibility_timeout=visibility)
            if at_most > 1:
                return await transport.claim_many("worker", at_most, visibility)
            lease = await transport.claim("worker", visibility)
            return [lease] if lease else []

        await (transport.publish("group", Event(kind="placed")) if store == "transport" else queue.send("text"))
        for attempt, has_expired in enumerate([False, False, True], 1):
            for at_most in (1, 5):
                task = asyncio.ensure_future(take(at_most, 3600))

                def cancel(*_: object, task: asyncio.Future[Any] = task) -> None:
                    task.cancel()

                name = "commit" if driver == "sqlite+aiosqlite" else "after_cursor_execute"
                event.listen(engine.sync_engine, name, cancel)
                with pytest.raises(asyncio.CancelledError):
                    await task
                event.remove(engine.sync_engine, name, cancel)
            [taken] = await until(lambda: take(1, 0.01 if attempt == 2 else 3600))  # noqa: B023  called at once
            assert (taken.attempt, taken.previous_lease_expired) == (attempt, has_expired)
            if attempt == 1:
                await (transport if store == "transport" else queue).nack(taken)
            await asyncio.sleep(0.02)
        await engine.dispose()

    asyncio.run(main())
    if driver != "sqlite+aiosqlite":
        postgres.drop(url)


@pytest.mark.timing
@pytest.mark.parametrize("store", ["transport", "localqueue"])
@pytest.mark.parametrize("driver", ["sqlite", on_postgresql("psycopg"), on_postgresql("asyncpg")])
def test_call_that_runs_when_its_event_loop_ends_gives_back_what_it_took(
    driver: str, store: str, tmp_path: Path
) -> None:
    """`asyncio.run` cancels all tasks when its main function returns."""
    kind: Any = AsyncTransportRepository if store == "transport" else AsyncLocalQueueRepository
    url = URL.create("sqlite", database=str(tmp_path / "store.sqlite"))
    if driver != "sqlite":
        url = postgres.database().set(drivername=f"postgresql+{driver}")

    @asynccontextmanager
    async def opened(main: asyncio.Task[Any] | None = None) -> AsyncIterator[Any]:
        """Open the store. With `main`, each operation waits until this task has ended."""

        def pause() -> float:
            while main and not main.done():
                time.sleep(0.001)
            return time.time()

        async def until_main_ends() -> None:
            while main and not main.done():  # noqa: ASYNC110  nothing announces it
                await asyncio.sleep(0.001)

        if driver == "sqlite":
            async with kind.open(url, clock=pause) as repository:
                yield repository
        else:  # without a pool, each connection is closed after its use, also when the event loop ends
            engine = create_async_engine(url, poolclass=NullPool)
            event.listen(engine.sync_engine, "after_cursor_execute", lambda *_: await_only(until_main_ends()))
            yield kind(engine, naming=Naming("qstore_"))

    async def take(repository: Any) -> Any:
        return await (repository.claim("worker", 3600) if store == "transport" else repository.receive())

    async def leave() -> None:
        """Return while a call runs."""
        context = opened(asyncio.current_task())
        calls.append(asyncio.ensure_future(take(await context.__aenter__())))
        await asyncio.sleep(0.1)

    async def use(call: Callable[[Any], Any]) -> None:
        async with opened() as repository:
            await call(repository)

    calls: list[asyncio.Future[Any]] = []
    asyncio.run(use(lambda it: it.publish("group", Event(kind="placed")) if store == "transport" else it.send("text")))
    asyncio.run(leave())
    assert calls[0].cancelled()
    asyncio.run(use(lambda it: until(lambda: take(it))))
    if driver != "sqlite":
        postgres.drop(url)


@pytest.mark.parametrize("store", ["transport", "localqueue"])
@pytest.mark.parametrize("create", [create_async_engine, open_async_engine])
def test_message_for_a_cancelled_call_in_the_applications_transaction_is_given_back(
    create: Callable[[Any], AsyncEngine], store: str, tmp_path: Path
) -> None:
    """The call is cancelled while its savepoint ends. Then the application commits its transaction."""

    async def main() -> None:
        engine = create(URL.create("sqlite+aiosqlite", database=str(tmp_path / "store.sqlite")))
        tracing, loop = Tracing(), asyncio.get_running_loop()
        tracing.attach(engine)
        await migrate.upgrade_async(engine, stores=[store])
        transport, queue = AsyncTransportRepository(engine), AsyncLocalQueueRepository(engine)
        await (transport.publish("group", Event(kind="placed")) if store == "transport" else queue.send("text"))
        async with AsyncSession(engine) as session, session.begin():
            tracing.on_statement = lambda sql: sql.startswith("RELEASE") and loop.call_soon_threadsafe(task.cancel)
            joined: Any = (transport if store == "transport" else queue).within(session)
            task = asyncio.ensure_future(joined.claim("worker", 3600) if store == "transport" else joined.receive())
            with pytest.raises(asyncio.CancelledError):
                await task
            tracing.on_statement = lambda _: None
        [taken] = await (transport.claim_many("worker", 5) if store == "transport" else queue.receive(5))
        assert taken.attempt == 1
        await engine.dispose()

    asyncio.run(main())


@pytest.mark.parametrize("store", ["transport", "localqueue"])
@pytest.mark.parametrize("kind", ["host", on_postgresql("postgres")])
def test_message_is_given_back_if_ctrl_c_interrupts_the_call_after_its_commit(
    kind: str, store: str, tmp_path: Path
) -> None:
    with backend_of(kind, tmp_path) as backend:
        repository: Any = getattr(backend, store)()
        repository.publish("group", Event(kind="placed")) if store == "transport" else repository.send("text")
        interrupted: list[object] = []

        def interrupt(*_: object) -> None:
            if not interrupted:
                interrupted.append(True)
                raise KeyboardInterrupt

        def take() -> Any:
            return repository.claim("worker", 3600) if store == "transport" else repository.receive()[0]

        event.listen(cast(HostBackend, backend)._engine(store), "reset", interrupt)  # the connection goes to the pool
        with pytest.raises(KeyboardInterrupt):
            take()
        assert take().attempt == 1


def test_undo_of_a_cancelled_call_is_not_cancelled_while_it_waits_for_the_write_lock() -> None:
    """`raise_if_cancelled` runs between two attempts to take the lock."""

    async def main() -> None:
        has_started, is_undone = asyncio.Event(), asyncio.Event()

        def operation() -> int:
            has_started.set()
            await_only(asyncio.sleep(0.01))
            return 1

        async def undo(_result: int) -> None:
            raise_if_cancelled()
            is_undone.set()

        running = run_cancellable(lambda call: int(call()), operation, commits_each=True, undo=undo)
        call = asyncio.ensure_future(running)
        await has_started.wait()
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        async with asyncio.timeout(10):
            await is_undone.wait()

    asyncio.run(main())


@pytest.mark.timing
@pytest.mark.postgresql
@pytest.mark.parametrize("store", ["transport", "localqueue"])
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_message_is_given_back_if_the_event_loop_ends_before_it_has_read_the_reply(driver: str, store: str) -> None:
    kind: Any = AsyncTransportRepository if store == "transport" else AsyncLocalQueueRepository
    url = postgres.database().set(drivername=f"postgresql+{driver}")
    calls: list[asyncio.Future[Any]] = []

    async def take(repository: Any) -> Any:
        return await (repository.claim("worker", 3600) if store == "transport" else repository.receive())

    async def main() -> None:
        engine = create_async_engine(url, poolclass=NullPool)
        repository = kind(engine, naming=Naming("qstore_"))
        await (repository.publish("group", Event(kind="placed")) if store == "transport" else repository.send("text"))
        sent = asyncio.Event()
        event.listen(engine.sync_engine, "before_cursor_execute", lambda *_: sent.set())
        calls.append(asyncio.ensure_future(take(repository)))
        await sent.wait()
        time.sleep(0.2)  # noqa: ASYNC251  the server replies while the event loop is blocked

    async def again() -> None:
        engine = create_async_engine(url, poolclass=NullPool)
        assert await until(lambda: take(kind(engine, naming=Naming("qstore_"))))

    asyncio.run(main())
    assert calls[0].cancelled()
    asyncio.run(again())
    postgres.drop(url)
