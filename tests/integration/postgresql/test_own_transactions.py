"""The transactions that qstore begins on an application's PostgreSQL engine, with each driver."""

import asyncio

import asyncpg
import pytest
from sqlalchemy import NullPool, create_engine, event, text
from sqlalchemy.ext.asyncio import create_async_engine

from qstore import AsyncLocalQueueRepository, AsyncTransportRepository, Event, LocalQueueRepository, TransportRepository
from qstore.backends.database import lock_waits
from tests.support import postgres
from tests.support.conditions import wait_until
from tests.support.databases import empty_database

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


@pytest.fixture
def server(tmp_path):
    with empty_database("postgresql", tmp_path) as engine:
        TransportRepository.open(engine.url).close()
        yield engine


def with_asyncpg(server, use):
    async def run():
        engine = create_async_engine(server.url.set(drivername="postgresql+asyncpg"))
        try:
            return await use(engine)
        finally:
            await engine.dispose()

    return asyncio.run(run())


def test_a_read_only_connection_of_asyncpg_stays_usable(server):
    async def use(engine):
        assert await AsyncTransportRepository(engine.execution_options(postgresql_readonly=True)).redrive() == 0
        async with engine.connect() as connection:
            return await connection.scalar(text("SELECT 1"))

    assert with_asyncpg(server, use) == 1


def test_a_cancelled_begin_waits_for_no_further_statement(server, monkeypatch):
    statements = []

    async def stay_silent(*_):
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await asyncio.Event().wait()

    async def use(engine):
        await (queue := AsyncTransportRepository(engine)).redrive()
        event.listen(engine.sync_engine, "before_cursor_execute", lambda *given: statements.append(given[2]))
        monkeypatch.setattr(asyncpg.Connection, "execute", stay_silent)
        with pytest.raises(asyncio.CancelledError):
            await asyncio.ensure_future(queue.redrive())

    with_asyncpg(server, use)
    assert statements == []


@pytest.mark.parametrize("moment", ["before_cursor_execute", "after_cursor_execute"])
@pytest.mark.parametrize("driver", ["psycopg2", "asyncpg"])
def test_a_write_is_repeated_after_the_idle_timeout(server, monkeypatch, driver, moment):
    monkeypatch.setattr(lock_waits, "IDLE_TIMEOUT", 0.3)
    idle = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND state = 'idle in transaction'"
    runs = []

    def has_ended():
        with server.connect() as connection:
            return connection.scalar(text(idle)) is None

    def freeze_once(_connection, _cursor, statement, *_):
        if "dead_letters" in statement:
            wait_until(lambda: runs or has_ended())
            runs.append(statement)

    def redrive(engine, kind=AsyncTransportRepository):
        event.listen(getattr(engine, "sync_engine", engine), moment, freeze_once)
        return kind(engine).redrive()

    if driver == "asyncpg":
        assert with_asyncpg(server, redrive) == 0
    else:
        url = server.url.set(drivername="postgresql+psycopg2")
        assert redrive(create_engine(url, poolclass=NullPool), TransportRepository) == 0
    assert len(runs) > 1


def test_a_statement_that_asyncpg_refuses_is_repeated(server):
    errors = [asyncpg.InternalClientError("cannot switch to state 12; another operation (2) is in progress")]

    def refuse_once(_cursor, statement, *_):
        if "dead_letters" in statement and errors:
            raise errors.pop()

    def redrive(engine):
        event.listen(engine.sync_engine, "do_execute", refuse_once)
        return AsyncTransportRepository(engine).redrive()

    assert (with_asyncpg(server, redrive), errors) == (0, [])


NOTE_LEVELS = """
    CREATE TABLE levels (level text);
    CREATE FUNCTION note_level() RETURNS trigger LANGUAGE plpgsql AS
      $$ BEGIN INSERT INTO levels VALUES (current_setting('transaction_isolation')); RETURN NULL; END $$;
    CREATE TRIGGER note AFTER INSERT OR UPDATE OR DELETE ON qstore_transport_messages EXECUTE FUNCTION note_level();
    CREATE TRIGGER note AFTER INSERT OR UPDATE OR DELETE ON qstore_localqueue_messages EXECUTE FUNCTION note_level()"""


@pytest.mark.parametrize("way", ["opened", "psycopg", "asyncpg"])
def test_writes_are_not_serializable_although_that_is_the_default_of_the_database(server, way):
    """A SERIALIZABLE claim conflicts with the acks of running tasks, and the server then rolls these tasks back."""
    LocalQueueRepository.open(server.url).close()
    with postgres.connect(server.url) as connection:
        connection.execute(NOTE_LEVELS)
        connection.execute(f"ALTER DATABASE {server.url.database} SET default_transaction_isolation = 'serializable'")

    def cycle(transport, queue):
        transport.publish("group", Event(kind="placed"))
        transport.ack(transport.claim("worker"))
        queue.send("hello")
        queue.ack(queue.receive()[0])

    async def cycle_async(engine):
        transport = AsyncTransportRepository(engine)
        await transport.publish("group", Event(kind="placed"))
        assert await transport.claim("worker")
        queue = AsyncLocalQueueRepository(engine)
        await queue.send("hello")
        assert await queue.receive()

    if way == "opened":
        with TransportRepository.open(server.url) as transport, LocalQueueRepository.open(server.url) as queue:
            cycle(transport, queue)
    elif way == "psycopg":
        engine = create_engine(server.url, poolclass=NullPool)
        cycle(TransportRepository(engine), LocalQueueRepository(engine))
    else:
        with_asyncpg(server, cycle_async)
    with server.connect() as connection:
        assert connection.scalars(text("SELECT DISTINCT level FROM levels")).all() == ["read committed"]
