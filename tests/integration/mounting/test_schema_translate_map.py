"""Applications that move their tables to other schemas with SQLAlchemy's `schema_translate_map`."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from alembic.operations import Operations
from alembic.runtime.migration import MigrationContext
from sqlalchemy import Column, Engine, Integer, MetaData, Table, create_engine, insert, select
from sqlalchemy.orm import Session

from qstore import Event, alembic_operations, migrate, mount  # noqa: F401  registers create_qstore
from tests.support import postgres

pytestmark = pytest.mark.slow


@pytest.fixture
def server() -> Iterator[Engine]:
    """Return an engine on a PostgreSQL database with a schema for each of two tenants."""
    url = postgres.empty_database()
    engine = create_engine(url.set(drivername="postgresql+psycopg"))
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA acme")
        connection.exec_driver_sql("CREATE SCHEMA bolt")
    yield engine
    engine.dispose()
    postgres.drop(url)


def application(schema: str | None) -> tuple[MetaData, Table, Any]:
    metadata = MetaData(schema=schema)
    orders = Table("orders", metadata, Column("id", Integer, primary_key=True))
    return metadata, orders, mount(metadata)


@pytest.mark.postgresql
@pytest.mark.parametrize("schema", [None, "tenant"])
@pytest.mark.parametrize("way", ["create_all", "upgrade", "revision"])
def test_each_tenant_has_its_own_stores(schema: str | None, way: str, server: Engine) -> None:
    metadata, orders, stores = application(schema)
    acme, bolt = (server.execution_options(schema_translate_map={schema: name}) for name in ("acme", "bolt"))
    for engine in (acme, bolt):
        if way == "upgrade":
            migrate.upgrade(engine, naming=stores.naming)
        if way == "revision":
            with engine.begin() as connection:
                operations: Any = Operations(MigrationContext.configure(connection))
                operations.create_qstore("transport.v1", "localkv.v1", "localqueue.v1", schema=schema)
        metadata.create_all(engine)
        assert migrate.check(engine, naming=stores.naming) == ()
    events = stores.transport(acme)
    with Session(bolt) as session:
        session.execute(insert(orders).values(id=1))
        stores.transport(session).publish("g", Event(kind="placed"))
        events.within(session).publish("h", Event(kind="paid"))  # the session decides
        session.commit()
    assert events.claim("w") is None
    assert [lease.group_id for lease in stores.transport(bolt).claim_many("w", 10)] == ["g", "h"]
    with server.connect().execution_options(schema_translate_map={schema: "acme"}) as connection:
        stores.localqueue(connection).send("acme")
        connection.commit()
    assert stores.localqueue(bolt).receive() == []
    assert [message.payload for message in stores.localqueue(acme).receive(wait=1)] == ["acme"]
    metadata.drop_all(acme)
    assert len(migrate.check(acme, naming=stores.naming)) == 3
    assert migrate.check(bolt, naming=stores.naming) == ()


def test_tables_with_a_schema_can_be_tested_on_sqlite_without_one(tmp_path: Path) -> None:
    metadata, orders, stores = application("shop")
    options = {"schema_translate_map": {"shop": None}}
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.sqlite'}", execution_options=options)
    metadata.create_all(engine)
    with Session(engine) as session:
        session.execute(insert(orders).values(id=1))
        stores.transport(session).publish("g", Event(kind="placed"))
        session.commit()
        assert session.scalars(select(stores.TransportMessage.group_id)).all() == ["g"]
    assert stores.transport(engine).claim("w") is not None
    engine.dispose()
