"""The engines of the guides serve a burst of requests, each of which uses the localkv while its session is open."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from threading import Barrier
from types import ModuleType

import pytest
from sqlalchemy import NullPool, create_engine, select
from sqlalchemy.ext.asyncio import AsyncSession

from tests.support import postgres
from tests.support.conditions import PATIENCE
from tests.support.databases import async_url
from tests.support.manual import DOCS, blocks_of

pytestmark = [pytest.mark.postgresql, pytest.mark.slow]

REQUESTS = 100
POOL = 15
"""The default `pool_size` and `max_overflow`. The first requests wait until they hold all these connections."""


@pytest.fixture
def load(monkeypatch):
    """Import the first block of a page that contains a text, with the URL of a server in place of its file."""
    url = postgres.empty_database()
    urls = {
        "sqlite+aiosqlite:///chat.sqlite": async_url(url),
        "sqlite:///chat.sqlite": url,
        "sqlite:///orders.sqlite": url,
    }

    def load(page, text, name):
        code = next(block.code for block in blocks_of(DOCS / page) if text in block.code)
        for old, new in urls.items():
            code = code.replace(old, new.render_as_string(hide_password=False))
        module = ModuleType(name)
        monkeypatch.setitem(sys.modules, name, module)
        exec(code, vars(module))
        if hasattr(module, "Base"):
            module.Base.metadata.create_all(create_engine(url, poolclass=NullPool))
        return module

    yield load
    postgres.drop(url)


@pytest.mark.parametrize("page", ["keys.md", "coming-from-redis.md"])
def test_sync_requests(load, page):
    database = load("data-layer.md", "qstore.mount(", "database")
    guide = load(page, "kv = ", "guide")
    kv = guide.kv
    news = kv.topic("news", int)
    arrivals = count()
    pool_is_exhausted = Barrier(POOL, timeout=PATIENCE)

    def request(number):
        with database.SessionLocal() as session:
            session.get_one(database.Order, 17)
            if next(arrivals) < POOL:
                pool_is_exhausted.wait()
            assert kv.get("token") == b"1"
            with kv.lock(f"user:{number % 20}"):
                news.within(session).publish(number)
                session.commit()

    with database.SessionLocal.begin() as session:
        session.add(database.Order(id=17))
    kv.put("token", b"1")
    with ThreadPoolExecutor(REQUESTS) as threads:
        list(threads.map(request, range(REQUESTS)))
    assert sorted(entry.value for entry in news.subscribe(after=0, wait=0)) == list(range(REQUESTS))
    database.engine.dispose()


def test_async_requests(load):
    pytest.importorskip("fastapi", reason="the extra test-all contains it")
    chat = load("topics.md", "qstore.Tasks(", "chat")
    guide = load("topics.md", "FastAPI()", "sse_chat")
    kv = chat.stores.localkv(guide.engine)
    arrivals = count()
    pool_is_exhausted = asyncio.Barrier(POOL)

    async def request(number):
        async with AsyncSession(guide.engine) as session:
            text = await session.scalar(select(chat.Message.text))
            if next(arrivals) < POOL:
                await pool_is_exhausted.wait()
            assert await kv.get("token") == b"1"
            async with kv.lock(f"user:{number % 20}"):
                await guide.room.publish(guide.Said(id=number, text=text))

    async def burst():
        await guide.say("Hello")
        await kv.put("token", b"1")
        after = await guide.room.last_id()
        await asyncio.gather(*map(request, range(REQUESTS)))
        numbers = [entry.value.id async for entry in guide.room.subscribe(after=after, wait=0)]
        await guide.engine.dispose()
        return numbers

    assert sorted(asyncio.run(burst())) == list(range(REQUESTS))
