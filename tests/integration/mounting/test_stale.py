"""Transactions with an expired lease or an old snapshot. Cases H12 and H24."""

from contextlib import AbstractContextManager
from pathlib import Path

import pytest
from sqlalchemy import insert
from sqlalchemy.exc import OperationalError

from qstore import Event, Lease, StaleLease, StaleReceipt, StoreBusy
from tests.integration.host_modes import (
    BINDS,
    MODES,
    OPERATIONS,
    STORES,
    TRANSACTIONAL,
    HostDatabase,
    Order,
    Template,
    host_database,
    make_template,
)
from tests.support.situations import write_lock_held

pytestmark = pytest.mark.slow

each_bind = pytest.mark.parametrize("bind", BINDS)
each_transactional_mode = pytest.mark.parametrize("mode", TRANSACTIONAL)
each_snapshot_mode = pytest.mark.parametrize("mode", [name for name, mode in MODES.items() if mode.snapshots])
UNBEGUN = [name for name, mode in MODES.items() if not mode.snapshots and not mode.lock_at_begin]
each_operation = pytest.mark.parametrize("operation", OPERATIONS)


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Template:
    return make_template(tmp_path_factory.mktemp("template"))


def _claimed_by_another(host: HostDatabase) -> Lease:
    """Let the lease expire, and claim the message for another worker."""
    host.clock.advance(61)
    transport = STORES.transport(host.engine, clock=host.clock)
    leases = [transport.claim("another worker", 60), transport.claim("another worker", 60)]
    [again] = [lease for lease in leases if lease is not None and lease.seq == host.made.lease.seq]
    return again


def _handle(host: HostDatabase, transaction: AbstractContextManager[object], settled: Lease | str) -> None:
    """Write the effects of a message and ack it, in one transaction."""
    with transaction:
        host.order("effect")
        host.localkv().put("effect", b"x")
        if isinstance(settled, str):
            host.localqueue().ack(settled)
        else:
            host.transport().ack(settled)


@each_transactional_mode
@each_bind
def test_a_stale_ack_raises_an_error_that_rolls_back_the_applications_rows(
    mode: str, bind: str, template: Template, tmp_path: Path
) -> None:
    """Otherwise the effects of the message would be stored twice."""
    with host_database(tmp_path, mode, bind, template) as host:
        again = _claimed_by_another(host)
        before = host.stored()
        with pytest.raises(StaleLease, match="another worker"):
            _handle(host, host.bind.begin(), template.lease)
        assert (host.orders(), host.stored()) == ([], before)
        _handle(host, host.bind.begin(), again)
        assert host.orders() == ["effect"]


@each_transactional_mode
@each_bind
def test_a_stale_ack_in_a_savepoint_can_be_caught_and_other_rows_are_kept(
    mode: str, bind: str, template: Template, tmp_path: Path
) -> None:
    with host_database(tmp_path, mode, bind, template) as host:
        _claimed_by_another(host)
        before = host.stored()
        with host.bind.begin():
            host.order("kept")
            with pytest.raises(StaleLease):
                _handle(host, host.bind.begin_nested(), template.lease)
        assert (host.orders(), host.stored()) == (["kept"], before)


@each_transactional_mode
@each_bind
def test_a_stale_receipt_raises_an_error_that_rolls_back_the_applications_rows(
    mode: str, bind: str, template: Template, tmp_path: Path
) -> None:
    with host_database(tmp_path, mode, bind, template) as host:
        host.clock.advance(61)
        again, *_ = STORES.localqueue(host.engine, clock=host.clock).receive(5)
        before = host.stored()
        with pytest.raises(StaleReceipt):
            _handle(host, host.bind.begin(), template.receipt_handle)
        assert (host.orders(), host.stored()) == ([], before)
        _handle(host, host.bind.begin(), again.receipt_handle)
        assert host.orders() == ["effect"]


@each_snapshot_mode
@each_bind
@each_operation
def test_an_old_snapshot_raises_store_busy_with_the_reason_and_what_to_do(
    mode: str, bind: str, operation: str, template: Template, tmp_path: Path
) -> None:
    with host_database(tmp_path, mode, bind, template, wal=True) as host:
        host.look()
        host.sql("INSERT INTO orders VALUES ('another hand')")
        before = host.stored()
        with pytest.raises(StoreBusy) as caught:
            OPERATIONS[operation](host)
        told = str(caught.value)
        assert "another connection has written since this transaction first read" in told
        assert "roll back and repeat the whole transaction" in told
        assert "before you read" in told
        assert "database is locked" not in told
        assert isinstance(caught.value.__cause__, OperationalError)
        host.bind.rollback()
        assert host.stored() == before
        assert host.look() == ["another hand"]
        OPERATIONS[operation](host)
        host.bind.commit()
        assert host.stored() != before


@each_snapshot_mode
@each_bind
def test_the_trap_is_real_a_write_with_an_old_snapshot_says_database_is_locked(
    mode: str, bind: str, template: Template, tmp_path: Path
) -> None:
    with host_database(tmp_path, mode, bind, template, wal=True) as host:
        host.look()
        host.sql("INSERT INTO orders VALUES ('another hand')")
        with pytest.raises(OperationalError, match="database is locked"):
            host.bind.execute(insert(Order).values(name="order"))
        host.bind.rollback()


@pytest.mark.parametrize("mode", UNBEGUN)
@each_bind
def test_without_a_transaction_at_the_read_there_is_no_old_snapshot(
    mode: str, bind: str, template: Template, tmp_path: Path
) -> None:
    with host_database(tmp_path, mode, bind, template, wal=True) as host:
        host.look()
        host.sql("INSERT INTO orders VALUES ('another hand')")
        host.transport().publish("new", Event(kind="new"))
        host.order()
        host.bind.commit()
        assert host.orders() == ["another hand", "order"]


@each_snapshot_mode
@each_bind
@pytest.mark.parametrize("wal", [True, False], ids=["WAL", "rollback journal"])
def test_a_lock_taken_after_the_applications_read_raises_store_busy_that_says_roll_back(
    mode: str, bind: str, wal: bool, template: Template, tmp_path: Path
) -> None:
    """SQLite does not wait for a lock in a transaction that has read.

    When the other connection commits, the snapshot becomes outdated. So the application must repeat the transaction,
    not only the call.
    """
    with host_database(tmp_path, mode, bind, template, wal=wal, patience=50) as host:
        host.look()
        with write_lock_held(host.path), pytest.raises(StoreBusy) as caught:
            host.transport().publish("new", Event(kind="new"))
        host.bind.rollback()
        assert "roll back" in str(caught.value)


@pytest.mark.parametrize(
    ("mode", "bind", "operation"),
    [
        *((mode, bind, "publish") for mode in TRANSACTIONAL for bind in BINDS),
        *(("recipe", "Session", operation) for operation in OPERATIONS if operation != "publish"),
    ],
)
def test_a_lock_timeout_raises_store_busy_and_the_call_can_be_repeated(
    mode: str, bind: str, operation: str, template: Template, tmp_path: Path
) -> None:
    with host_database(tmp_path, mode, bind, template, wal=True, patience=50) as host:
        before = host.stored()
        with write_lock_held(host.path), pytest.raises(StoreBusy, match="holds the write lock"):
            OPERATIONS[operation](host)
        OPERATIONS[operation](host)
        host.order()
        host.bind.commit()
        assert host.stored() != before
        assert host.orders() == ["order"]
