"""Upgrades and downgrades on PostgreSQL are atomic and repeatable, and can join the caller's transaction."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import Any

import pytest
from sqlalchemy import URL, Engine, event, text
from sqlalchemy.exc import OperationalError, ProgrammingError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from qstore import InvalidInput, LocalKvRepository, LocalQueueRepository, TransportRepository, migrate
from tests.support import postgres
from tests.support.backends import MOUNTED
from tests.support.postgres_schema import ALL, Schema, catalog, engine_on, execute, tables

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


DRIVERS = ("psycopg", "asyncpg")


def test_upgrade_downgrade_and_stamp_can_be_repeated(url: URL, engine: Engine, upgraded_schema: Schema) -> None:
    assert migrate.current(engine, naming=MOUNTED) == ()
    assert len(migrate.check(engine, naming=MOUNTED)) == 3
    for act in (migrate.upgrade, migrate.upgrade, migrate.stamp, migrate.upgrade):
        act(engine, naming=MOUNTED)
        assert (migrate.current(engine, naming=MOUNTED), migrate.check(engine, naming=MOUNTED)) == (ALL, ())
        assert catalog(url) == upgraded_schema
    for _ in range(2):
        migrate.downgrade(engine, naming=MOUNTED)
        assert tables(url) == set()
        assert migrate.current(engine, naming=MOUNTED) == ()
    migrate.upgrade(engine, naming=MOUNTED)
    assert catalog(url) == upgraded_schema


def _head(store: str) -> str:
    [head] = [head for head in ALL if head.startswith(store)]
    return head


def test_one_store_can_be_upgraded_and_downgraded_without_the_others(url: URL, engine: Engine) -> None:
    migrate.upgrade(engine, naming=MOUNTED, stores=["localqueue"])
    assert migrate.current(engine, naming=MOUNTED) == (_head("localqueue"),)
    assert migrate.check(engine, naming=MOUNTED, stores=["localqueue"]) == ()
    migrate.upgrade(engine, naming=MOUNTED)
    migrate.downgrade(engine, naming=MOUNTED, stores=["localqueue"])
    assert migrate.current(engine, naming=MOUNTED) == (_head("localkv"), _head("transport"))
    assert "qstore_localkv_kv" in tables(url)
    assert "qstore_localqueue_meta" not in tables(url)


def test_downgrade_that_would_delete_rows_is_refused_and_changes_nothing(url: URL, engine: Engine) -> None:
    migrate.upgrade(engine, naming=MOUNTED)
    LocalKvRepository(engine, naming=MOUNTED).put("k", b"v")
    before = catalog(url)
    with pytest.raises(InvalidInput, match="1 row of kv") as caught:
        migrate.downgrade(engine, naming=MOUNTED)
    assert caught.value.field == "drop_data"
    assert (catalog(url), migrate.current(engine, naming=MOUNTED)) == (before, ALL)
    migrate.downgrade(engine, naming=MOUNTED, drop_data=True)
    assert tables(url) == set()


async def _all_async(bind: Any, commit: Callable[[], Awaitable[None]]) -> None:
    assert await migrate.current_async(bind, naming=MOUNTED) == ()
    for act in (migrate.upgrade_async, migrate.upgrade_async, migrate.stamp_async):
        await act(bind, naming=MOUNTED)
        assert await migrate.current_async(bind, naming=MOUNTED) == ALL
        assert await migrate.check_async(bind, naming=MOUNTED) == ()
    await migrate.downgrade_async(bind, naming=MOUNTED)
    assert len(await migrate.check_async(bind, naming=MOUNTED)) == 3
    await migrate.upgrade_async(bind, naming=MOUNTED)
    await commit()


@pytest.mark.exhaustive_if(bound_to=["connection", "session"])
@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("bound_to", ["engine", "connection", "session"])
def test_migrations_can_be_awaited_with_both_drivers(
    url: URL, upgraded_schema: Schema, driver: str, bound_to: str
) -> None:
    async def work() -> None:
        engine = create_async_engine(url.set(drivername=f"postgresql+{driver}"))
        try:
            if bound_to == "engine":
                await _all_async(engine, _nothing)
            elif bound_to == "connection":
                async with engine.connect() as connection:
                    await _all_async(connection, connection.commit)
            else:
                async with AsyncSession(engine) as session:
                    await _all_async(session, session.commit)
        finally:
            await engine.dispose()

    asyncio.run(work())
    assert catalog(url) == upgraded_schema


async def _nothing() -> None:
    """Commit nothing."""


def _failing_at(engine: Engine, beginning: str, fail: Callable[[Any], None]) -> None:
    def before(connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
        if statement.lstrip().startswith(beginning):
            fail(connection)

    event.listen(engine, "before_cursor_execute", before)


@pytest.mark.parametrize(
    "beginning", ["CREATE TABLE", "INSERT INTO", "CREATE INDEX", "INSERT INTO qstore_alembic_version", "ALTER TABLE"]
)
def test_upgrade_that_fails_halfway_changes_nothing_and_can_be_repeated(
    url: URL, upgraded_schema: Schema, beginning: str
) -> None:
    seen: list[str] = []

    def fail(_: Any) -> None:
        seen.append(beginning)
        if len(seen) == 2:
            raise RuntimeError("half-way")

    with engine_on(url) as engine:
        _failing_at(engine, beginning, fail)
        with pytest.raises(RuntimeError, match="half-way"):
            migrate.upgrade(engine, naming=MOUNTED)
        assert tables(url) == set()
        migrate.upgrade(engine, naming=MOUNTED)
    assert catalog(url) == upgraded_schema


@pytest.mark.parametrize("act", [migrate.upgrade, migrate.downgrade])
def test_upgrade_whose_session_is_terminated_changes_nothing(
    url: URL, upgraded_schema: Schema, act: Callable[..., None]
) -> None:
    if act is migrate.downgrade:
        with engine_on(url) as engine:
            migrate.upgrade(engine, naming=MOUNTED)
    before = catalog(url)

    def end(connection: Any) -> None:
        pid = connection.connection.driver_connection.info.backend_pid
        with closing(postgres.connect(url)) as other:
            other.execute("SELECT pg_terminate_backend(%s, 5000)", [pid])

    with engine_on(url) as engine:
        _failing_at(engine, "CREATE INDEX" if act is migrate.upgrade else "DELETE FROM", end)
        with pytest.raises(OperationalError):
            act(engine, naming=MOUNTED)
    assert catalog(url) == before
    with engine_on(url) as engine:
        migrate.upgrade(engine, naming=MOUNTED)
    assert catalog(url) == upgraded_schema


@pytest.mark.parametrize("kind", ["connection", "session"])
@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_upgrade_joins_the_callers_transaction(
    url: URL, engine: Engine, upgraded_schema: Schema, kind: str, end: str
) -> None:
    execute(url, "CREATE TABLE orders (name TEXT)")
    bind: Any
    with Session(engine) if kind == "session" else engine.connect() as bind:
        bind.execute(text("INSERT INTO orders VALUES ('order')"))
        migrate.upgrade(bind, naming=MOUNTED)
        assert migrate.check(bind, naming=MOUNTED) == ()
        assert tables(url) == {"orders"}
        getattr(bind, end)()
    assert execute(url, "SELECT name FROM orders") == ([("order",)] if end == "commit" else [])
    execute(url, "DROP TABLE orders")
    empty: Schema = {about: [] for about in upgraded_schema}
    assert catalog(url) == (upgraded_schema if end == "commit" else empty)


def test_refused_upgrade_keeps_the_callers_transaction_usable(url: URL, engine: Engine) -> None:
    execute(url, "CREATE TABLE orders (name TEXT); CREATE TABLE qstore_localqueue_meta (id INTEGER)")
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO orders VALUES ('before')"))
        with pytest.raises(Exception, match="qstore_localqueue_meta"):
            migrate.upgrade(connection, naming=MOUNTED)
        connection.execute(text("INSERT INTO orders VALUES ('after')"))
    assert execute(url, "SELECT name FROM orders") == [("before",), ("after",)]
    assert tables(url) == {"orders", "qstore_localqueue_meta"}


def test_upgrade_on_an_autocommit_engine_is_atomic(url: URL, upgraded_schema: Schema) -> None:
    with engine_on(url, isolation_level="AUTOCOMMIT") as engine:
        _failing_at(engine, "INSERT INTO qstore_alembic_version", lambda _: (_ for _ in ()).throw(RuntimeError("no")))
        with pytest.raises(RuntimeError):
            migrate.upgrade(engine, naming=MOUNTED)
    assert tables(url) == set()
    with engine_on(url, isolation_level="AUTOCOMMIT") as engine:
        migrate.upgrade(engine, naming=MOUNTED)
        with engine.connect() as connection:
            driver: Any = connection.connection.driver_connection
            assert driver.autocommit
    assert catalog(url) == upgraded_schema


def test_upgrade_without_create_permission_raises_the_servers_error_and_changes_nothing(url: URL) -> None:
    execute(url, "REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    with engine_on(url, connect_args={"options": "-c role=pg_monitor"}) as engine:
        with pytest.raises(ProgrammingError, match="permission denied"):
            migrate.upgrade(engine, naming=MOUNTED)
        assert len(migrate.check(engine, naming=MOUNTED)) == 3
    assert tables(url) == set()


@pytest.mark.parametrize("table", ["transport_messages", "transport_groups", "localkv_kv", "localqueue_messages"])
def test_autovacuum_starts_at_a_number_of_dead_rows_and_pages_have_room_for_updates(
    url: URL, engine: Engine, table: str
) -> None:
    """D3. With PostgreSQL's defaults, autovacuum starts only when a fifth of a table is dead."""
    migrate.upgrade(engine, naming=MOUNTED)
    [(settings,)] = execute(url, f"SELECT reloptions FROM pg_class WHERE relname = 'qstore_{table}'")
    found = {name: float(value) for name, _, value in (setting.partition("=") for setting in settings)}
    assert found["autovacuum_vacuum_scale_factor"] == 0
    assert 0 < found["autovacuum_vacuum_threshold"] <= 5000
    assert found["autovacuum_vacuum_cost_delay"] == 0
    assert found["fillfactor"] < 100


