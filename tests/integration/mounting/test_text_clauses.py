"""On an application's engine, connection or session, the repositories execute cached `text()` clauses."""

import asyncio
import re

import pytest
from sqlalchemy import Engine, MetaData, TextClause, event
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from qstore import AsyncLocalKvRepository, Event, mount
from tests.support.databases import empty_database
from tests.support.marks import on_postgresql

pytestmark = pytest.mark.slow

metadata = MetaData()
stores = mount(metadata)


def operations(bind):
    kv, queue, transport = stores.localkv(bind), stores.localqueue(bind), stores.transport(bind)
    return [
        lambda: kv.put("key", b"1"),
        lambda: kv.put("new", b"1", if_not_exists=True),
        lambda: queue.send("text"),
        lambda: queue.receive(1),
        lambda: transport.publish("orders", Event(kind="placed")),
        lambda: transport.claim("worker"),
    ]


def record_writes(engine):
    writes = []

    @event.listens_for(engine, "before_execute")
    def record(_connection, clause, *_):
        if isinstance(clause, TextClause) and re.search(r"\b(INSERT|UPDATE)\b", clause.text):
            writes.append(clause)

    return writes


@pytest.mark.parametrize("kind", ["engine", "connection", "session"])
def test_a_listener_gets_each_write_as_a_text_clause(empty_engine, kind):
    metadata.create_all(empty_engine)
    writes = record_writes(empty_engine)
    with empty_engine.connect() as connection, Session(empty_engine) as session:
        for operation in operations({"engine": empty_engine, "connection": connection, "session": session}[kind]):
            writes.clear()
            assert operation()
            assert writes


@pytest.mark.parametrize("in_session", [False, True])
@pytest.mark.parametrize(
    "driver", ["sqlite+aiosqlite", on_postgresql("postgresql+asyncpg"), on_postgresql("postgresql+psycopg")]
)
def test_a_listener_gets_each_async_write_as_a_text_clause(tmp_path, driver, in_session):
    async def use(engine):
        writes = record_writes(engine.sync_engine)
        async with AsyncSession(engine) as session:
            for operation in operations(session if in_session else engine):
                writes.clear()
                assert await operation()
                assert writes
        await engine.dispose()

    with empty_database(driver.partition("+")[0], tmp_path / "shop.sqlite") as sync:
        metadata.create_all(sync)
        asyncio.run(use(create_async_engine(sync.url.set(drivername=driver))))


def test_repositories_share_a_clause_that_contains_no_values(empty_engine):
    metadata.create_all(empty_engine)
    writes = record_writes(empty_engine)
    for payload in (":name 100%", "%(name)s ?"):
        stores.localqueue(empty_engine).send(payload)
        assert [each.payload for each in stores.localqueue(empty_engine).peek()][-1] == payload
    first, second = writes
    assert first is second


@pytest.mark.postgresql
def test_psycopg_gets_many_rows_in_its_binary_format(tmp_path):
    with empty_database("postgresql", tmp_path) as engine:
        metadata.create_all(engine)
        sent = []
        event.listen(engine, "before_cursor_execute", lambda *args: sent.append(args[2]))
        stores.localqueue(engine).send_many(["a", "b"])
        assert any("%(payload_datas)b" in sql for sql in sent)


@pytest.mark.postgresql
def test_an_async_store_from_open_takes_the_fast_path(url):
    clauses = []

    def record(_connection, clause, *_):
        clauses.append(clause)

    async def use():
        async with AsyncLocalKvRepository.open(url) as kv:
            clauses.clear()
            assert await kv.put("key", b"1")

    event.listen(Engine, "before_execute", record)
    try:
        asyncio.run(use())
    finally:
        event.remove(Engine, "before_execute", record)
    assert clauses == []
