"""Several asyncio tasks use one session or connection at the same time."""

import asyncio
from contextlib import asynccontextmanager, contextmanager

import pytest
from sqlalchemy import AsyncAdaptedQueuePool, NullPool, event, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import qstore
from qstore.compat.sqlalchemy.greenlets import await_only
from tests.support.application import only_sqlite
from tests.support.databases import async_url
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow


@asynccontextmanager
async def transaction(app, kind="session"):
    async with app.async_engine() as engine, asyncio.timeout(60):
        bind = AsyncSession(engine) if kind == "session" else engine.connect()
        async with bind:
            await bind.execute(select(1))
            yield bind
            await bind.commit()


@mysql_in_ci("app")
@pytest.mark.parametrize("kind", ["session", "connection"])
def test_gathered_sends_with_one_unique_key_run_one_call(app, kind):
    once = app.recorder().options(unique="ada")

    async def request():
        async with transaction(app, kind) as bind:
            await asyncio.gather(*(once.send(bind, number) for number in range(6)))

    asyncio.run(request())
    app.drain()
    assert app.calls == [0]


def test_gathered_operations_on_calls_and_keys_run_in_their_order(app):
    once = app.recorder().options(unique="ada")
    first = once.send(app.engine, "first")

    async def request():
        async with transaction(app) as session:
            return await asyncio.gather(
                app.tasks.cancel(session, first),
                app.tasks.stores.localkv(session).put("cart", b"apple"),
                once.send(session, "second"),
                app.tasks.status(session, first),
            )

    *_, status = asyncio.run(request())
    assert status.state == "cancelled"
    app.drain()
    assert app.calls == ["second"]


def test_a_middleware_can_use_the_session_of_the_send(app):
    record = app.recorder()
    audit = app.recorder(name="audit")

    class Audit(qstore.Middleware):
        def __init__(self, session):
            self.session = session

        @contextmanager
        def around_send(self, sending):
            if sending.kind == "record":
                await_only(audit.send(self.session, "awaited"))
                await_only(asyncio.create_task(audit.send(self.session, "in a task")))
            yield

    async def request():
        async with transaction(app) as session:
            app.tasks.add_middleware(Audit(session))
            await asyncio.gather(record.send(session, 1), record.send(session, 2))

    asyncio.run(request())
    app.drain()
    assert app.calls == ["awaited", "in a task", 1, "awaited", "in a task", 2]


def test_a_listener_can_use_the_session_of_the_send(app):
    record = app.recorder()

    async def request():
        async with transaction(app) as session:
            kv = app.tasks.stores.localkv(session)
            engine = session.bind.sync_engine
            event.listen(engine, "before_execute", lambda *_: await_only(kv.put("seen", b"1")), once=True)
            await record.send(session, "sent")

    asyncio.run(request())
    assert app.stored_keys() == ["seen"]


def test_a_drained_task_can_gather_sends(app):
    once = app.recorder().options(unique="ada")

    @app.task()
    async def fan_out(session: AsyncSession) -> None:
        await asyncio.gather(*(once.send(session, number) for number in range(3)))

    async def drain():
        async with transaction(app) as session:
            await fan_out.send(session)
            await app.tasks.drain(session)

    asyncio.run(drain())
    assert app.calls == [0]


async def start_sends(task, bind):
    """Leave one send running and two waiting, as `gather` does if another of its members fails."""
    await bind.execute(select(1))
    sends = asyncio.gather(*(task.send(bind, number) for number in range(3)), return_exceptions=True)
    await asyncio.sleep(0)
    return sends


@mysql_in_ci("app")
@pytest.mark.parametrize("kind", ["session", "connection"])
@pytest.mark.parametrize("in_savepoint", [False, True], ids=["transaction", "savepoint"])
@pytest.mark.parametrize(("end", "expected"), [("commit", [0, 1, 2]), ("rollback", [])])
def test_a_commit_or_rollback_includes_the_waiting_sends(app, kind, in_savepoint, end, expected):
    record = app.recorder()

    async def request():
        async with transaction(app, kind) as bind:
            await app.tasks.stores.localkv(bind).put("cart", b"apple")
            ending = await bind.begin_nested() if in_savepoint else bind
            sends = await start_sends(record, bind)
            await getattr(ending, end)()
            return await sends

    assert [type(sent) for sent in asyncio.run(request())] == [qstore.Sent] * 3
    app.drain()
    assert app.calls == expected


def test_a_commit_between_two_turns_includes_the_waiting_sends(app):
    record = app.recorder()

    async def request():
        async with transaction(app) as session:
            later = asyncio.gather(record.send(session, 2), record.send(session, 3))
            await record.send(session, 1)
            await session.commit()
            await later

    asyncio.run(request())
    assert app.drain() == 3


