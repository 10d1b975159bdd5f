"""A request at REPEATABLE READ sends, cancels and signals, although its snapshot lacks what others have done since."""

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from qstore import StoreBusy, steps
from tests.support import mysql

pytestmark = [pytest.mark.mysql, pytest.mark.slow]


@pytest.fixture
def session(ledger):
    if mysql.rows(ledger.url, "SHOW VARIABLES WHERE variable_name = 'innodb_snapshot_isolation' AND value = 'ON'"):
        pytest.skip("with innodb_snapshot_isolation, the server refuses these writes")
    with ledger.requests() as session:
        yield session


def take_snapshot(session):
    session.execute(text("SELECT * FROM notes"))


@pytest.fixture(params=["default", "orders"])
def write(ledger, request):
    @ledger.tasks.task(queue=request.param)
    def write(session: Session, words: str) -> None:
        ledger.note(session, words)

    group = {"group": "one"} if request.param == "orders" else {}
    return lambda bind, words, **options: write.options(**group, **options).send(bind, words)


@pytest.fixture
def order(ledger):
    @ledger.tasks.task(atomic=False)
    def order(session: Session) -> None:
        steps.options(undo=lambda _: ledger.note(session, "undone")).run("reserve", ledger.note, session, "reserved")
        steps.run("ship", ledger.note, session, steps.wait("payment", "paid", 3600))

    return order


@pytest.mark.parametrize(
    ("options", "expected"), [({}, "first"), ({"replace": True}, "second"), ({"unique_for": 60}, "first")]
)
def test_unique_finds_a_call_that_is_newer_than_the_snapshot(ledger, session, write, options, expected):
    take_snapshot(session)
    first = write(ledger.engine, "first", unique="key", **options)
    second = write(session, "second", unique="key", **options)
    session.commit()
    assert (second.ref, second.is_new) == (first.ref, False)
    ledger.drain()
    assert ledger.notes() == [expected]


def test_with_snapshot_isolation_a_refused_unique_send_advises_read_committed(ledger, write):
    if not mysql.rows(ledger.url, "SHOW VARIABLES LIKE 'innodb_snapshot_isolation'"):
        pytest.skip("only MariaDB has innodb_snapshot_isolation")

    def send_after_a_worker_has_run_the_call(isolation_level):
        write(ledger.engine, "first", unique="key")
        with Session(ledger.engine.execution_options(isolation_level=isolation_level)) as session:
            session.execute(text("SET innodb_snapshot_isolation = ON"))
            take_snapshot(session)
            ledger.drain()
            return write(session, "second", unique="key")

    with pytest.raises(StoreBusy, match=r"READ COMMITTED.*error 1020"):
        send_after_a_worker_has_run_the_call("REPEATABLE READ")
    assert send_after_a_worker_has_run_the_call("READ COMMITTED").is_new


@pytest.mark.parametrize("replace", [False, True])
def test_unique_sends_again_if_the_call_in_the_snapshot_has_run(ledger, session, write, replace):
    write(ledger.engine, "first", unique="key", replace=replace)
    take_snapshot(session)
    ledger.drain()
    assert write(session, "second", unique="key", replace=replace).is_new
    session.commit()
    ledger.drain()
    assert ledger.notes() == ["first", "second"]


def test_a_schedule_replaces_one_that_is_newer_than_the_snapshot(ledger, session, order):
    take_snapshot(session)
    order.schedule(ledger.engine, "key", every=60)
    order.schedule(session, "key", every=3600)
    session.commit()
    assert session.query(ledger.tasks.Schedule).one().every == 3600
    assert len(ledger.tasks.localkv(session).scan_prefix("qstore:due:").items) == 1


def test_unschedule_all_removes_a_schedule_that_has_changed_since_the_snapshot(ledger, session, order):
    order.schedule(ledger.engine, "key", every=60)
    take_snapshot(session)
    order.schedule(ledger.engine, "key", every=7)
    assert ledger.tasks.unschedule_all(session, task=order) == 1
    session.commit()
    assert ledger.tasks.find_schedules(session) == []
    assert not ledger.tasks.localkv(session).scan_prefix("qstore:due:").items


@pytest.mark.parametrize("change", ["unschedule", "pause_schedule"])
def test_a_schedule_that_is_newer_than_the_snapshot_can_be_stopped(ledger, session, order, change):
    take_snapshot(session)
    order.schedule(ledger.engine, "key", every=60)
    assert getattr(order, change)(session, "key")
    session.commit()
    assert not ledger.tasks.localkv(session).scan_prefix("qstore:due:").items


def test_a_signal_reaches_a_call_that_began_to_wait_after_the_snapshot(ledger, session, order):
    take_snapshot(session)
    order.send(ledger.engine)
    ledger.drain()
    assert ledger.tasks.signal(ledger.engine, "other")
    assert not ledger.tasks.signal(session, "other")
    assert ledger.tasks.signal(session, "paid", "by card")
    session.commit()
    ledger.drain()
    assert ledger.notes() == ["reserved", "by card"]


def test_cancel_never_misses_the_undos_of_a_call_that_has_progressed(ledger, session, order):
    sent = order.send(ledger.engine)
    take_snapshot(session)
    ledger.drain()
    with pytest.raises(StoreBusy, match="repeat the whole transaction"):
        ledger.tasks.cancel(session, sent.ref)
    session.rollback()
    assert ledger.tasks.cancel(session, sent.ref)
    session.commit()
    ledger.drain()
    assert (ledger.status(sent).state, ledger.notes()) == ("cancelled", ["reserved", "undone"])


def test_cancelling_a_call_that_has_ended_blocks_no_sender(ledger, session, write):
    sent = write(ledger.engine, "first")
    ledger.drain()
    assert not ledger.tasks.cancel(session, sent.ref)
    write(ledger.engine, "second")
    ledger.drain()
    assert ledger.notes() == ["first", "second"]
