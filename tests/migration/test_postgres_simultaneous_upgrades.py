"""Processes, tasks and transactions can upgrade one PostgreSQL database at the same time. H19."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from sqlalchemy import URL
from sqlalchemy.ext.asyncio import create_async_engine

from qstore import Event, LocalKvRepository, LocalQueueRepository, Naming, StoreBusy, TransportRepository, migrate
from qstore.migrate import lock
from tests.migration.simultaneous import SimultaneousProcesses, start_processes
from tests.support import postgres
from tests.support.backends import MOUNTED
from tests.support.postgres_schema import Schema, catalog, engine_on, execute, tables

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


LEVELS = ("read committed", "repeatable read", "serializable")


@pytest.fixture(scope="module")
def processes() -> Iterator[SimultaneousProcesses]:
    with start_processes(6) as processes:
        yield processes


def upgrade_and_use(url: URL, **arguments: Any) -> None:
    with engine_on(url, **arguments) as engine:
        migrate.upgrade(engine, naming=MOUNTED)
        assert migrate.check(engine, naming=MOUNTED) == ()
        TransportRepository(engine, naming=MOUNTED).publish("g", Event(kind="k"))
        LocalKvRepository(engine, naming=MOUNTED).put("k", b"v")
        LocalQueueRepository(engine, naming=MOUNTED).send("m")


def upgrade_as_serializable(url: URL) -> None:
    upgrade_and_use(url, isolation_level="SERIALIZABLE")


def upgrade_in_a_transaction(url: URL) -> None:
    with engine_on(url) as engine, engine.begin() as connection:
        migrate.upgrade(connection, naming=MOUNTED)


def open_all(url: URL) -> None:
    for kind in (TransportRepository, LocalKvRepository, LocalQueueRepository):
        kind.open(url).close()


def look_and_create(url: URL) -> None:
    """Create tables as plain Alembic does, without a lock.

    IF NOT EXISTS does not prevent errors in concurrent transactions.
    """
    execute(url, "BEGIN; CREATE TABLE IF NOT EXISTS t (id BIGINT); SELECT pg_sleep(1); COMMIT")


def patient_database() -> URL:
    """Return an empty database in which six upgrades can wait for each other, also on a slow machine."""
    url = postgres.empty_database()
    execute(url, f"ALTER DATABASE {url.database} SET lock_timeout = '100s'")
    return url


def _shown(url: URL) -> str:
    return url.render_as_string(hide_password=False)


@pytest.mark.parametrize("level", LEVELS)
def test_six_processes_can_upgrade_an_empty_database_at_once(
    processes: SimultaneousProcesses, upgraded_schema: Schema, level: str
) -> None:
    for _ in range(2):
        url = patient_database()
        execute(url, f"ALTER DATABASE {url.database} SET default_transaction_isolation = '{level}'")
        deeds: list[tuple[Callable[..., None], tuple[Any, ...]]] = [
            (upgrade_and_use, (url,)),
            (open_all, (url,)),
            (upgrade_as_serializable, (url,)),
        ]
        assert processes.run(*deeds) == []
        assert catalog(url) == upgraded_schema
        assert execute(url, "SELECT count(*) FROM qstore_alembic_version") == [(3,)]
        assert execute(url, "SELECT count(*) FROM qstore_transport_messages") == [(4,)]


@pytest.mark.parametrize("level", LEVELS)
def test_six_processes_can_upgrade_in_their_own_transactions_at_once(
    processes: SimultaneousProcesses, upgraded_schema: Schema, level: str
) -> None:
    """If the isolation level takes the snapshot before the lock is free, the error is StoreBusy."""
    url = patient_database()
    execute(url, f"ALTER DATABASE {url.database} SET default_transaction_isolation = '{level}'")
    failed = processes.run((upgrade_in_a_transaction, (url,)))
    if level == "read committed":
        assert failed == []
    assert [each for each in failed if "qstore.errors.StoreBusy" not in each] == []
    assert catalog(url) == upgraded_schema


def test_the_trap_is_real_concurrent_creation_without_a_lock_fails(processes: SimultaneousProcesses) -> None:
    failed: list[str] = []
    for _ in range(10):
        failed += processes.run((look_and_create, (postgres.empty_database(),)))
        if failed:
            break
    assert any("UniqueViolation" in each for each in failed), failed


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_six_tasks_can_upgrade_at_once(upgraded_schema: Schema, driver: str) -> None:
    url = patient_database()

    async def work() -> None:
        engine = create_async_engine(url.set(drivername=f"postgresql+{driver}"))
        try:
            await asyncio.gather(*(migrate.upgrade_async(engine, naming=MOUNTED) for _ in range(6)))
        finally:
            await engine.dispose()

    asyncio.run(work())
    assert catalog(url) == upgraded_schema


def test_upgrade_waits_for_an_upgrade_in_an_open_transaction() -> None:
    url = postgres.empty_database()
    with engine_on(url) as engine, engine.connect() as connection:
        migrate.upgrade(connection, naming=MOUNTED)
        other = threading.Thread(target=migrate.upgrade, args=(engine,), kwargs={"naming": Naming("other_")})
        other.start()
        other.join(0.3)
        assert other.is_alive()
        connection.rollback()
        other.join(30)
        assert not other.is_alive()
    assert tables(url) == {name.replace("qstore_", "other_") for name in tables(postgres.database())}


def test_upgrade_raises_store_busy_if_another_upgrade_takes_too_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock, "SERVER_LOCK_TIMEOUT", "100ms")
    url = postgres.empty_database()
    with engine_on(url) as engine, engine.connect() as connection:
        migrate.upgrade(connection, naming=MOUNTED)
        assert connection.exec_driver_sql("SHOW lock_timeout").scalar_one() == "0"  # the caller's transaction goes on
        with pytest.raises(StoreBusy):
            migrate.upgrade(engine, naming=Naming("other_"))
        with engine.connect() as other, pytest.raises(StoreBusy):
            migrate.upgrade(other, naming=Naming("other_"))
    assert tables(url) == set()
