"""Engines and transactions of an application on PostgreSQL stay unchanged, with any settings.

Cases H11, H12 and H14.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import psycopg
import pytest
from sqlalchemy import URL, Engine, StaticPool, create_engine, event, text
from sqlalchemy.orm import Session

from qstore import (
    LocalKvRepository,
    LocalQueueRepository,
    StoreBusy,
    TransportRepository,
)
from tests.support import postgres
from tests.support.backends import LOCK_GROUP, MOUNTED, ManualClock

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


def transport(bind: Any, **arguments: Any) -> TransportRepository[str]:
    return TransportRepository(bind, event_type=str, naming=MOUNTED, **arguments)


def use_all(bind: Any) -> None:
    """Use each store, with at least one operation of each kind."""
    messages = transport(bind)
    queue, kv = LocalQueueRepository(bind, naming=MOUNTED), LocalKvRepository(bind, naming=MOUNTED)
    messages.publish_many([("g", "1"), ("g", "2")])
    lease = messages.claim("w", 60)
    assert lease is not None
    messages.ack(messages.extend(lease, 90))
    queue.send_many(["p", "q"])
    for message in queue.receive(2):
        queue.ack(message.receipt_handle)
    assert kv.put("k", b"v", ttl=60)
    assert kv.get("k") == b"v"
    assert kv.scan_prefix("k").items == [("k", b"v")]


Prepare = Callable[[Any], None]


def by_sql(connection: Any) -> None:
    connection.execute("SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    connection.commit()


def by_attribute(connection: Any) -> None:
    connection.isolation_level = psycopg.IsolationLevel.SERIALIZABLE


def nothing(connection: Any) -> None:
    """Keep the defaults."""


@pytest.mark.parametrize(
    ("arguments", "prepare"),
    [
        ({}, nothing),
        ({"isolation_level": "REPEATABLE READ"}, nothing),
        ({"isolation_level": "SERIALIZABLE"}, nothing),
        ({"isolation_level": "AUTOCOMMIT"}, nothing),
        ({"connect_args": {"options": "-c default_transaction_isolation=serializable"}}, nothing),
        ({"connect_args": {"autocommit": True}}, nothing),
        ({}, by_sql),
        ({}, by_attribute),
        ({"execution_options": {"postgresql_readonly": False, "postgresql_deferrable": True}}, nothing),
    ],
    ids=[
        "defaults",
        "repeatable read",
        "serializable",
        "autocommit",
        "options",
        "driver autocommit",
        "by SQL",
        "by attribute",
        "deferrable",
    ],
)
def test_the_connections_of_the_applications_engine_are_unchanged(
    url: URL, arguments: dict[str, Any], prepare: Prepare
) -> None:
    engine = create_engine(url, pool_size=1, max_overflow=0, **arguments)
    event.listen(engine, "connect", lambda connection, _: prepare(connection))

    def found() -> list[Any]:
        with engine.connect() as connection:
            driver: Any = connection.connection.driver_connection
            shown = ("transaction_isolation", "transaction_read_only", "transaction_deferrable", "lock_timeout")
            values = [connection.exec_driver_sql(f"SHOW {each}").scalar() for each in shown]
            return [*values, driver.autocommit, driver.info.backend_pid, driver.prepare_threshold]

    before, pool = found(), engine.pool
    use_all(engine)
    after = found()
    engine.dispose()
    assert after == before
    assert engine.pool is not pool or type(engine.pool) is type(pool)


def test_a_connect_listener_may_leave_a_transaction_open(url: URL) -> None:
    """Many applications change settings in such a listener. The settings are kept."""
    engine = create_engine(url, pool_size=1, max_overflow=0)
    event.listen(engine, "connect", lambda connection, _: connection.execute("SET lock_timeout = '777ms'"))
    engine.connect().close()  # SQLAlchemy itself ends this transaction on its first connection
    engine.pool.dispose()
    use_all(engine)
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SHOW lock_timeout").scalar() == "777ms"
    engine.dispose()


@pytest.mark.parametrize("level", ["AUTOCOMMIT", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
@pytest.mark.parametrize("kind", ["session", "connection"])
def test_an_application_transaction_of_any_kind_can_be_joined(url: URL, level: str, kind: str) -> None:
    engine = create_engine(url, isolation_level=level)
    try:
        with Session(engine) if kind == "session" else engine.connect() as bind:
            use_all(bind)
            bind.commit()
        with Session(engine) if kind == "session" else engine.connect() as bind:
            transport(bind).publish("undone", "e")
            bind.rollback()
            left = bind.execute(text("SELECT count(*) FROM qstore_transport_groups WHERE group_id = 'undone'")).scalar()
            assert left == (level == "AUTOCOMMIT")
    finally:
        engine.dispose()


def test_an_engine_with_a_static_pool_does_not_end_the_applications_transaction(
    url: URL,
) -> None:
    """With a StaticPool, qstore gets the connection on which the application has a transaction."""
    engine = create_engine(url, poolclass=StaticPool)
    try:
        with Session(engine) as session:
            session.execute(text("CREATE TABLE orders (id int)"))
            with suppress(Exception):
                transport(engine).publish("g", "e")
            session.commit()
            assert session.execute(text("SELECT to_regclass('orders')")).scalar() == "orders"
    finally:
        engine.dispose()


def test_listeners_see_every_statement_even_if_they_are_added_later(url: URL) -> None:
    engine = create_engine(url)
    messages = transport(engine)
    seen: list[str] = []
    event.listen(engine, "before_cursor_execute", lambda *args: seen.append(args[2]))
    messages.publish("g", "e")
    assert messages.claim("w", 60) is not None
    engine.dispose()
    seen = [each for each in seen if "EXISTS (SELECT FROM pg_locks" not in each]  # the check whether a process waits
    assert len(seen) == 2
    assert all("qstore_transport_messages" in statement for statement in seen)


def test_the_lock_timeout_of_an_application_raises_store_busy(url: URL) -> None:
    engine = create_engine(url, connect_args={"options": "-c lock_timeout=200"})
    messages = transport(engine)
    messages.publish("g", "1")
    with postgres.connect(url) as other:
        other.execute("BEGIN")
        other.execute(LOCK_GROUP.format("g").encode())
        with pytest.raises(StoreBusy):
            messages.publish("g", "2")
        with Session(engine) as session:
            with pytest.raises(StoreBusy), session.begin_nested():
                transport(session).publish("g", "3")
            assert session.execute(text("SHOW lock_timeout")).scalar() == "200ms"
        assert messages.claim("w", 60) is not None
        other.execute("ROLLBACK")
    messages.publish("g", "4")
    engine.dispose()


def test_rounded_floats_of_the_server_do_not_make_a_lease_stale(url: URL) -> None:
    """With `extra_float_digits = 0`, psycopg reads rounded numbers.

    The lease must still match its row, and no call may hang.
    """
    engine = create_engine(url, connect_args={"options": "-c extra_float_digits=0"})
    left = [200]

    def bounded(*_: Any) -> None:
        left[0] -= 1
        assert left[0], "the call does not return"

    event.listen(engine, "before_cursor_execute", bounded)
    messages = transport(engine)
    try:
        for number in range(20):
            messages.publish("g", str(number))
            lease = messages.claim("w", 60)
            assert lease is not None
            messages.ack(lease)
    finally:
        engine.dispose()


def test_no_group_starves_in_callers_transactions_after_the_clock_was_ahead(
    engine: Engine, server_clock: ManualClock
) -> None:
    with Session(engine) as session:
        messages = transport(session)

        def served() -> str:
            lease = messages.claim("w", 5)
            assert lease is not None
            messages.ack(lease)
            session.commit()
            server_clock.advance(60)
            return lease.group_id

        messages.publish_many([("unlucky", "1"), ("unlucky", "2")])
        server_clock.advance(86_400)
        served()
        server_clock.advance(-86_400)
        messages.publish_many([("lucky", str(number)) for number in range(20)])
        found = {served() for _ in range(19)}
    assert "unlucky" in found


@pytest.fixture(autouse=True)
def no_session_is_left(url: URL) -> Iterator[None]:
    """Assert that all connections are closed at the end of a test."""
    yield
    deadline = time.monotonic() + 30
    query = (
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
        " AND backend_type = 'client backend'"
    )
    with postgres.connect(url) as connection:
        while connection.execute(query).fetchone() != (0,) and time.monotonic() < deadline:
            time.sleep(0.02)
        assert connection.execute(query).fetchone() == (0,)