@pytest.mark.parametrize("store", ["transport", "localkv", "localqueue"])
def test_downgrade_is_refused_if_a_row_is_committed_while_it_waits_for_the_tables(
    engine: Engine, url: URL, store: str
) -> None:
    migrate.upgrade(engine, naming=MOUNTED)
    writes: dict[str, Callable[[Session], object]] = {
        "transport": lambda it: TransportRepository(it, event_type=str, naming=MOUNTED).publish("g", "e"),
        "localkv": lambda it: LocalKvRepository(it, naming=MOUNTED).put("k", b"v"),
        "localqueue": lambda it: LocalQueueRepository(it, naming=MOUNTED).send("m"),
    }
    with engine_on(url) as other, Session(other) as session:
        writes[store](session)
        for statement in ("LOCK TABLE", "DROP TABLE"):
            _failing_at(engine, statement, lambda _: session.commit())
        with pytest.raises(InvalidInput, match="would delete 1 row of"):
            migrate.downgrade(engine, naming=MOUNTED, stores=[store])
    assert migrate.check(engine, naming=MOUNTED) == ()


@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
def test_downgrade_is_refused_in_a_transaction_that_cannot_see_new_rows(url: URL, engine: Engine, level: str) -> None:
    migrate.upgrade(engine, naming=MOUNTED)
    with engine_on(url, isolation_level=level) as other, Session(other) as session:
        session.execute(text("SELECT 1"))
        LocalKvRepository(engine, naming=MOUNTED).put("k", b"v")
        with pytest.raises(InvalidInput, match="READ COMMITTED"):
            migrate.downgrade(session, naming=MOUNTED, stores=["localkv"])
        session.commit()
    assert LocalKvRepository(engine, naming=MOUNTED).get("k") == b"v"
