"""Keys on PostgreSQL that another transaction is changing, or that expire during a statement."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, event
from sqlalchemy.orm import Session

from qstore import LocalKvRepository
from tests.support import postgres
from tests.support.backends import MOUNTED, ManualClock

pytestmark = [pytest.mark.postgresql, pytest.mark.slow]


@pytest.mark.parametrize("read", ["get", "exists"])
def test_read_of_an_expired_key_does_not_wait_for_a_transaction_that_puts_it(url: URL, read: str) -> None:
    engine = create_engine(url, connect_args={"options": "-c lock_timeout=10ms"})
    errors: list[object] = []
    event.listen(engine, "handle_error", lambda context: errors.append(context.original_exception))
    kv = LocalKvRepository(engine, naming=MOUNTED)
    kv.put("key", b"expired", ttl=0)
    with Session(engine) as session:
        kv.within(session).put("key", b"new")
        assert not getattr(kv, read)("key")
        session.commit()
    assert errors == []
    assert kv.get("key") == b"new"
    engine.dispose()


@pytest.mark.parametrize(
    "put",
    [
        lambda kv: kv.put("key", b"1", ttl=1),
        lambda kv: kv.put("key", b"1", ttl=1, if_value=b"0"),
        lambda kv: kv.put_many({"key": b"1"}, ttl=1),
    ],
    ids=["put", "put with if_value", "put_many"],
)
def test_ttl_does_not_run_while_a_put_waits_for_another_transaction(
    url: URL, engine: Engine, put: Callable[[LocalKvRepository], Any]
) -> None:
    postgres.use_manual_clock(url)
    clock, kv = ManualClock(), LocalKvRepository(engine, naming=MOUNTED)
    with postgres.connect(url) as server, ThreadPoolExecutor(1) as threads:
        clock.control(server)
        kv.put("key", b"0")
        with Session(engine) as session:
            kv.within(session).put("key", b"0")
            putting = threads.submit(put, kv)
            while not putting.done() and not server.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchone():
                time.sleep(0.005)
            clock.advance(2)
            session.commit()
        putting.result(60)
        assert kv.get("key") == b"1"


def test_delete_removes_a_key_that_another_transaction_has_deleted_and_put_again(url: URL, engine: Engine) -> None:
    kv = LocalKvRepository(engine, naming=MOUNTED)
    kv.put("key", b"old")
    with postgres.connect(url) as server, ThreadPoolExecutor(1) as threads, Session(engine) as session:
        kv.within(session).delete("key")
        kv.within(session).put("key", b"new")
        deleting = threads.submit(kv.delete, "key")
        while not deleting.done() and not server.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchone():
            time.sleep(0.005)
        session.commit()
        assert deleting.result(60) is True
    assert kv.exists("key") is False


def test_increment_of_a_key_that_expires_during_the_statement_does_not_keep_its_value_for_longer(
    url: URL, engine: Engine
) -> None:
    """The clock advances by a millisecond each time that the statement reads it."""
    postgres.use_manual_clock(url)
    kv, table = LocalKvRepository(engine, naming=MOUNTED), MOUNTED.of("localkv")["kv"]
    with postgres.connect(url) as server:
        server.execute("CREATE SEQUENCE test_clock.reads")
        server.execute("""
            CREATE OR REPLACE FUNCTION test_clock.clock_timestamp() RETURNS double precision LANGUAGE sql AS
              'SELECT CAST(1e9 + nextval(''test_clock.reads'') / 1000.0 AS double precision)'
        """)
        for reads in range(12):
            server.execute("SELECT setval('test_clock.reads', 1000)")
            expiry = 1_000_000_001_000 + reads
            server.execute(f"INSERT INTO {table} VALUES ('{reads}', '5', {expiry})".encode())
            kv.increment(str(reads), ttl=60)
            [found] = server.execute(f"SELECT value, expires_at FROM {table} WHERE key = '{reads}'".encode())
            assert found == (b"6", expiry) or (found[0] == b"1" and found[1] > expiry)