def test_the_waiting_sends_do_not_reopen_a_closed_session(app):
    record = app.recorder()

    async def request():
        async with transaction(app) as session:
            await record.send(session, "first")
            sends = await start_sends(record, session)
            await session.close()
            return await sends

    *_, refusal = asyncio.run(request())
    assert "transaction has ended" in str(refusal)
    assert app.drain() == 0


def test_the_running_send_does_not_reopen_a_closed_session(app):
    """The rollback waits for the send. In a new transaction, the send could wait for the locks of the session."""
    record = app.recorder()

    class Late(qstore.Middleware):
        @contextmanager
        def around_send(self, sending):
            await_only(asyncio.sleep(0))
            yield

    async def request():
        async with transaction(app) as session:
            sends = await start_sends(record, session)
            await session.close()
            await sends
            assert not session.in_transaction()
            await record.send(session, "later")

    app.tasks.add_middleware(Late())
    asyncio.run(request())
    app.drain()
    assert app.calls == ["later"]


def test_a_send_that_was_still_connecting_does_not_reopen_a_closed_session(app):
    record = app.recorder()

    async def request():
        engine = create_async_engine(async_url(app.engine.url), poolclass=AsyncAdaptedQueuePool, pool_pre_ping=True)
        await record.options(unique="eve").send(engine, "eve")
        is_sending = asyncio.Event()
        event.listen(engine.sync_engine, "before_cursor_execute", lambda *_: is_sending.set())
        async with AsyncSession(engine) as session:
            unique_sends = (record.options(unique=name).send(session, name) for name in ("ada", "bob"))
            sends = asyncio.gather(*unique_sends, return_exceptions=True)
            await is_sending.wait()
        await sends
        assert isinstance(engine.pool, AsyncAdaptedQueuePool)
        in_use = engine.pool.checkedout()
        await session.close()
        await engine.dispose()
        return in_use

    assert asyncio.run(request()) == 0
    app.drain()
    assert app.calls == ["eve"]


def test_sends_can_be_gathered_while_a_listener_prepares_the_transaction(app):
    record = app.recorder()

    def prepare(session, transaction, connection):
        connection.execute(select(1))

    async def request():
        async with app.async_engine() as engine, AsyncSession(engine) as session:
            await record.send(engine, 0)  # leaves a connection in the pool
            event.listen(session.sync_session, "after_begin", prepare)
            await asyncio.gather(record.send(session, 1), record.send(session, 2))
            await session.commit()

    asyncio.run(request())
    assert app.drain() == 3


def test_a_commit_that_is_cancelled_while_it_waits_leaves_nothing_in_the_pool(app):
    record = app.recorder()
    written = asyncio.Event()

    class Stuck(qstore.Middleware):
        @contextmanager
        def around_send(self, sending):
            yield
            written.set()
            await_only(asyncio.Future())

    async def request():
        async with app.async_engine() as engine:
            async with engine.connect() as connection:
                sends = await start_sends(record, connection)
                await written.wait()
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(connection.commit(), 0.01)
                sends.cancel()
            async with engine.begin() as connection:
                await connection.execute(select(1))

    app.tasks.add_middleware(Stuck())
    asyncio.run(request())
    assert app.drain() == 0


@pytest.mark.parametrize("kind", ["session", "connection"])
@pytest.mark.parametrize("options", [{}, {"isolation_level": "AUTOCOMMIT"}], ids=["transaction", "autocommit"])
def test_gathered_operations_can_be_the_first_ones_of_their_bind(app, kind, options):
    record = app.recorder()

    async def request():
        async with app.async_engine() as plain_engine:
            engine = plain_engine.execution_options(**options)
            async with AsyncSession(engine) if kind == "session" else engine.connect() as bind:
                kv = app.tasks.stores.localkv(bind)
                await asyncio.gather(kv.get("cart"), kv.get("cart"))
                await bind.commit()
                await asyncio.gather(record.send(bind, 1), kv.put("cart", b"apple"), record.send(bind, 2))
                await bind.commit()

    asyncio.run(request())
    assert app.drain() == 2


@only_sqlite
def test_a_session_can_gather_in_one_event_loop_after_another(app):
    record = app.recorder()
    session = AsyncSession(create_async_engine(async_url(app.engine.url), poolclass=NullPool))

    async def request():
        await asyncio.gather(record.send(session), record.send(session))
        await session.commit()

    asyncio.run(request())
    asyncio.run(request())
    assert app.drain() == 4


@only_sqlite
def test_the_waiting_reads_of_a_repository_go_on_after_a_commit(app):
    async def request():
        async with transaction(app, "connection") as connection:
            kv = app.tasks.stores.localkv(connection)
            await kv.put("cart", b"apple")
            reads = asyncio.gather(*(kv.get("cart") for _ in range(3)))
            await asyncio.sleep(0)
            await connection.commit()
            return await reads

    assert asyncio.run(request()) == [b"apple"] * 3
