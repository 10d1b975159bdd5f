"""On MySQL and MariaDB, the rows that an operation reads do not grow with the store, or with an earlier backlog."""

import pytest
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import sessionmaker

import qstore
from qstore.backends.database.mounted_pools import on_mounted_pool
from qstore.backends.mysql.engine import new_mounted_pool
from qstore.calls.cancelling import cancel
from qstore.calls.limits.admission import LimitQueue, admit_if_free
from qstore.calls.limits.rules import Rule
from qstore.calls.limits.shared import Starts
from qstore.calls.operations import Calls
from qstore.calls.parking import Parked, ParkedCall
from qstore.calls.polling import Polls
from qstore.calls.selection import Action
from qstore.calls.stored import CallId
from qstore.explore.effects import effects_of
from tests.support import mysql
from tests.support.situations import disposed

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


def counted_so_far(engine, counters):
    """Add up some counters of the application's session and of the repositories' session."""
    total = 0
    for on_pool in (engine, on_mounted_pool(engine, new_mounted_pool)):
        with on_pool.connect() as connection:
            status = connection.exec_driver_sql("SHOW SESSION STATUS").all()
        total += sum(int(value) for name, value in status if name in counters)
    return total


def reads_so_far(engine):
    return counted_so_far(engine, {f"Handler_read_{kind}" for kind in ("key", "next", "prev", "rnd_next")})


def writes_so_far(engine):
    """Count the rows written, also to temporary tables such as that of JSON_TABLE."""
    return counted_so_far(engine, {"Handler_write", "Handler_tmp_write"})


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


def test_a_claim_that_ends_a_delay_reads_few_rows_of_a_backlog(engine):
    transport = stores.transport(engine)
    transport.publish_many((f"group {number}", EVENT) for number in range(MANY))

    def claim_and_delay(_engine):
        transport.nack(transport.claim("worker"), delay=1e-6)

    claim_and_delay(engine)
    assert 0 < reads_of(engine, claim_and_delay) < MOST_READS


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


def test_a_list_of_messages_is_not_quadratic_while_the_statistics_say_that_there_are_none():
    metadata = MetaData()
    mounted = qstore.mount(metadata, stores=["transport"])
    messages = 500
    with mysql.temporary(mysql.empty_database()) as url, disposed(create_engine(url)) as engine:
        metadata.create_all(engine)
        mysql.rows(url, "ALTER TABLE qstore_transport_messages STATS_AUTO_RECALC = 0")
        mysql.rows(url, "ANALYZE TABLE qstore_transport_messages")
        mounted.transport(engine).publish_many((f"group {number}", EVENT) for number in range(messages))
        with qstore.open_view(engine) as view:
            reads = reads_of(view.engine, lambda _: view.messages())

    assert messages < reads < 20 * messages


def test_waiting_calls_do_not_slow_down_limits_steps_and_cancellations():
    metadata = MetaData()
    tasks = qstore.Tasks(metadata)
    limit = LimitQueue("default:limit:=", Rule(at_once=2, rate=100, period=3600))

    @tasks.task
    def wait() -> None: ...

    def start_and_end(stores):
        call = CallId("default", ids.pop(0))
        limit.wake(stores)
        Starts(stores).resuming(call.queue, [call.id])
        assert limit.allows(stores, call, resumes=False)
        assert admit_if_free(stores, [limit], call, str(call.id))
        assert cancel(stores, call.queue, [call.id]).calls == [call]

    with mysql.temporary(mysql.empty_database()) as url, disposed(create_engine(url, pool_size=1)) as engine:
        metadata.create_all(engine)
        ids = [sent.id for sent in wait.options(delay=3600).send_many(engine, [{}] * MANY)]
        Parked(tasks.call_stores(engine)).park("default", ids, limit.reason("wait", resumes=False), 3600)
        steps = "SELECT queue, message_id, 'first', 'step', NULL, 0, 0 FROM qstore_activity_parked"
        mysql.rows(url, f"INSERT INTO qstore_activity_steps {steps}")
        mysql.rows(url, "ANALYZE TABLE qstore_activity_steps, qstore_activity_parked")
        assert reads_of(engine, lambda _: tasks.call_stores(engine).transaction(start_and_end)) < MOST_READS
        assert reads_of(engine, lambda _: Polls(tasks.call_stores(engine)).poll()) < MOST_READS


@pytest.mark.parametrize("action", ["cancel", "retry"])
def test_the_effects_for_one_call_do_not_read_the_calls_that_wait_for_signals(action):
    metadata = MetaData()
    tasks = qstore.Tasks(metadata)

    @tasks.task(max_attempts=1)
    def fail() -> None:
        raise ValueError("no address")

    with mysql.temporary(mysql.empty_database()) as url, disposed(create_engine(url, pool_size=1)) as engine:
        metadata.create_all(engine)
        dead = fail.send(engine)
        tasks.worker(sessionmaker(engine.execution_options(isolation_level="READ COMMITTED"))).drain()
        ids = [sent.id for sent in fail.options(delay=3600).send_many(engine, [{}] * MANY)]
        Parked(tasks.call_stores(engine)).park("default", ids, ParkedCall("fail", "signal", "sale", ""), 3600)
        steps = "SELECT queue, message_id, 'start', 'waiting', NULL, 0, 0 FROM qstore_activity_parked"
        mysql.rows(url, f"INSERT INTO qstore_activity_steps {steps}")
        with qstore.open_view(engine) as view:
            selection = Calls(view.places).named(Action(action), [dead.ref])
            reads = reads_of(view.engine, lambda _: effects_of(view.places, Action(action), selection))

    assert 0 < reads < MANY / 2  # a cancellation inspects the tables twice, with about 500 reads each


@pytest.mark.parametrize("operation", ["signal", "cancel_all"])
def test_a_change_of_many_calls_does_not_parse_all_ids_for_each_call(operation):
    calls = 200
    metadata = MetaData()
    tasks = qstore.Tasks(metadata)

    @tasks.task
    def wait() -> None: ...

    with mysql.temporary(mysql.empty_database()) as url, disposed(create_engine(url, pool_size=1)) as engine:
        metadata.create_all(engine)
        call_stores = tasks.call_stores(engine)
        ids = [sent.id for sent in wait.options(delay=3600).send_many(engine, [{}] * calls)]
        Parked(call_stores).park("default", ids, ParkedCall("wait", "signal", "sale", ""), 3600)
        steps = "SELECT queue, message_id, 'start', 'waiting', NULL, 0, 0 FROM qstore_activity_parked"
        mysql.rows(url, f"INSERT INTO qstore_activity_steps {steps}")
        before = writes_so_far(engine)
        if operation == "signal":
            tasks.signal(engine, "sale")
        else:
            tasks.cancel_all(engine, task=wait)
        writes = writes_so_far(engine) - before

    assert 0 < writes / calls < calls / 2
