"""A repository in a caller's transaction leaves its commit and rollback to the caller."""

from typing import Any

import pytest
from sqlalchemy import Connection
from sqlalchemy import event as listening

from qstore import QstoreError, StoreBusy
from qstore.backends import commit_writes
from tests.contract.contents import contents, unchanged
from tests.contract.filled import MULTI_STATEMENT_WRITES, READS, WRITES, fill
from tests.contract.formats import each_format
from tests.contract.locks import lock_is_free
from tests.support.backends import STORES, ManualClock
from tests.support.hosts import OPENED, PLAIN, Host

pytestmark = pytest.mark.slow

each_write = pytest.mark.parametrize("write", WRITES)


@pytest.mark.parametrize("read_first", [False, True], ids=["first", "after a read"])
@each_format
def test_the_callers_rollback_undoes_the_operation(host: Host, clock: ManualClock, read_first: bool) -> None:
    filled = fill(host, clock)
    for store, call in WRITES.values():
        with unchanged(host, *STORES):
            if read_first:
                host.look()
            call(host.joined(store, clock=clock), filled)
            host.order("after")
            host.bind.rollback()
    assert host.orders() == []


@each_write
@each_format
def test_an_operation_takes_effect_only_when_the_caller_commits(host: Host, clock: ManualClock, write: str) -> None:
    store, call = WRITES[write]
    filled = fill(host, clock)
    with unchanged(host, *STORES):
        call(host.joined(store, clock=clock), filled)
        host.order("after")
        assert host.orders() == []
    before = contents(host, store)
    host.bind.commit()
    assert contents(host, store) != before
    assert host.orders() == ["after"]


def test_an_operation_does_not_begin_commit_roll_back_or_close_the_callers_transaction(
    host: Host, clock: ManualClock
) -> None:
    filled = fill(host, clock)
    told: list[str] = []
    for name in ("begin", "commit", "rollback", "savepoint", "rollback_savepoint", "release_savepoint"):
        listening.listen(host.engine, name, lambda *_, name=name: told.append(name))
    for store, call in WRITES.values():
        host.order("before")
        told.clear()
        with host.joined(store, clock=clock) as repository:
            call(repository, filled)
        assert told == []
        assert host.bind.in_transaction()
        host.bind.rollback()
    host.order("last")
    host.bind.commit()
    assert host.orders() == ["last"]


@pytest.mark.parametrize("resolution", ["ABORT", "FAIL"])
@pytest.mark.parametrize("write", MULTI_STATEMENT_WRITES)
@each_format
def test_an_error_undoes_only_the_operation_and_the_caller_can_commit(
    host: Host, clock: ManualClock, write: str, resolution: str
) -> None:
    store, call = WRITES[write]
    filled = fill(host, clock)
    host.refuse(store, MULTI_STATEMENT_WRITES[write], resolution)
    with unchanged(host, *STORES):
        host.order("before")
        with pytest.raises(Exception, match="refused here") as caught:
            call(host.joined(store, clock=clock), filled)
        assert not isinstance(caught.value, QstoreError)
        host.order("after")
        host.bind.commit()
    assert host.orders() == ["after", "before"]


@pytest.mark.parametrize("write", MULTI_STATEMENT_WRITES)
@each_format
def test_an_error_in_the_first_operation_of_a_transaction_undoes_it(host: Host, clock: ManualClock, write: str) -> None:
    store, call = WRITES[write]
    filled = fill(host, clock)
    host.refuse(store, MULTI_STATEMENT_WRITES[write])
    with unchanged(host, *STORES):
        with pytest.raises(Exception, match="refused here"):
            call(host.joined(store, clock=clock), filled)
        host.bind.commit()
    assert lock_is_free(host, store)


@pytest.mark.parametrize("write", MULTI_STATEMENT_WRITES)
@each_format
def test_an_error_that_rolls_back_the_transaction_leaves_nothing_to_commit(
    host: Host, clock: ManualClock, write: str
) -> None:
    store, call = WRITES[write]
    filled = fill(host, clock)
    host.refuse(store, MULTI_STATEMENT_WRITES[write], "ROLLBACK")
    with unchanged(host, *STORES):
        host.order("before")
        with pytest.raises(Exception, match="refused here"):
            call(host.joined(store, clock=clock), filled)
        host.bind.rollback()
    assert host.orders() == []
    host.order("next")
    host.bind.commit()
    assert host.orders() == ["next"]


def test_rollback_to_savepoint_undoes_operation_and_keeps_the_rest(host: Host, clock: ManualClock) -> None:
    filled = fill(host, clock)
    for write, (store, call) in WRITES.items():
        with unchanged(host, *STORES):
            host.order(write)
            savepoint = host.nested()
            call(host.joined(store, clock=clock), filled)
            savepoint.rollback()
            host.bind.commit()
    assert host.orders() == sorted(WRITES)


@pytest.mark.parametrize("first", ["write", "savepoint"])
def test_rollback_undoes_operation_in_released_savepoint(host: Host, clock: ManualClock, first: str) -> None:
    fill(host, clock)
    with unchanged(host, *STORES):
        if first == "write":
            host.joined("localkv").put("k", b"1")
        with host.nested():
            host.joined("localqueue").send("a")
            host.order("nested")
        host.bind.rollback()
    assert host.orders() == []


