"""Reads on a replica. A read-only session stands for it."""

import asyncio

import pytest
from sqlalchemy import create_engine, event
from sqlalchemy.ext.asyncio import create_async_engine

from qstore import AsyncLocalKvRepository, LocalKvRepository, migrate
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.situations import disposed

pytestmark = pytest.mark.parametrize("empty_engine", [POSTGRESQL, MYSQL], indirect=True)

READ_ONLY = {
    "postgresql": {"options": "-c default_transaction_read_only=on"},
    "mysql": {"init_command": "SET SESSION TRANSACTION READ ONLY"},
}


@pytest.fixture
def primary(empty_engine):
    migrate.upgrade(empty_engine, stores=["localkv"])
    with empty_engine.begin() as connection:
        connection.exec_driver_sql("INSERT INTO qstore_localkv_kv VALUES ('expired', 'text', 1)")
    return empty_engine


def logins_of(engine):
    logins = []
    event.listen(engine, "connect", lambda *_: logins.append("login"))
    return logins


def test_reading_an_expired_key_keeps_the_connections_of_the_pool(primary):
    with disposed(create_engine(primary.url, connect_args=READ_ONLY[primary.name])) as replica:
        logins, kv = logins_of(replica), LocalKvRepository(replica)
        assert (kv.get("expired"), kv.exists("expired"), kv.get_entry("expired")) == (None, False, None)
    assert len(logins) == 1


def test_an_async_read_keeps_them_too(primary):
    url = primary.url.set(drivername="mysql+asyncmy", query={}) if primary.name == "mysql" else primary.url
    replica = create_async_engine(url, connect_args=READ_ONLY[primary.name])
    logins = logins_of(replica.sync_engine)

    async def read():
        values = [await AsyncLocalKvRepository(replica).get("expired") for _ in range(2)]
        await replica.dispose()
        return values

    assert asyncio.run(read()) == [None, None]
    assert len(logins) == 1
