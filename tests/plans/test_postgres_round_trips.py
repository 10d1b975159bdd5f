"""On PostgreSQL, an operation outside a transaction is one statement and one round trip, without BEGIN and COMMIT."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, event
from sqlalchemy.ext.asyncio import create_async_engine

from qstore import (
    AsyncLocalKvRepository,
    AsyncLocalQueueRepository,
    AsyncTransportRepository,
    LocalKvRepository,
    LocalQueueRepository,
    TransportRepository,
)
from tests.support import postgres
from tests.support.awaiting import EventLoop
from tests.support.backends import MOUNTED
from tests.support.proxy import Proxy, start_proxy

pytestmark = [pytest.mark.postgresql, pytest.mark.slow]


Stores = tuple[Engine, Any, Any, Any]
"""An engine with a transport, a queue and a key-value store."""


@pytest.fixture
def proxy() -> Iterator[Proxy]:
    with start_proxy(postgres.database()) as proxy:
        yield proxy


@pytest.fixture(params=["psycopg", "async psycopg", "asyncpg"])
def stores(request: pytest.FixtureRequest, proxy: Proxy) -> Iterator[Stores]:
    if request.param == "psycopg":
        engine = create_engine(proxy.url)
        yield (
            engine,
            TransportRepository(engine, event_type=str, naming=MOUNTED),
            LocalQueueRepository(engine, naming=MOUNTED),
            LocalKvRepository(engine, naming=MOUNTED),
        )
        engine.dispose()
        return
    loop = EventLoop()
    awaited = create_async_engine(proxy.url.set(drivername=f"postgresql+{request.param.split()[-1]}"))
    yield (
        awaited.sync_engine,
        loop.sync(AsyncTransportRepository(awaited, event_type=str, naming=MOUNTED)),
        loop.sync(AsyncLocalQueueRepository(awaited, naming=MOUNTED)),
        loop.sync(AsyncLocalKvRepository(awaited, naming=MOUNTED)),
    )
    loop.run(awaited.dispose())
    loop.close()


def operations(stores: Stores) -> dict[str, Callable[[], Any]]:
    """Return calls that each find something."""
    _, messages, queue, kv = stores
    messages.publish_many([("g", "e")] * 9 + [(f"h{n}", "e", 3) for n in range(20)])
    leases = [messages.claim("w", 60) for _ in range(14)]
    queue.send_many(["p"] * 50)
    received = queue.receive(20)
    kv.put_many({"k": b"v", "l": b"v"})
    return {
        "publish": lambda: messages.publish("h1", "e"),
        "claim": lambda: messages.claim("w", 60),
        "claim with a floor": lambda: messages.claim("w", 60, 2),
        "ack": lambda: messages.ack(leases.pop()),
        "nack": lambda: messages.nack(leases.pop()),
        "park": lambda: messages.nack(leases.pop(), 60),
        "extend": lambda: messages.extend(leases.pop(), 60),
        "ack_many": lambda: messages.ack_many([leases.pop()]),
        "publish_many": lambda: messages.publish_many([("h1", "e"), ("new", "e")]),
        "send": lambda: queue.send("p"),
        "send_many": lambda: queue.send_many(["p", "q"]),
        "receive": lambda: queue.receive(2),
        "ack of the queue": lambda: queue.ack(received.pop().receipt_handle),
        "nack of the queue": lambda: queue.nack(received.pop().receipt_handle),
        "put": lambda: kv.put("k", b"w", ttl=60),
        "put if absent": lambda: kv.put("k", b"w", if_not_exists=True),
        "put_many": lambda: kv.put_many({"k": b"w", "n": b"w"}),
        "get": lambda: kv.get("l"),
        "get_entry": lambda: kv.get_entry("l"),
        "exists": lambda: kv.exists("l"),
        "delete": lambda: kv.delete("n"),
        "scan": lambda: kv.scan_prefix("k", limit=5),
    }


def test_operation_is_one_statement_and_one_round_trip(
    stores: Stores, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second call is counted, because asyncpg prepares the statement during the first."""
    monkeypatch.setattr("qstore.transport.postgresql.tidy.random.random", lambda: 1.0)
    monkeypatch.setattr("qstore.backends.postgresql.notifier.CHECK_INTERVAL", 3600)  # otherwise, a query each second
    statements: list[str] = []
    event.listen(stores[0], "before_cursor_execute", lambda *args: statements.append(args[2]))
    counted = {}
    for name, call in operations(stores).items():
        call()
        statements.clear()
        before = proxy.trips
        call()
        counted[name] = len(statements), proxy.trips - before
    assert counted == dict.fromkeys(counted, (1, 1))


def test_call_in_the_applications_transaction_is_a_single_statement(proxy: Proxy) -> None:
    engine = create_engine(proxy.url)
    statements: list[str] = []
    event.listen(engine, "before_cursor_execute", lambda *args: statements.append(args[2].split()[0]))
    with engine.connect() as connection:
        kv = LocalKvRepository(connection, naming=MOUNTED)
        messages = TransportRepository(connection, event_type=str, naming=MOUNTED)
        messages.publish("g", "e")
        connection.commit()
        statements.clear()
        kv.put("k", b"v")
        kv.get("k")
        lease = messages.claim("w", 60)
        assert lease is not None
        messages.ack(lease)
        messages.publish("g", "e")
        assert statements == ["INSERT", "SELECT", "WITH", "WITH", "WITH"]
        statements.clear()
        assert messages.claim("w", 60) is not None
        assert statements == ["SELECT", "WITH"]  # after its own publish, a claim asks whether there is a snapshot
    engine.dispose()


def test_proxy_counts_the_round_trips_of_a_transaction(proxy: Proxy) -> None:
    engine = create_engine(proxy.url)
    with engine.connect() as connection:
        before = proxy.trips
        connection.exec_driver_sql("SELECT 1")
        connection.commit()
        counted = proxy.trips - before
    engine.dispose()
    assert counted == 3