@pytest.fixture
def bare_process(monkeypatch):
    """Forget the tasks, topics and mounts of other tests, with which the end of a savepoint does not commit."""
    monkeypatch.setattr(commit_writes, "_expects_writes", False)
    monkeypatch.setattr("qstore.backends.savepoints._mounted_tables", set())


@pytest.mark.usefixtures("bare_process")
def test_operation_shares_the_fate_of_a_row_that_begins_the_transaction_in_a_savepoint(host: Host) -> None:
    """With SQLAlchemy's defaults, the driver commits both at the end of the savepoint."""
    with host.nested():
        host.order("nested")
        host.joined("localkv").put("k", b"1")
    host.bind.rollback()
    value = host.joined("localkv").get("k")
    host.bind.rollback()
    assert (host.orders(), value) == ((["nested"], b"1") if host.kind == PLAIN else ([], None))


@pytest.mark.usefixtures("bare_process")
def test_the_trap_is_real_releasing_a_savepoint_commits_with_sqlalchemys_defaults(host: Host) -> None:
    host.look()
    with host.nested():
        host.order("nested")
    host.bind.rollback()
    assert host.orders() == (["nested"] if host.kind == PLAIN else [])


@each_write
@each_format
def test_an_outdated_snapshot_raises_store_busy_and_the_caller_can_retry(
    host: Host, clock: ManualClock, write: str
) -> None:
    """After the caller has read, another connection writes.

    SQLite then refuses all writes of the caller's transaction.
    """
    store, call = WRITES[write]
    filled = fill(host, clock)
    host.sql(store, "PRAGMA journal_mode = WAL")
    repository = host.joined(store, clock=clock)
    host.look()
    host.sql(store, "INSERT INTO orders VALUES ('another hand')")
    before = contents(host, store)
    if host.kind in (PLAIN, OPENED):  # a read begins no transaction there, so there is no snapshot
        call(repository, filled)
    else:
        with pytest.raises(StoreBusy):
            call(repository, filled)
        assert contents(host, store) == before
        host.bind.rollback()
        host.look()
        call(repository, filled)
    host.bind.commit()
    assert contents(host, store) != before


@pytest.mark.parametrize("read", READS)
@each_format
def test_a_read_in_the_callers_transaction_writes_nothing_and_takes_no_lock(
    host: Host, clock: ManualClock, read: str
) -> None:
    store, call = READS[read]
    filled = fill(host, clock)
    with unchanged(host, *STORES):
        assert call(host.joined(store, clock=clock), filled)
        assert lock_is_free(host, store)
        host.bind.commit()


@each_format
def test_a_joined_repository_sees_uncommitted_rows_of_the_transaction(host: Host) -> None:
    kv, queue = host.joined("localkv"), host.joined("localqueue")
    kv.put("k", b"v")
    queue.send("a")
    assert kv.get("k") == b"v"
    assert kv.scan_prefix("").items == list(kv.iter_prefix("")) == [("k", b"v")]
    assert [message.payload for message in queue.receive(5)] == ["a"]
    host.bind.rollback()
    assert kv.get("k") is None


def test_three_stores_and_the_application_share_one_transaction(host: Host, clock: ManualClock) -> None:
    filled = fill(host, clock)
    for end in ("rollback", "commit"):
        before = [contents(host, store) for store in STORES]
        host.order("o")
        for write in ("ack a lease", "put", "ack a receipt"):
            store, call = WRITES[write]
            call(host.joined(store, clock=clock), filled)
        getattr(host.bind, end)()
        changed = [contents(host, store) != old for store, old in zip(STORES, before, strict=True)]
        assert changed == [end == "commit"] * 3
    assert host.orders() == ["o"]


def test_one_repository_can_be_used_in_consecutive_transactions(host: Host) -> None:
    queue = host.joined("localqueue")
    for payload in ("a", "b"):
        queue.send(payload)
        host.bind.commit()
    queue.send("c")
    host.bind.rollback()
    assert host.sql("localqueue", "SELECT payload_data FROM {messages} ORDER BY id") == [("a",), ("b",)]


def test_no_listeners_are_added_to_the_applications_engine_or_connections(host: Host, clock: ManualClock) -> None:
    pragmas = ("busy_timeout", "foreign_keys", "journal_mode", "synchronous", "temp_store", "cache_size")

    def settings(connection: Connection) -> list[object]:
        values = [connection.exec_driver_sql(f"PRAGMA {pragma}").scalar() for pragma in pragmas]
        driver = connection.connection.driver_connection
        assert driver is not None
        values += [driver.isolation_level, driver.row_factory, driver.text_factory, type(host.engine.pool)]
        told: list[Any] = [each.dispatch for each in (host.engine, host.engine.pool, host.engine.dialect)]
        return [*values, *(list(getattr(dispatch, name)) for dispatch in told for name in dispatch._event_names)]

    before = host.elsewhere(settings)
    filled = fill(host, clock)
    for store, call in (*READS.values(), *WRITES.values()):
        call(host.joined(store, clock=clock), filled)
        host.bind.rollback()
    host.bind.close()
    assert host.elsewhere(settings) == before
