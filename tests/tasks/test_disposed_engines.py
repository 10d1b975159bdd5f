"""The process keeps nothing of a disposed engine, so an application can create an engine for each tenant."""

import asyncio
import gc
import weakref

import pytest
from sqlalchemy import create_engine
from sqlalchemy.dialects.postgresql.base import PGDialect
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

import qstore

pytestmark = pytest.mark.slow


def references_to(engine):
    return [weakref.ref(part) for part in (engine, engine.dialect, engine.pool)]


def still_alive(references):
    for method in vars(PGDialect).values():  # after reflection, SQLAlchemy keeps a limited number of dialects itself
        if hasattr(method, "cache_clear"):
            method.cache_clear()
    gc.collect()
    gc.collect()  # the first collection can free the keys of weak dictionaries, and so their values
    return [reference() for reference in references if reference() is not None]


def test_a_disposed_engine_is_freed(app):
    record = app.recorder(keep_result=60)

    def serve_tenant():
        engine = create_engine(app.engine.url, isolation_level="READ COMMITTED" if app.engine.name == "mysql" else None)
        app.tasks.signal(engine, "approved")
        app.tasks.stores.localkv(engine).put("cart", b"apple")
        with Session(engine) as session:
            call = record.options(unique="ada").send(session)
            record.send_on_commit(session)
            session.commit()
        app.tasks.worker(sessionmaker(engine)).drain()
        record.result(engine, call)
        app.tasks.find(engine)
        with qstore.open_view(engine) as view:
            view.summary()
        references = references_to(engine)
        engine.dispose()
        return references

    assert still_alive(serve_tenant()) == []


def test_a_disposed_async_engine_is_freed(app):
    record = app.recorder(keep_result=60)

    async def serve_tenant():
        async with app.async_engine() as engine:
            await app.tasks.signal(engine, "approved")
            await app.tasks.stores.localkv(engine).put("cart", b"apple")
            async with AsyncSession(engine) as session:
                call, _ = await asyncio.gather(record.send(session), record.send(session))
                await session.commit()
            await app.tasks.worker(async_sessionmaker(engine)).drain()
            await record.result(engine, call)
            return references_to(engine.sync_engine)

    assert still_alive(asyncio.run(serve_tenant())) == []
