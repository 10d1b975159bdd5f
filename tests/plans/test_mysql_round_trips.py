"""The round trips of the stores on an application's engine for MySQL or MariaDB, as the server counts them."""

from contextlib import closing
from uuid import uuid4

import pytest
from sqlalchemy import MetaData, create_engine
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

import qstore
from qstore.backends.database.mounted_pools import on_mounted_pool
from qstore.backends.database.side_pools import TwinPool
from tests.support import mysql
from tests.support.awaiting import EventLoop
from tests.support.situations import disposed

pytestmark = [pytest.mark.mysql, pytest.mark.slow]

stores = qstore.mount(MetaData())
EVENT = qstore.Event(kind="placed")
QUESTIONS = "SHOW SESSION STATUS LIKE 'Questions'"


def expected_round_trips(url):
    """Two of MariaDB's default settings cost the transport further round trips."""
    settings = dict(mysql.rows(url, "SHOW VARIABLES"))
    transport = {"publish, claim, ack": 9, "publish to a new group, claim, ack": 14, "empty claim": 4}
    if settings["innodb_autoinc_lock_mode"] != "2":
        transport["publish, claim, ack"] += 4
        transport["publish to a new group, claim, ack"] -= 1
    if settings.get("innodb_snapshot_isolation") == "ON":
        transport["publish, claim, ack"] += 2
        transport["publish to a new group, claim, ack"] += 2
        transport["empty claim"] -= 1
    return {"put": 1, "get": 1, "increment": 1, "swap": 1, "send, receive, ack": 6, **transport}


def counted(questions, kv, queue, transport):
    """Return the lowest of several counts. A clean-up follows some operations, and a pause costs a transaction."""
    values = [b"one", b"two"]
    kv.put("swapped", b"two")

    def use_localqueue():
        queue.send("text")
        queue.ack(queue.receive()[0])

    def use_transport(group):
        transport.publish(group, EVENT)
        transport.ack(transport.claim("worker"))

    def swap():
        values.reverse()
        assert kv.compare_and_set("swapped", *values)

    def count(call):
        before = questions()
        call()
        return questions() - before - 1

    calls = {
        "put": lambda: kv.put("key", b"value"),
        "get": lambda: kv.get("key"),
        "increment": lambda: kv.increment("count"),
        "swap": swap,
        "send, receive, ack": use_localqueue,
        "publish, claim, ack": lambda: use_transport("group"),
        "publish to a new group, claim, ack": lambda: use_transport(uuid4().hex),
        "empty claim": lambda: transport.claim("worker"),
    }
    return {name: min(count(call) for _ in range(6)) for name, call in calls.items()}


def questions_on(connection):
    """Return the statements that a session has got. The driver's cursor needs no ROLLBACK, which would count."""
    with closing(connection.connection.cursor()) as cursor:
        cursor.execute(QUESTIONS)
        return int(cursor.fetchone()[1])


@pytest.fixture
def url():
    url = mysql.database()
    yield url
    mysql.reuse(url)


@pytest.mark.parametrize("options", [{}, {"isolation_level": "READ COMMITTED"}], ids=str)
def test_round_trips(url, options):
    with disposed(create_engine(url)) as original:
        engine = original.execution_options(**options)
        stores.localkv(engine).get("key")

        def questions():
            with on_mounted_pool(engine, TwinPool).connect() as connection:
                return questions_on(connection)

        found = counted(questions, stores.localkv(engine), stores.localqueue(engine), stores.transport(engine))
    assert found == expected_round_trips(url)


@pytest.mark.parametrize("driver", ["asyncmy", "aiomysql"])
def test_async_round_trips(url, driver):
    engine = create_async_engine(mysql.with_driver(url, driver))

    async def questions():
        async with AsyncEngine(on_mounted_pool(engine.sync_engine, TwinPool)).connect() as connection:
            return await connection.run_sync(questions_on)

    with closing(EventLoop()) as loop:
        kv, queue, transport = map(
            loop.sync, (stores.localkv(engine), stores.localqueue(engine), stores.transport(engine))
        )
        kv.get("key")
        found = counted(lambda: loop.run(questions()), kv, queue, transport)
        loop.run(engine.dispose())
    assert found == expected_round_trips(url)
