"""Applications that run BEGIN themselves on PostgreSQL, where the driver would otherwise commit each statement."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from sqlalchemy import URL, Connection, Engine, create_engine, event
from sqlalchemy.exc import DataError
from sqlalchemy.ext.asyncio import create_async_engine

from qstore import AsyncLocalQueueRepository, LocalQueueRepository, TransportRepository
from tests.support.backends import MOUNTED, ManualClock

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


@pytest.fixture(params=["psycopg", "psycopg2", "psycopg_async", "asyncpg"])
def driver_url(request: pytest.FixtureRequest, url: URL) -> URL:
    pytest.importorskip(request.param.removesuffix("_async"))
    return url.set(drivername=f"postgresql+{request.param}")


def run_with_autocommit(url: URL, function: Callable[[Connection], None]) -> None:
    async def run() -> None:
        engine = create_async_engine(url, isolation_level="AUTOCOMMIT")
        try:
            async with engine.connect() as connection:
                await connection.run_sync(function)
        finally:
            await engine.dispose()

    if url.get_dialect().is_async:
        asyncio.run(run())
        return
    engine = create_engine(url, isolation_level="AUTOCOMMIT")
    try:
        with engine.connect() as connection:
            function(connection)
    finally:
        engine.dispose()


@pytest.mark.parametrize("level", ["AUTOCOMMIT", "READ COMMITTED"])
def test_message_is_committed_if_an_event_listener_runs_begin(engine: Engine, driver_url: URL, level: str) -> None:
    """SQLAlchemy's documentation suggests this listener for SQLite. Some applications add it to each engine."""

    def begin(connection: Connection) -> None:
        connection.exec_driver_sql("BEGIN")

    async def send() -> None:
        host = create_async_engine(driver_url, isolation_level=level)
        event.listen(host.sync_engine, "begin", begin)
        try:
            await AsyncLocalQueueRepository(host, naming=MOUNTED).send("payload")
        finally:
            await host.dispose()

    if driver_url.get_dialect().is_async:
        asyncio.run(send())
    else:
        host = create_engine(driver_url, isolation_level=level)
        event.listen(host, "begin", begin)
        try:
            LocalQueueRepository(host, naming=MOUNTED).send("payload")
        finally:
            host.dispose()
    assert [message.payload for message in LocalQueueRepository(engine, naming=MOUNTED).receive(10)] == ["payload"]


def transport(bind: Any) -> TransportRepository[str]:
    return TransportRepository(bind, event_type=str, naming=MOUNTED)


def test_call_with_several_statements_does_not_commit_the_transaction(engine: Engine, driver_url: URL) -> None:
    def publish_and_roll_back(connection: Connection) -> None:
        connection.exec_driver_sql("BEGIN")
        transport(connection).publish("group", "event")
        transport(connection).redrive()
        connection.exec_driver_sql("ROLLBACK")

    run_with_autocommit(driver_url, publish_and_roll_back)
    assert transport(engine).claim("w") is None


def test_claim_does_not_change_the_settings_of_the_transaction(
    engine: Engine, driver_url: URL, server_clock: ManualClock
) -> None:
    def claim(connection: Connection) -> None:
        connection.exec_driver_sql("SET synchronous_commit = on")
        connection.exec_driver_sql("BEGIN")
        assert transport(connection).claim("w") is not None
        assert connection.exec_driver_sql("SHOW synchronous_commit").scalar() == "on"
        assert connection.exec_driver_sql("SHOW lock_timeout").scalar() == "0"

    transport(engine).publish("group", "event")
    [lease] = transport(engine).claim_many("w", 1)
    transport(engine).nack(lease, 1)
    server_clock.advance(2)
    run_with_autocommit(driver_url, claim)


@pytest.fixture(params=["psycopg", "psycopg2"])
def host(request: pytest.FixtureRequest, url: URL) -> Iterator[Engine]:
    """An application's engine with one connection."""
    pytest.importorskip(request.param)
    engine = create_engine(url.set(drivername=f"postgresql+{request.param}"), pool_size=1, max_overflow=0)
    yield engine
    engine.dispose()


@pytest.fixture
def psycopg2_host(url: URL) -> Iterator[Engine]:
    """An application's engine in AUTOCOMMIT, whose driver ignores `commit()` and `rollback()`."""
    pytest.importorskip("psycopg2")
    engine = create_engine(url.set(drivername="postgresql+psycopg2"), isolation_level="AUTOCOMMIT")
    yield engine
    engine.dispose()


def test_listener_for_engine_connect_may_run_a_statement(engine: Engine, host: Engine) -> None:
    event.listen(host, "engine_connect", lambda connection: connection.exec_driver_sql("SET application_name = 'a'"))
    transport(host).publish("group", "event")
    assert transport(engine).claim("w") is not None


def test_error_of_a_listener_after_begin_does_not_affect_later_calls(engine: Engine, host: Engine) -> None:
    messages = transport(host)
    event.listen(host, "begin", lambda connection: connection.exec_driver_sql("BEGIN; SELECT 1 / 0"), once=True)
    with pytest.raises(DataError, match="division by zero"):
        messages.publish("failed", "event")
    with host.connect() as connection:
        transport(connection).publish("rolled back", "event")
    messages.publish("committed", "event")
    assert [lease.group_id for lease in transport(engine).claim_many("w", 3)] == ["committed"]


def test_transaction_that_was_left_open_in_the_pool_is_not_committed(engine: Engine, psycopg2_host: Engine) -> None:
    with psycopg2_host.connect() as connection:
        connection.exec_driver_sql("BEGIN")
        transport(connection).publish("left open", "event")
    transport(psycopg2_host).publish("committed", "event")
    assert [lease.group_id for lease in transport(engine).claim_many("w", 2)] == ["committed"]


def test_transaction_that_the_driver_begins_later_stays_durable(psycopg2_host: Engine) -> None:
    """In a `with` block of its connection, psycopg2 runs BEGIN right before the first statement."""
    queue = LocalQueueRepository(psycopg2_host, naming=MOUNTED)
    queue.send("payload")
    queue.receive(visibility_timeout=0)
    with psycopg2_host.connect() as connection:
        connection.exec_driver_sql("SET synchronous_commit = on")
        driver: Any = connection.connection.driver_connection
        with driver:
            assert queue.within(connection).receive()
            assert connection.exec_driver_sql("SHOW synchronous_commit").scalar() == "on"
