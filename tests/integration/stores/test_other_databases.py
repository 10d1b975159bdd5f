"""An unknown database is refused by name. SQLite plays its server here: qstore only reads the dialect's name."""

import asyncio
from contextlib import ExitStack
from typing import Any

import pytest
from sqlalchemy import MetaData, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import qstore

tasks = qstore.Tasks(MetaData(), queues=["plain"], ordered_queues=["ordered"])


@tasks.task
def greet() -> None: ...


ENTRIES: tuple[Any, ...] = (
    greet.send,
    greet.options(queue="ordered", unique="once").send,
    lambda bind: greet.send_many(bind, [{}]),
    lambda bind: tasks.status(bind, "plain:1"),
    tasks.find,
    lambda bind: tasks.cancel(bind, "plain:1"),
    lambda bind: tasks.cancel_all(bind, task=greet),
    lambda bind: tasks.retry_all(bind, task=greet),
    lambda bind: tasks.signal(bind, "paid"),
    lambda bind: tasks.stores.localqueue(bind, name="plain").send("x"),
    lambda bind: tasks.stores.transport(bind, name="ordered").peek(),
    lambda bind: tasks.stores.localkv(bind).get("key"),
)


def refused():
    return pytest.raises(qstore.BackendUnsupported, match="does not support oracle")


def test_each_entry_refuses_it(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.sqlite")
    engine.dialect.name = "oracle"
    sessions = sessionmaker(engine)
    with ExitStack() as closing:
        closing.callback(engine.dispose)
        session, connection = closing.enter_context(sessions()), closing.enter_context(engine.connect())
        closing.callback((scoped := scoped_session(sessions)).remove)
        for bind in (engine, sessions, session, connection, scoped):
            for entry in (*ENTRIES, qstore.open_view, lambda it: qstore.LocalKvRepository(it).get("key")):
                with refused():
                    entry(bind)
        for entry in (tasks.drain, tasks.sent, lambda _: tasks.worker(sessions).drain()):
            with refused():
                entry(session)
        with Session(engine) as other:
            greet.send_on_commit(other)
            with refused():
                other.commit()


def test_each_async_entry_refuses_it(tmp_path):
    drain: Any = tasks.drain

    async def main():
        engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.sqlite")
        engine.dialect.name = "oracle"
        try:
            async with AsyncSession(engine) as session:
                for bind, entries in ((engine, ENTRIES), (session, (*ENTRIES, drain))):
                    for entry in entries:
                        with refused():
                            await entry(bind)
        finally:
            await engine.dispose()

    asyncio.run(main())
