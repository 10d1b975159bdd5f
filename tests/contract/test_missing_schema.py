"""A claim or receive raises an error if a trigger, index or side table is missing. It never returns None instead."""

import asyncio
from pathlib import Path

import pytest
from sqlalchemy import Connection, create_engine, text

from qstore import AsyncLocalKvRepository, FormatError, TransportRepository, migrate, open_async_engine
from tests.support.backends import MOUNTED, Backend
from tests.support.events import event
from tests.support.hosts import Host

LOST = ["TRIGGER {schedule_message_lock}", "INDEX {idx_messages_group}", "TABLE {group_schedule}"]


@pytest.mark.parametrize("lost", LOST)
def test_claim_names_the_upgrade_if_a_part_of_the_schema_is_missing(file_backend: Backend, lost: str) -> None:
    transport = file_backend.transport()
    transport.publish("first", event("e"))
    transport.publish("second", event("e"))
    assert transport.claim("w", 5) is not None
    file_backend.sql("transport", f"DROP {lost}")
    for _ in range(2):
        with pytest.raises(FormatError, match=r"migrate\.upgrade") as caught:
            transport.claim("w", 5)
        assert caught.value.supported == "transport.v1"
        assert Path(caught.value.target).name == file_backend.path("transport").name


@pytest.mark.parametrize(
    "lost", ["TRIGGER {redeliveries_update}", "INDEX {idx_messages_fresh}", "TABLE {redeliveries}"]
)
def test_receive_names_the_upgrade_if_a_part_of_the_schema_is_missing(file_backend: Backend, lost: str) -> None:
    queue = file_backend.localqueue()
    queue.send_many(["a", "b"])
    assert len(queue.receive()) == 1
    file_backend.sql("localqueue", f"DROP {lost}")
    for _ in range(2):
        with pytest.raises(FormatError, match=r"migrate\.upgrade"):
            queue.receive()


def test_error_names_the_tables_of_a_store_that_the_application_has_not_migrated(tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.sqlite'}")
    with pytest.raises(FormatError, match="Run your migrations") as caught:
        TransportRepository(engine, naming=MOUNTED).publish("g", event("e"))
    assert caught.value.found == "no qstore_transport_groups, no qstore_transport_messages"
    engine.dispose()


def test_error_names_the_migrations_with_an_async_engine_that_qstore_opened(tmp_path: Path) -> None:
    async def use() -> None:
        engine = open_async_engine(tmp_path / "shop.sqlite")
        kv = AsyncLocalKvRepository(engine, naming=MOUNTED)
        with pytest.raises(FormatError, match="Run your migrations"):
            await kv.get("key")
        with pytest.raises(FormatError, match="Run your migrations"):
            await kv.put("key", b"value")
        await engine.dispose()

    asyncio.run(use())


def test_claim_in_a_callers_transaction_sees_the_schema_of_that_transaction(host: Host) -> None:
    trigger = MOUNTED.of("transport").render("DROP TRIGGER {schedule_message_lock}")
    transport = host.joined("transport")
    for number in range(4):
        transport.publish(f"g{number}", event("e"))
    host.bind.commit()
    for _ in range(2):
        assert transport.claim("w", 5) is not None
        host.bind.execute(text(trigger))
        with pytest.raises(FormatError, match=r"migrate\.upgrade"):
            transport.claim("w", 5)
        host.bind.rollback()


def test_claim_does_not_rely_on_a_schema_that_was_rolled_back(tmp_path: Path) -> None:
    """Later schema changes reach the same schema version as the rolled-back transaction."""
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.sqlite'}")
    migrate.upgrade(engine, naming=MOUNTED)
    transport = TransportRepository(engine, naming=MOUNTED, event_type=str)
    assert transport.claim("w", 30) is None
    with engine.begin() as connection:
        rebuild(connection, "qstore_transport_messages")
    with engine.connect() as connection:
        connection.exec_driver_sql("BEGIN IMMEDIATE")
        migrate.upgrade(connection, naming=MOUNTED)
        joined = TransportRepository(connection, naming=MOUNTED, event_type=str)
        joined.publish("g", "rolled back")
        assert joined.claim("w", 30) is not None
        version = schema_version(connection)
        connection.rollback()
    with engine.connect() as connection:
        for number in range(version - schema_version(connection)):
            connection.exec_driver_sql(f"CREATE TABLE other_{number} (id INTEGER)")
        connection.commit()
        assert schema_version(connection) == version
    transport.publish("g", "waiting")
    with pytest.raises(FormatError, match=r"migrate\.upgrade"):
        transport.claim("w", 30)
    migrate.upgrade(engine, naming=MOUNTED)
    lease = transport.claim("w", 30)
    assert lease is not None
    assert lease.event == "waiting"
    engine.dispose()


def rebuild(connection: Connection, table: str) -> None:
    """Replace a table by a copy, as a migration of the application can do. This removes its triggers."""
    created = connection.exec_driver_sql("SELECT sql FROM sqlite_master WHERE name = ?", (table,)).scalar_one()
    connection.exec_driver_sql(created.replace(table, "rebuilt"))
    connection.exec_driver_sql(f"DROP TABLE {table}")
    connection.exec_driver_sql(f"ALTER TABLE rebuilt RENAME TO {table}")


def schema_version(connection: Connection) -> int:
    return int(connection.exec_driver_sql("PRAGMA schema_version").scalar_one())
