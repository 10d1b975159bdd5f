"""The stores in an application's transactions on MySQL and MariaDB, under the default isolation, REPEATABLE READ."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import MetaData, NullPool, create_engine, text
from sqlalchemy.orm import Session

import qstore
from qstore import BackendUnsupported, Event, InvalidInput, StaleLease, StaleReceipt, StoreBusy
from qstore.backends.mysql.server import check_version, server_of
from qstore.transport.mysql import groups as mysql_groups
from tests.mysql_servers import stress
from tests.support import mysql
from tests.support.conditions import wait_until

pytestmark = pytest.mark.mysql

stores = qstore.mount(MetaData())
EVENT = Event(kind="placed")


@pytest.fixture
def engine():
    """An engine whose statements wait for a lock for one second."""
    url = mysql.database()
    engine = create_engine(url, connect_args={"init_command": "SET innodb_lock_wait_timeout = 1"})
    yield engine
    engine.dispose()
    mysql.reuse(url)


@pytest.fixture
def session(engine):
    with Session(engine) as session:
        yield session


def take_snapshot(session):
    stores.localkv(session).get("any")


def refuses_newer_rows(engine):
    with engine.connect() as connection:
        return server_of(connection).refuses_newer_rows


CONDITIONAL_WRITES = {
    "if_not_exists": lambda kv: kv.put("key", b"mine", if_not_exists=True),
    "compare_and_set": lambda kv: kv.compare_and_set("key", b"old", b"mine"),
    "delete": lambda kv: kv.delete("key", if_value=b"old"),
}


@pytest.mark.parametrize("old", [None, b"old"])
@pytest.mark.parametrize("write", CONDITIONAL_WRITES)
def test_conditional_write_raises_if_its_key_is_newer_than_the_snapshot(engine, session, write, old):
    if old:
        stores.localkv(engine).put("key", old)
    take_snapshot(session)
    stores.localkv(engine).put("key", b"7")
    with pytest.raises(StoreBusy, match="repeat the whole transaction"):
        CONDITIONAL_WRITES[write](stores.localkv(session))
    session.commit()
    assert stores.localkv(engine).get("key") == b"7"


@pytest.mark.parametrize("old", [None, b"1"])
def test_increment_adds_to_a_key_that_is_newer_than_the_snapshot(engine, session, old):
    if refuses_newer_rows(engine):
        pytest.skip("innodb_snapshot_isolation refuses such writes")
    if old:
        stores.localkv(engine).put("key", old)
    take_snapshot(session)
    stores.localkv(engine).put("key", b"7")
    assert stores.localkv(session).increment("key") == 8
    assert stores.localkv(session).get("key") == b"8"


def test_under_read_committed_a_conditional_write_sees_the_latest_value(engine):
    with Session(engine.execution_options(isolation_level="READ COMMITTED")) as session:
        take_snapshot(session)
        stores.localkv(engine).put("key", b"7")
        assert not stores.localkv(session).put("key", b"mine", if_not_exists=True)
        assert stores.localkv(session).increment("key") == 8


def test_old_snapshot_delivers_no_message_twice_and_none_out_of_order(engine, session):
    transport, queue = stores.transport(engine), stores.localqueue(engine)
    transport.publish_many([("group", EVENT)] * 3)
    queue.send_many(["first", "second"])
    take_snapshot(session)
    transport.ack(transport.claim("other"))
    queue.ack(queue.receive()[0])
    if refuses_newer_rows(engine):
        with pytest.raises(StoreBusy):
            stores.transport(session).claim("late")
        return
    assert stores.transport(session).claim("late") is None
    assert [message.payload for message in stores.localqueue(session).receive(9)] == ["second"]


def test_messages_that_are_newer_than_the_snapshot_can_be_changed(engine, session):
    if refuses_newer_rows(engine):
        pytest.skip("innodb_snapshot_isolation refuses such writes")
    transport, queue = stores.transport(engine), stores.localqueue(engine)
    take_snapshot(session)
    first, second = transport.publish_many([("group", EVENT)] * 2)
    id = queue.send("one")
    lease, [message] = transport.claim("other"), queue.receive()
    assert stores.transport(session).release(first)
    with pytest.raises(StaleLease):
        stores.transport(session).ack(lease)
    assert stores.localqueue(session).release(id)
    with pytest.raises(StaleReceipt):
        stores.localqueue(session).ack(message, strict=True)
    stores.transport(session).dead_letter(stores.transport(session).claim("late"))
    assert stores.transport(session).redrive([first]) == 1
    assert stores.transport(session).delete(first)
    session.commit()
    assert transport.claim("other").seq == second


def test_old_snapshot_does_not_delete_a_group_that_has_a_newer_message(engine, session, monkeypatch):
    monkeypatch.setattr(mysql_groups, "TIDY_CHANCE", 0)
    transport = stores.transport(engine)
    transport.publish_many([("empty", EVENT), ("refilled", EVENT)])
    transport.ack_many(transport.claim_many("worker", 2))
    take_snapshot(session)
    seq = transport.publish("refilled", EVENT)
    monkeypatch.setattr(mysql_groups, "TIDY_CHANCE", 1)
    assert stores.transport(session).claim("late") is None
    session.commit()
    if not refuses_newer_rows(engine):
        assert mysql.rows(engine.url, "SELECT group_id FROM qstore_transport_groups") == [(b"refilled",)]
    assert transport.claim("worker").seq == seq


def test_old_snapshot_does_not_delete_such_a_group_after_it_has_published_to_it(engine, session, monkeypatch):
    if refuses_newer_rows(engine):
        pytest.skip("innodb_snapshot_isolation refuses such writes")
    monkeypatch.setattr(mysql_groups, "TIDY_CHANCE", 0)
    transport = stores.transport(engine)
    transport.publish("group", EVENT)
    transport.ack(transport.claim("worker"))
    take_snapshot(session)
    seq = transport.publish("group", EVENT)
    monkeypatch.setattr(mysql_groups, "TIDY_CHANCE", 1)
    in_session = stores.transport(session)
    assert in_session.delete(in_session.publish("group", EVENT))
    session.commit()
    assert transport.claim("worker").seq == seq


def test_publish_creates_a_group_again_that_only_its_snapshot_still_shows(engine, session, monkeypatch):
    if refuses_newer_rows(engine):
        pytest.skip("innodb_snapshot_isolation refuses such writes")
    monkeypatch.setattr(mysql_groups, "TIDY_CHANCE", 0)
    transport = stores.transport(engine)
    transport.publish("deleted", EVENT)
    transport.ack(transport.claim("worker"))
    transport.publish("kept", EVENT)
    kept = transport.claim("worker")
    take_snapshot(session)
    monkeypatch.setattr(mysql_groups, "TIDY_CHANCE", 1)
    assert transport.claim("worker") is None
    assert mysql.rows(engine.url, "SELECT group_id FROM qstore_transport_groups") == [(b"kept",)]
    stores.transport(session).publish_many([("kept", EVENT), ("deleted", EVENT), ("new", EVENT)])
    session.commit()
    transport.ack(kept)
    assert {lease.group_id for lease in transport.claim_many("worker", 5)} == {"kept", "deleted", "new"}


def dead_letter(queue, taken):
    queue.dead_letter(taken)
    return queue


OPEN_WRITES = {
    "publish": lambda it: it.transport.publish("own", EVENT),
    "publish to a new group": lambda it: it.transport.publish("new", EVENT),
    "claim": lambda it: it.transport.claim("open"),
    "ack a lease": lambda it: it.transport.ack(it.lease),
    "nack a lease": lambda it: it.transport.nack(it.lease, 60),
    "extend a lease": lambda it: it.transport.extend(it.lease),
    "redrive a lease": lambda it: dead_letter(it.transport, it.lease).redrive(),
    "delete a lease": lambda it: it.transport.delete(it.lease.seq),
    "send": lambda it: it.queue.send("new"),
    "receive": lambda it: it.queue.receive(),
    "ack": lambda it: it.queue.ack_many([it.message]),
    "nack": lambda it: it.queue.nack(it.message, 60),
    "redrive": lambda it: dead_letter(it.queue, it.message).redrive(),
    "put": lambda it: it.kv.put("own", b"1"),
    "put if absent": lambda it: it.kv.put("own", b"1", if_not_exists=True),
    "compare a missing key": lambda it: it.kv.compare_and_set("own", b"0", b"1"),
    "delete a missing key": lambda it: it.kv.delete("own"),
    "purge_expired": lambda it: it.kv.purge_expired(),
}

BLOCKING_WRITES = {
    "purge": lambda it: it.queue.purge(),
    "delete a missing message": lambda it: it.queue.delete(10**6),
    "release a missing message": lambda it: it.transport.release(10**6),
}
"""Under REPEATABLE READ, these lock the gap in which new messages arrive. docs/mysql.md lists them."""


class OpenTransaction:
    def __init__(self, engine, session):
        transport, queue = stores.transport(engine), stores.localqueue(engine)
        transport.publish_many((group, EVENT) for group in ("own", "second", "third"))
        queue.send_many(["own", "second", "third"])
        self.lease, [self.message] = transport.claim("open"), queue.receive()
        self.transport, self.queue = stores.transport(session), stores.localqueue(session)
        self.kv = stores.localkv(session)


def use_other_rows(engine):
    transport, queue, kv = stores.transport(engine), stores.localqueue(engine), stores.localkv(engine)
    transport.publish_many((group, EVENT) for group in ("a", "other", "third", "z"))
    queue.send("other")
    transport.ack(transport.claim("other"))
    queue.ack(queue.receive()[0])
    assert all(kv.put(key, b"1", ttl=60, if_not_exists=True) for key in ("a", "ow", "owo", "z"))


@pytest.mark.parametrize("write", OPEN_WRITES)
def test_open_transaction_holds_back_only_the_rows_that_it_has_touched(engine, session, write):
    OPEN_WRITES[write](OpenTransaction(engine, session))
    use_other_rows(engine)


@pytest.mark.parametrize("write", BLOCKING_WRITES)
def test_writes_that_block_senders_do_not_under_read_committed(engine, session, write):
    BLOCKING_WRITES[write](OpenTransaction(engine, session))
    with pytest.raises(StoreBusy):
        use_other_rows(engine)
    session.rollback()
    with Session(engine.execution_options(isolation_level="READ COMMITTED")) as other:
        BLOCKING_WRITES[write](OpenTransaction(engine, other))
        use_other_rows(engine)


@pytest.mark.parametrize("level", ["engine", "REPEATABLE READ", "AUTOCOMMIT"])
def test_lock_timeout_leaves_no_half_of_an_operation(engine, session, level):
    keys = [f"key {number:03}" for number in range(150)]  # two statements
    stores.localkv(session).put(keys[-1], b"locked")
    with engine.connect() as connection:
        bind = engine if level == "engine" else connection.execution_options(isolation_level=level)
        stores.localkv(bind).put("earlier", b"1")
        with pytest.raises(StoreBusy):
            stores.localkv(bind).put_many(dict.fromkeys(keys, b"1"))
        connection.commit()
    assert stores.localkv(engine).get_many(["earlier", *keys]) == {"earlier": b"1"}


def test_deadlock_says_that_the_whole_transaction_is_gone(engine):
    def put_both(first, second):
        with Session(engine) as session:
            session.execute(text("SET innodb_lock_wait_timeout = 60"))
            stores.localkv(session).put(first, first.encode())
            waiting.add(first)
            wait_until(lambda: len(waiting) == 2)
            stores.localkv(session).put(second, first.encode())
            session.commit()

    waiting = set()
    with ThreadPoolExecutor() as threads:
        errors = [future.exception() for future in [threads.submit(put_both, *keys) for keys in ("ab", "ba")]]
    [error] = filter(None, errors)
    assert isinstance(error, StoreBusy)
    assert "rolled back your whole transaction" in error.__notes__[0]
    assert len(set(stores.localkv(engine).get_many(["a", "b"]).values())) == 1


def test_own_transactions_leave_the_settings_of_the_session(engine):
    query = "SELECT @@innodb_lock_wait_timeout, @@lock_wait_timeout"
    with engine.connect() as connection:
        before = connection.exec_driver_sql(query).one()
    stores.localkv(engine).put("key", b"1")
    with engine.connect() as connection:
        assert connection.exec_driver_sql(query).one() == before
        assert connection.get_isolation_level() == "REPEATABLE READ"


def test_connection_that_the_server_has_closed_is_replaced(engine):
    with engine.connect() as connection:
        session = connection.exec_driver_sql("SELECT connection_id()").scalar_one()
    mysql.rows(engine.url, f"KILL {session}")
    assert stores.localkv(engine).increment("count") == 1


def test_keys_and_groups_are_compared_by_their_bytes(engine):
    names = ["Ada", "ada", "ada ", "adä", "😀", "😁"]
    kv, transport = stores.localkv(engine), stores.transport(engine)
    assert all(kv.put(name, name.encode(), if_not_exists=True) for name in names)
    assert kv.get_many(names) == {name: name.encode() for name in names}
    assert [key for key, _ in kv.iter_prefix("")] == names
    transport.publish_many((name, EVENT) for name in names)
    assert [lease.group_id for lease in transport.claim_many("worker", 9)] == names


def test_value_beyond_the_packet_limit_is_refused_at_once(engine, session):
    server_of(session.connection()).max_packet = 1 << 20
    stores.localkv(session).put("small", b"1")
    with pytest.raises(InvalidInput, match="max_allowed_packet"):
        stores.localkv(session).put("large", bytes(1 << 20))
    assert stores.localkv(session).get_many(["small", "large"]) == {"small": b"1"}


@pytest.mark.parametrize(
    ("version", "found"),
    [
        ("5.7.44-log", "MySQL 5.7.44"),
        ("8.0.16", "MySQL 8.0.16"),
        ("10.5.9-MariaDB", "MariaDB 10.5.9"),
        ("8.0.11-TiDB-v8.5.0", "TiDB"),
    ],
)
def test_other_servers_are_refused_by_name(version, found):
    with pytest.raises(BackendUnsupported, match=f"found {found}"):
        check_version(version, "the server")


def test_tables_without_transactions_and_connections_without_utf8mb4_are_refused():
    with mysql.temporary(mysql.database()) as url:
        mysql.rows(url, "ALTER TABLE qstore_localqueue_messages ENGINE = MyISAM")
        for target, reason in [(url, "found MyISAM"), (url.update_query_dict({"charset": "utf8"}), "charset=utf8mb4")]:
            engine = create_engine(target)
            with pytest.raises(BackendUnsupported, match=reason):
                stores.localqueue(engine).send("one")
            engine.dispose()


@pytest.mark.slow
def test_nothing_is_lost_doubled_or_out_of_order_although_processes_are_killed():
    with mysql.temporary(mysql.database()) as url:
        happened, faults = stress.run(url, 3000)
    assert happened["processes killed"]
    assert faults == {}


def test_purge_keeps_an_expired_key_that_is_written_again_meanwhile(engine, session):
    patient = create_engine(engine.url, poolclass=NullPool)
    stores.localkv(engine).put("key", b"old")
    mysql.rows(engine.url, "UPDATE qstore_localkv_kv SET expires_at = 1")
    stores.localkv(session).put("key", b"new")
    with ThreadPoolExecutor() as pool:
        purged = pool.submit(stores.localkv(patient).purge_expired)
        wait_until(lambda: mysql.is_running(engine.url, "DELETE"))
        session.commit()
    assert purged.result() == 0
    assert stores.localkv(engine).get("key") == b"new"


def test_sweeps_of_the_writes_in_one_transaction_add_up(engine):
    kv = stores.localkv(engine)
    kv.put_many({f"old {number}": b"" for number in range(600)})
    mysql.rows(engine.url, "UPDATE qstore_localkv_kv SET expires_at = 1")
    with engine.execution_options(isolation_level="READ COMMITTED").begin() as connection:
        for batch in range(2):
            kv.within(connection).put_many({f"new {batch} {number}": b"" for number in range(64)})
    assert kv.purge_expired() == 600 - 2 * 256
