"""On MySQL and MariaDB, the rows that an operation reads do not grow with the store, or with an earlier backlog."""

import pytest
from sqlalchemy import MetaData, create_engine

import qstore
from tests.support import mysql

pytestmark = [pytest.mark.mysql, pytest.mark.slow]

stores = qstore.mount(MetaData())
EVENT = qstore.Event(kind="placed")
MANY = 3000
MOST_READS = 300


@pytest.fixture
def engine():
    url = mysql.database()
    engine = create_engine(url, pool_size=1, max_overflow=0)
    yield engine
    engine.dispose()
    mysql.reuse(url)


def reads_so_far(engine):
    with engine.connect() as connection:
        status = {row[0]: row[1] for row in connection.exec_driver_sql("SHOW SESSION STATUS")}
    return sum(int(status[f"Handler_read_{kind}"]) for kind in ("key", "next", "prev", "rnd_next"))


def reads_of(engine, cycle):
    """Return the lowest of several counts, because a clean-up follows some operations."""
    counts = []
    for _ in range(6):
        first, before = reads_so_far(engine), reads_so_far(engine)
        cycle(engine)
        counts.append(reads_so_far(engine) - before - (before - first))
    return min(counts)


def use_transport(engine):
    transport = stores.transport(engine)
    transport.publish("group 0", EVENT)
    [lease] = transport.claim_many("worker", 1)
    transport.ack(lease)


def use_localqueue(engine):
    queue = stores.localqueue(engine)
    queue.send("text")
    queue.ack(queue.receive()[0])


def use_localkv(engine):
    kv = stores.localkv(engine)
    kv.put("count", b"1")
    kv.increment("count")
    kv.get_many(["count", "key 1"])
    kv.scan_prefix("key", limit=5)
    kv.delete("count")


@pytest.mark.parametrize("groups", [1, MANY])
def test_the_transport_reads_few_rows_of_a_backlog(engine, groups):
    stores.transport(engine).publish_many((f"group {number % groups}", EVENT) for number in range(MANY))
    assert 0 < reads_of(engine, use_transport) < MOST_READS


@pytest.mark.parametrize("batch", [250, 1000])
def test_the_transport_reads_few_rows_after_a_backlog_of_many_groups(engine, batch):
    transport = stores.transport(engine)
    transport.publish_many((f"group {number}", EVENT) for number in range(MANY))
    while leases := transport.claim_many("worker", batch):
        transport.ack_many(leases)
    assert reads_of(engine, use_transport) < 2 * batch + MOST_READS  # the groups of the last batch can remain


@pytest.mark.parametrize("delay", [0, 3600])
def test_the_localqueue_reads_few_rows_of_a_backlog(engine, delay):
    stores.localqueue(engine).send_many(["text"] * MANY, delay=delay)
    assert 0 < reads_of(engine, use_localqueue) < MOST_READS


def test_the_localkv_reads_few_rows_of_a_large_store(engine):
    stores.localkv(engine).put_many({f"key {number}": b"value" for number in range(MANY)}, ttl=3600)
    assert 0 < reads_of(engine, use_localkv) < MOST_READS
