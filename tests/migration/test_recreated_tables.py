"""Triggers and side tables are restored after another program has recreated a table of a store."""

from contextlib import closing
from pathlib import Path

import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import Connection, MetaData, Table
from sqlalchemy.ext.asyncio import create_async_engine

from qstore import (
    NATIVE,
    AsyncLocalQueueRepository,
    FormatError,
    LocalQueueRepository,
    Naming,
    TransportRepository,
    migrate,
)
from qstore.formats import FORMATS
from tests.support.awaiting import EventLoop
from tests.support.backends import MOUNTED
from tests.support.opening import host_engine, open_store

pytestmark = pytest.mark.slow

TABLES = [(store, table) for store, fmt in FORMATS.items() for table in fmt.tables]


def rebuild(connection: Connection, table: str) -> None:
    """Create a new table, copy the rows, and drop the old table, as Alembic's batch mode does."""
    reflected = Table(table, MetaData(), autoload_with=connection)
    with Operations(MigrationContext.configure(connection)).batch_alter_table(
        table, recreate="always", copy_from=reflected, table_kwargs={"sqlite_autoincrement": table.endswith("messages")}
    ):
        pass


@pytest.mark.parametrize(("store", "table"), TABLES)
@pytest.mark.parametrize("naming", [NATIVE, MOUNTED], ids=["native", "mounted"])
def test_upgrade_completes_a_store_after_any_table_was_recreated(
    tmp_path: Path, store: str, table: str, naming: Naming
) -> None:
    path = tmp_path / f"{store}.sqlite"
    with host_engine(path) as engine:
        migrate.upgrade(engine, naming=naming, stores=[store])
        with engine.begin() as connection:
            rebuild(connection, naming.name(store, table))
        told = migrate.check(engine, naming=naming, stores=[store])
        assert bool(told) == (store != "localkv" and table != "meta")
        migrate.upgrade(engine, naming=naming, stores=[store])
        assert migrate.check(engine, naming=naming, stores=[store]) == ()


@pytest.mark.parametrize("table", ["messages", "groups"])
@pytest.mark.parametrize("naming", [NATIVE, MOUNTED], ids=["native", "mounted"])
def test_claims_fail_after_a_table_was_recreated_until_the_next_upgrade(
    tmp_path: Path, table: str, naming: Naming
) -> None:
    path = tmp_path / "transport.sqlite"
    with host_engine(path) as engine:
        migrate.upgrade(engine, naming=naming, stores=["transport"])
        transport = TransportRepository(engine, naming=naming, event_type=str)
        for number in range(3):
            transport.publish("first", f"first {number}")
        first = transport.claim("w", 1000)
        assert first is not None
        with engine.begin() as connection:
            rebuild(connection, naming.name("transport", table))
        transport.publish("second", "second 0")
        with pytest.raises(FormatError, match=r"migrate\.upgrade"):
            transport.claim("w", 1000)
        migrate.upgrade(engine, naming=naming, stores=["transport"])
        lease = transport.claim("w", 1000)
        assert lease is not None
        assert lease.event == "second 0"
        assert transport.claim("w", 1000) is None
        transport.ack(first)
        lease = transport.claim("w", 1000)
        assert lease is not None
        assert lease.event == "first 1"


@pytest.mark.parametrize("table", ["messages", "groups"])
def test_open_completes_a_file_after_a_table_was_recreated(tmp_path: Path, table: str) -> None:
    path = tmp_path / "transport.sqlite"
    open_store(path, "transport").close()
    with host_engine(path) as engine:
        with engine.begin() as connection:
            rebuild(connection, table)
            TransportRepository(connection, event_type=str).publish("g", "e")
        assert migrate.check(engine) != ()
        open_store(path, "transport").close()
        assert migrate.check(engine) == ()
        assert TransportRepository(engine, event_type=str).claim("w", 5) is not None


@pytest.mark.parametrize("table", ["messages", "groups"])
@pytest.mark.parametrize("naming", [NATIVE, MOUNTED], ids=["native", "mounted"])
def test_first_write_of_an_engine_completes_the_store_after_a_table_was_recreated(
    tmp_path: Path, table: str, naming: Naming
) -> None:
    path = tmp_path / "transport.sqlite"
    with host_engine(path) as engine:
        migrate.upgrade(engine, naming=naming, stores=["transport"])
        with engine.begin() as connection:
            rebuild(connection, naming.name("transport", table))
            TransportRepository(connection, naming=naming, event_type=str).publish("g", "e")
        assert TransportRepository(engine, naming=naming, event_type=str).claim("w", 5) is not None
        assert migrate.check(engine, naming=naming, stores=["transport"]) == ()


def test_first_awaited_write_of_an_engine_completes_the_store_after_a_table_was_recreated(tmp_path: Path) -> None:
    path = tmp_path / "host.sqlite"
    with host_engine(path) as engine:
        migrate.upgrade(engine, naming=MOUNTED)
        with engine.begin() as connection:
            rebuild(connection, MOUNTED.name("localqueue", "messages"))
            LocalQueueRepository(connection, naming=MOUNTED).send("m")

    async def receive() -> list[object]:
        engine = create_async_engine(f"sqlite+aiosqlite:///{path}")
        try:
            return [each.payload for each in await AsyncLocalQueueRepository(engine, naming=MOUNTED).receive()]
        finally:
            await engine.dispose()

    with closing(EventLoop()) as loop:
        assert loop.run(receive()) == ["m"]


@pytest.mark.parametrize("table", ["messages", "groups"])
def test_triggers_that_moved_with_a_renamed_table_are_restored(tmp_path: Path, table: str) -> None:
    path = tmp_path / "transport.sqlite"
    open_store(path, "transport").close()
    with host_engine(path) as engine:
        transport = TransportRepository(engine, event_type=str)
        assert transport.claim("w", 5) is None
        with engine.begin() as connection:
            created = connection.exec_driver_sql(f"SELECT sql FROM sqlite_master WHERE name = '{table}'").scalar_one()
            connection.exec_driver_sql(f"ALTER TABLE {table} RENAME TO {table}_before")
            connection.exec_driver_sql(created)
            connection.exec_driver_sql(f"INSERT INTO {table} SELECT * FROM {table}_before")
        transport.publish("g", "e")
        with pytest.raises(FormatError, match=r"migrate\.upgrade"):
            transport.claim("w", 5)
        migrate.upgrade(engine)
        assert migrate.check(engine) == ()
        assert transport.claim("w", 5) is not None
