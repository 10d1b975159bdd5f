"""A dependency that did not succeed never counts as a success, however it ended and however long ago."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import MetaData, create_engine, select, text
from sqlalchemy.orm import Session

import qstore
import qstore.alembic_operations
from qstore import steps, transfer
from qstore.calls.causes import Cause, cause_key
from qstore.calls.outcomes import Outcomes
from qstore.calls.stored import CallId
from tests.support.application import BOTH_KINDS, Application

pytestmark = pytest.mark.slow

PERIOD = 14 * 86400
"""Seconds for which a call that has ended keeps its record."""


def state_of(app, call):
    status = app.tasks.status(app.engine, call)
    return status and status.state


def let_periods_pass(app, periods):
    """Advance the clock, and let a worker run and prune."""
    app.clock.advance(periods * PERIOD + 1)
    app.drain()


def set_bits(app, queue, ids):
    calls = [CallId(queue, id) for id in ids]
    app.tasks.call_stores(app.engine).transaction(lambda stores: Outcomes(stores).set_bits(calls))


def failed_ids(app, queue, ids):
    ends = Outcomes(app.tasks.call_stores(app.engine)).read({queue: list(ids)})
    return [failure.id for failure in ends.failures]


def repository_of(app, bind, queue):
    open_queue = app.tasks.stores.transport if queue == "orders" else app.tasks.stores.localqueue
    return open_queue(bind, name=queue, clock=app.tasks.clock)


@pytest.mark.parametrize("ending", ["cancelled", "expired"])
def test_a_call_is_cancelled_if_its_dependency_has_failed_long_before_the_send(each_database, ending):
    app, record = each_database, each_database.recorder()
    paid = record.send(app.engine, "paid")
    unpaid = record.options(delay=60, expires=1).send(app.engine, "unpaid")
    if ending == "cancelled":
        app.tasks.cancel(app.engine, unpaid)
    let_periods_pass(app, 1)
    let_periods_pass(app, 30)
    assert state_of(app, unpaid) is None

    record.options(after=paid).send(app.engine, "ship the paid order")
    shipment = record.options(after=unpaid).send(app.engine, "ship the unpaid order")
    record.options(after=unpaid, despite_dead=True).send(app.engine, "clean up")
    app.drain()

    assert sorted(app.calls) == ["clean up", "paid", "ship the paid order"]
    assert app.why_cancelled(shipment) == Cause("dependency", unpaid.ref)


def test_a_call_that_an_earlier_release_has_stored_needs_a_success(each_database):
    app, record = each_database, each_database.recorder()
    payment = record.options(delay=60).send(app.engine)
    shipment = record.options(after=payment).send(app.engine)
    with app.engine.begin() as connection:
        connection.execute(text("UPDATE qstore_activity_parked SET reason = 'after'"))
    app.tasks.cancel(app.engine, payment)
    app.drain()

    assert state_of(app, shipment) == "cancelled"


def test_a_million_cancelled_calls_leave_less_than_a_megabyte(app):
    set_bits(app, "default", range(1, 1_000_001))

    entry = app.tasks.stores.KvEntry
    with app.sessions() as session:
        stored = session.execute(select(entry.key, entry.value)).all()
    assert sum(len(key) + len(value) for key, value in stored) < 200_000
    assert failed_ids(app, "default", [0, 1, 4095, 4096, 1_000_000, 1_000_001]) == [1, 4095, 4096, 1_000_000]
    assert failed_ids(app, "reports", [1]) == []


def test_of_cancelled_calls_only_their_bits_are_left(each_database):
    app = each_database
    calls = app.recorder().options(delay=60).send_many(app.engine, [{}] * 1200)
    app.tasks.cancel_all(app.engine, queue="default")
    let_periods_pass(app, 2)

    assert app.tasks.find(app.engine) == []
    assert app.stored_keys() == ["qstore:cancelled-ids:default:0"]
    ids = [call.id for call in calls]
    assert failed_ids(app, "default", ids) == ids


def test_workers_that_prune_at_the_same_time_lose_no_bit(each_database):
    app = each_database
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda number: set_bits(app, "default", [number]), range(1, 41)))

    assert failed_ids(app, "default", range(50)) == list(range(1, 41))


@pytest.mark.parametrize("bind", ["engine", "session", "async engine"])
@pytest.mark.parametrize(
    ("queue", "way"),
    [("default", "purge")] + [(queue, way) for queue in BOTH_KINDS for way in ("delete", "one dead", "all dead")],
)
def test_a_call_that_a_repository_deletes_is_cancelled(each_database, queue, way, bind):
    app = each_database

    @app.task(queue=queue)
    def pay() -> None:
        raise qstore.Reject("declined")

    def delete(repository):
        if way == "purge":
            return repository.purge()
        if way == "delete":
            return repository.delete(payment.id)
        return repository.delete_dead_letters([payment.id] if way == "one dead" else None)

    async def delete_async():
        async with app.async_engine() as engine:
            return await delete(repository_of(app, engine, queue))

    payment = pay.send(app.engine)
    if "dead" in way:
        app.drain()
    if bind == "engine":
        deleted = delete(repository_of(app, app.engine, queue))
    elif bind == "session":
        with app.sessions.begin() as session:
            deleted = delete(repository_of(app, app.engine, queue).within(session))
    else:
        deleted = asyncio.run(delete_async())
    shipment = app.recorder().options(after=payment).send(app.engine)
    app.drain()

    assert deleted == 1
    assert app.why_cancelled(payment) == Cause("deletion")
    assert state_of(app, shipment) == "cancelled"


def test_a_deletion_that_is_rolled_back_leaves_no_record(each_database):
    app = each_database
    call = app.recorder().send(app.engine)
    with app.sessions() as session:
        assert repository_of(app, session, "default").delete(call.id) is True
        session.rollback()
    app.drain()

    assert state_of(app, call) == "succeeded"
    assert failed_ids(app, "default", [call.id]) == []


class Reports:
    """A report whose first version has failed once, and has then been superseded by a version that waits 5 periods."""

    def __init__(self, app):
        @app.task()
        def rebuild(version: int) -> None:
            if version == 1:
                raise qstore.Retry(60)
            app.calls.append("report")

        self._app = app
        self._rebuild = rebuild
        self.old = rebuild.options(unique="report", replace=True).send(app.engine, 1)

    def supersede(self):
        app = self._app
        app.drain()
        new = self._rebuild.options(unique="report", replace=True, delay=5 * PERIOD).send(app.engine, 2)
        app.clock.advance(61)
        app.drain()
        assert app.why_cancelled(self.old) == Cause("newer call", new.ref)
        return new


@pytest.mark.parametrize("despite_dead", [False, True])
def test_a_waiter_waits_for_the_successor_of_a_superseded_call(each_database, despite_dead):
    app, reports = each_database, Reports(each_database)
    app.recorder().options(after=reports.old, despite_dead=despite_dead).send(app.engine, "mail")
    reports.supersede()
    let_periods_pass(app, 2)
    assert app.calls == []

    let_periods_pass(app, 3)
    assert app.calls == ["report", "mail"]


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_waiter_gets_the_outcome_of_the_successor_however_long_its_other_dependencies_take(
    each_database, is_cancelled
):
    app, record, reports = each_database, each_database.recorder(), Reports(each_database)
    slow = record.options(delay=20 * PERIOD).send(app.engine, "slow")
    mail = record.options(after=[reports.old, slow]).send(app.engine, "mail")
    new = reports.supersede()
    let_periods_pass(app, 3)
    if is_cancelled:
        app.tasks.cancel(app.engine, new)
    for _ in range(5):
        let_periods_pass(app, 3)
    assert state_of(app, reports.old) is None
    assert app.tasks.localkv(app.engine).get(cause_key(reports.old.ref)) is None

    let_periods_pass(app, 3)
    assert state_of(app, mail) == ("cancelled" if is_cancelled else "succeeded")


def test_a_workflow_that_waits_later_follows_the_successor(each_database):
    app, reports = each_database, Reports(each_database)

    @app.task(atomic=False)
    def publish(session: Session, report: str) -> None:
        steps.sleep("pause", 3 * PERIOD)
        steps.wait_for("report", report)
        app.calls.append("published")

    publish.send(app.engine, reports.old.ref)
    reports.supersede()
    let_periods_pass(app, 2)
    let_periods_pass(app, 2)
    assert app.calls == []

    let_periods_pass(app, 2)
    assert app.calls == ["report", "published"]


@pytest.mark.parametrize("periods", [0, 3])
def test_explain_says_that_a_call_will_never_start(each_database, periods):
    app, record = each_database, each_database.recorder()
    payment, label = record.options(delay=400 * PERIOD).send_many(app.engine, [{}, {}])
    shipment = record.options(after=[payment, label]).send(app.engine)
    cleanup = record.options(after=[payment, label], despite_dead=True).send(app.engine)
    app.tasks.cancel(app.engine, payment)
    let_periods_pass(app, periods)

    with qstore.open_view(app.engine) as view:
        doomed = view.explain(ref=shipment.ref)
        waiting = view.explain(ref=cleanup.ref)
    assert f"It will never start, because it needs the success of {payment.ref}, which was cancelled" in doomed.sentence
    assert doomed.data["failed_dependency"] == payment.ref
    assert waiting.data["failed_dependency"] is None


def test_the_check_finds_a_call_that_waits_for_a_queue_that_is_no_longer_declared(each_database):
    app, record = each_database, each_database.recorder()
    export = record.options(queue="reports").send(app.engine)
    notice = record.options(delay=PERIOD).send(app.engine)
    deletion = record.options(after=[export, notice]).send(app.engine)
    app.drain()
    assert app.tasks.unreadable(app.engine) == []

    later = qstore.Tasks(MetaData(), queues=["default"], ordered_queues=["orders"])
    later.task(name=record.name)(record.function)
    [entry] = later.unreadable(app.engine)

    assert entry.examples == [deletion.ref]
    assert "for a call of the queue 'reports', which the code no longer declares" in entry.problem


def test_the_bits_of_a_queue_go_with_the_queue(each_database):
    app = each_database
    for queue in ("default", "reports"):
        set_bits(app, queue, [1])
    with app.engine.begin() as connection:
        operations: Any = Operations(MigrationContext.configure(connection))
        operations.drop_qstore("localqueue.v1", prefix="qstore_reports_", strict=True)

    assert failed_ids(app, "reports", [1]) == []
    assert failed_ids(app, "default", [1]) == [1]


def test_a_repair_gives_no_new_call_the_id_of_a_cancelled_call(each_database):
    app = each_database
    set_bits(app, "default", [5000])
    qstore.migrate.repair(app.engine, naming=app.tasks.stores.naming)

    assert app.recorder().send(app.engine).id > 5000


@pytest.mark.parametrize("way", ["copy", "copy one queue", "export one queue", "import one queue"])
def test_a_transfer_keeps_which_calls_were_cancelled(each_database, way, tmp_path):
    app, record = each_database, each_database.recorder()
    succeeded, cancelled = record.send_many(app.engine, [{}, {}])
    app.tasks.cancel(app.engine, cancelled)
    let_periods_pass(app, 2)
    target = Application(create_engine(f"sqlite:///{tmp_path}/target.sqlite"), app.clock)
    target.base.metadata.create_all(target.engine)
    if way != "copy":
        set_bits(target, "default", [succeeded.id])  # from an earlier use of the target's queue

    naming = app.tasks.stores.naming
    if way.startswith("copy"):
        transfer.copy(app.engine.url, target.engine.url, naming=naming, queue=None if way == "copy" else "default")
    else:
        file = tmp_path / "export.jsonl"
        transfer.export(app.engine.url, file, naming=naming, queue="default" if way.startswith("export") else None)
        transfer.import_(file, target.engine.url, naming=naming, queue="default")
    target.drain()

    assert failed_ids(target, "default", [succeeded.id, cancelled.id]) == [cancelled.id]
    assert target.tasks.find(target.engine, state="cancelled") == []
    target.engine.dispose()


def test_a_deletion_through_a_repository_follows_the_clock_of_a_test(app):
    call = app.recorder().send(app.engine)
    localkv = app.tasks.localkv(app.engine)
    localkv.put("session", b"ada", ttl=60)
    app.tasks.stores.localqueue(app.engine, name="default", clock=app.tasks.clock).delete(call.id)

    assert localkv.get("session") == b"ada"
    assert localkv.get_entry(f"qstore:cancelled:{call.ref}").expires_at / 1000 < app.clock() + 30 * 86_400
