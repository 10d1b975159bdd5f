"""Beside many waiting calls, the scans of a worker pause. No ordinary wake-up may need one."""

import math
import threading
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace

import pytest
from sqlalchemy import text

from qstore import Limit, steps
from qstore.calls.cancelling import cancel
from qstore.calls.dependencies import Dependencies
from qstore.calls.parking import Parked, ParkedCall
from qstore.calls.polling import BATCH, Polls
from qstore.calls.steps.signals import Signal, Signals
from qstore.calls.stored import CallId
from qstore.tasks.running import limit_waking, scans, waking
from qstore.tasks.running.scans import QUICK, Scan
from qstore.tasks.running.waking import Waker
from tests.support.application import BOTH_KINDS
from tests.support.conditions import wait_until
from tests.tasks.kinds import SERVERS, mysql_in_ci

pytestmark = pytest.mark.slow

DAY = 86400

PAID = Signal("paid", "17", kept_until=0, state=None)


class Polling:
    """Counts the polls and scans of running workers, whose scans pause for ever after their first run."""

    def __init__(self, monkeypatch):
        self.polls = 0
        self.scans = 0
        poll = Waker.poll
        timed = Scan.timed

        def counted_poll(waker, engine):
            result = poll(waker, engine)
            self.polls += 1
            return result

        def counted_scan(scan):
            self.scans += 1
            return timed(scan)

        monkeypatch.setattr(Waker, "poll", counted_poll)
        monkeypatch.setattr(Scan, "timed", counted_scan)
        monkeypatch.setattr(scans, "QUICK", -math.inf)
        monkeypatch.setattr(scans, "time", SimpleNamespace(monotonic=lambda: 0))
        monkeypatch.setattr(waking, "PAUSE", 0.03)

    def wait(self):
        """Wait for two whole polls."""
        expected = self.polls + 3
        wait_until(lambda: self.polls >= expected)

    @contextmanager
    def without_scans(self):
        self.wait()
        before = self.scans
        yield
        assert self.scans == before


@pytest.fixture
def polling(app, monkeypatch):
    """The application already has a call that waits for a limit, one that waits for a signal, and a dependent."""

    @app.task(atomic=False, limit=Limit(rate=1, period=DAY))
    def waiting() -> None:
        steps.wait("payment", "never", DAY)

    first, _ = waiting.send_many(app.engine, [{}, {}])
    waiting.options(after=first).send(app.engine)
    app.drain()
    return Polling(monkeypatch)


def blocking(app, **options):
    """Register a task that runs until its value is in `app.may_end`."""
    app.may_end = set()

    def block(value: str) -> None:
        app.calls.append(value)
        wait_until(lambda: value in app.may_end)

    return app.task(atomic=False, **options)(block)


def wait_until_parked(app, count):
    """Wait for this many parked calls besides the three of the fixture `polling`."""
    wait_until(lambda: app.rows_of_waiting()["parked"] == count + 3)


@mysql_in_ci("app")
def test_a_chain_runs_through_all_queues(app, polling):
    record = app.recorder()
    first = record.options(delay=60).send(app.engine, 0)
    sent = first
    for number, queue in enumerate(["reports", "default", "default"], 1):
        sent = record.options(after=sent, queue=queue).send(app.engine, number)
    with app.running(), polling.without_scans():
        app.queue("default").make_due([first.id])
        wait_until(lambda: app.calls == [0, 1, 2, 3])


@mysql_in_ci("app")
def test_a_call_starts_whose_dependency_had_ended_before_the_send(app, polling):
    record = app.recorder()
    ended = record.send(app.engine, "first")
    app.drain()
    pending = record.options(delay=DAY).send(app.engine)
    with app.running(), polling.without_scans():
        with app.sessions.begin() as session:
            record.options(after=ended).send(session, "second")
            record.options(after=pending).send_many(session, [{}] * 300)
        wait_until(lambda: "second" in app.calls)


@pytest.mark.parametrize("app", SERVERS, indirect=True)
def test_a_dependent_starts_that_commits_after_newer_ones(app, polling):
    record = app.recorder()
    ended = record.send(app.engine, "first")
    app.drain()
    with app.running(), polling.without_scans():
        with app.sessions.begin() as session:
            record.options(after=ended).send(session, "late")
            record.options(after=ended).send(app.engine, "early")
            wait_until(lambda: "early" in app.calls)
            polling.wait()
        wait_until(lambda: "late" in app.calls)


def test_more_dependents_than_one_batch_all_start(app, polling):
    record = app.recorder()
    with app.sessions.begin() as session:
        dependencies = record.options(delay=DAY).send_many(session, [{}] * (BATCH + 1))
        for dependency in dependencies:
            record.options(after=dependency, despite_cancelled=True).send(session)
    with app.running():
        polling.wait()
        with app.sessions.begin() as session:
            cancel(app.tasks.call_stores(session), "default", [dependency.id for dependency in dependencies])
        wait_until(lambda: len(app.calls) == BATCH + 1)


@mysql_in_ci("app")
def test_a_call_that_accepts_a_cancellation_starts_when_the_application_cancels(app, polling):
    record = app.recorder()
    dependencies = record.options(delay=DAY).send_many(app.engine, [{}] * 3)
    for dependency in dependencies:
        record.options(after=dependency, despite_cancelled=True).send(app.engine, dependency.id)
    oldest, middle, newest = dependencies
    with app.running(), polling.without_scans():
        for dependency in (oldest, newest, middle):  # the last one does not widen the range of the cancelled ids
            app.tasks.cancel(app.engine, dependency)
            wait_until(partial(app.calls.count, dependency.id))
            polling.wait()


def test_a_cleanup_starts_after_the_task_of_its_cancelled_dependency_in_an_ordered_queue(app, polling):
    running = blocking(app, queue="orders").send(app.engine, "first")
    app.recorder().options(after=running, despite_dead=True).send(app.engine, "second")
    events = []
    with app.running(on_event=lambda event: events.append(event.name)), polling.without_scans():
        app.tasks.cancel(app.engine, running)
        wait_until(lambda: "cancelled" in events)
        polling.wait()
        assert app.calls == ["first"]
        app.may_end.add("first")
        wait_until(lambda: "second" in app.calls)


def test_a_call_starts_whose_next_dependency_ends_while_its_row_is_changed(app, polling, monkeypatch):
    record = app.recorder()
    older, newer = record.options(delay=DAY).send_many(app.engine, [{}, {}])
    record.options(after=[older, newer], despite_cancelled=True).send(app.engine, "last")
    pending = Dependencies._pending

    def end_meanwhile(table, *args):
        found = pending(table, *args)
        table._stores.queue("default").delete(older.id)
        return found

    with app.running(), polling.without_scans():
        monkeypatch.setattr(Dependencies, "_pending", end_meanwhile)
        app.tasks.cancel(app.engine, newer)
        wait_until(lambda: "last" in app.calls)


@mysql_in_ci("app")
def test_a_dependent_starts_that_was_skipped_because_it_was_locked(app, polling, monkeypatch):
    record = app.recorder()
    dependency = blocking(app).send(app.engine, "first")
    record.options(after=dependency).send(app.engine, "last")
    lock_asleep = Dependencies.lock_asleep
    skipped = []

    def skip_once(table, calls):
        if skipped:
            return lock_asleep(table, calls)
        skipped.extend(calls)
        return {}

    with app.running(), polling.without_scans():
        monkeypatch.setattr(Dependencies, "lock_asleep", skip_once)
        app.may_end.add("first")
        wait_until(lambda: "last" in app.calls)
    assert len(skipped) == 1


def test_a_workflow_resumes_whose_child_ends_while_it_is_parked(app, polling, monkeypatch):
    record = app.recorder()

    @app.task(atomic=False)
    def parent(child: str) -> None:
        steps.wait_for("child", child)
        app.calls.append("parent")

    child = record.options(delay=DAY).send(app.engine)
    workflow = parent.options(delay=DAY).send(app.engine, child.ref)
    record.options(after=workflow).send(app.engine)  # so the workflow is not among the newest parked calls
    pending = Dependencies._pending

    def end_meanwhile(table, *args):
        found = pending(table, *args)
        table._stores.queue("default").delete(child.id)
        return found

    with app.running(), polling.without_scans():
        monkeypatch.setattr(Dependencies, "_pending", end_meanwhile)
        app.queue("default").make_due([workflow.id])
        wait_until(lambda: "parent" in app.calls)


def test_a_worker_that_is_stopping_wakes_calls_while_a_slow_task_runs(app, polling):
    block = blocking(app, queue="reports")
    quick, _ = block.send_many(app.engine, [{"value": "quick"}, {"value": "slow"}])
    app.recorder().options(after=quick).send(app.engine, "dependent")
    stopping = app.tasks.worker(app.sessions, queues=["reports"], concurrency=2, grace=600)
    thread = threading.Thread(target=stopping.run)
    thread.start()
    try:
        wait_until(lambda: len(app.calls) == 2)
        stopping.stop()
        with app.running(queues=["default"]):
            for _ in range(2):  # the polls of both workers count
                polling.wait()
            app.may_end.add("quick")
            wait_until(lambda: "dependent" in app.calls)
            assert thread.is_alive()
    finally:
        app.may_end.add("slow")
        thread.join()


def test_the_scans_run_when_another_worker_has_stopped(app, polling):
    record = app.recorder()
    dependency = record.options(delay=DAY).send(app.engine)
    record.options(after=dependency).send(app.engine, "dependent")
    with app.running(queues=["default"]):
        with app.running(queues=["reports"]):
            wait_until(lambda: len(Polls(app.tasks.call_stores(app.engine)).changes().workers) == 2)
            for _ in range(3):
                polling.wait()
            app.queue("default").delete(dependency.id)  # only a scan finds that
        wait_until(lambda: app.calls)


@mysql_in_ci("app")
def test_a_call_starts_that_a_short_drain_has_parked_under_a_rate_limit(app, polling):
    record = app.recorder(limit=Limit(rate=1, period=0.05), queue="reports")
    with app.running(queues=["default"]):
        polling.wait()
        record.send_many(app.engine, [{}, {}])
        app.drain(queues=["reports"])
        app.clock.advance(1)
        wait_until(app.queue("reports").count_ready)


@mysql_in_ci("app")
def test_a_call_resumes_whose_signal_has_crossed_its_parking(app, polling):
    @app.task(atomic=False)
    def workflow() -> None:
        app.calls.append(steps.wait("payment", "paid", DAY))

    with app.running(), polling.without_scans():
        workflow.send(app.engine)
        wait_until_parked(app, 1)
        polling.wait()
        Signals(app.tasks.call_stores(app.engine)).add("paid", "17", DAY)  # its sender has not seen the call
        wait_until(lambda: app.calls == [17])


@mysql_in_ci("app")
@pytest.mark.parametrize("by", [None, "value"])
def test_a_rate_limit_keeps_its_pace(app, polling, by):
    record = app.recorder(limit=Limit(rate=2, period=0.05, by=by))
    keys = 6 if by else 1

    def have_run(count):
        return len(app.calls) == count

    with app.running(), polling.without_scans():
        record.send_many(app.engine, [{"value": key} for key in range(keys)] * 6)
        for periods in (1, 2, 3):
            wait_until(partial(have_run, 2 * keys * periods))
            app.clock.advance(1)


@pytest.mark.parametrize("queue", BOTH_KINDS)
@pytest.mark.parametrize("limit", [Limit(at_once=1), Limit(rate=1, period=0.05)], ids=["at_once", "rate"])
@mysql_in_ci("app")
def test_the_waiter_behind_a_woken_call_starts_if_that_is_cancelled(app, polling, limit, queue):
    block = blocking(app, limit=limit, queue=queue, **({"group": "value"} if queue == "orders" else {}))
    with app.running(concurrency=2), polling.without_scans():
        first = block.send(app.engine, "first")
        wait_until(lambda: app.calls)
        second, _ = block.send_many(app.engine, [{"value": "second"}, {"value": "third"}])
        wait_until_parked(app, 2)
        with app.sessions.begin() as session:  # as if a worker had woken the call, and could not start it yet
            session.execute(
                text("UPDATE qstore_activity_parked SET until = :until WHERE queue = :queue AND message_id = :id"),
                {"until": app.clock.now, "queue": queue, "id": second.id},
            )
        app.may_end |= {"first", "third"}
        app.clock.advance(1)
        wait_until(lambda: app.tasks.status(app.engine, first).state == "succeeded")
        polling.wait()
        assert app.calls == ["first"]

        app.tasks.cancel(app.engine, second)

        wait_until(lambda: app.calls == ["first", "third"])


@pytest.mark.parametrize("ending", ["cancelled", "timed out"])
def test_a_waiter_gets_the_slot_of_a_task_that_keeps_running(app, polling, time_out, ending):
    block = blocking(app, limit=Limit(at_once=1), max_attempts=1)
    with app.running(concurrency=3), polling.without_scans():
        first = block.send(app.engine, "first")
        wait_until(lambda: app.calls)
        block.send(app.engine, "second")
        wait_until_parked(app, 1)
        polling.wait()
        if ending == "cancelled":
            app.tasks.cancel(app.engine, first)
        else:
            time_out()
        wait_until(lambda: "second" in app.calls)
        app.may_end |= {"first", "second"}


def test_too_many_watched_keys_are_scanned(app, polling, monkeypatch):
    monkeypatch.setattr(limit_waking, "MOST_KEYS", 0)
    block = blocking(app, limit=Limit(at_once=1))
    with app.running(concurrency=2):
        polling.wait()
        before = polling.scans
        block.send_many(app.engine, [{"value": "first"}, {"value": "second"}])
        wait_until(lambda: polling.scans > before + 2)
        app.may_end |= {"first", "second"}


@mysql_in_ci("app")
def test_a_call_resumes_whose_signal_came_from_a_process_without_its_queue(app, polling):
    @app.task(atomic=False, queue="reports")
    def workflow() -> None:
        app.calls.append(steps.wait("payment", "paid", DAY))

    with app.running(), polling.without_scans():
        workflow.send(app.engine)
        wait_until_parked(app, 1)
        stores = app.tasks.call_stores(app.engine)
        stores.names = ["default"]
        stores.transaction(lambda stores: Signals(stores).deliver(PAID, is_new=True))
        wait_until(lambda: app.calls == [17])


@mysql_in_ci("app")
def test_woken_calls_do_not_hide_a_call_that_its_signal_could_not_wake(app):
    stores = app.tasks.call_stores(app.engine)
    calls = app.recorder().options(delay=DAY).send_many(app.engine, [{"value": 0}] * (BATCH + 1))
    *earlier, last = [sent.id for sent in calls]
    Parked(stores).park("default", earlier, ParkedCall("record", "signal", "opened", ""), DAY)
    Parked(stores).park("default", [last], ParkedCall("record", "signal", "paid", ""), DAY)
    app.tasks.signal(app.engine, "opened")
    with app.engine.begin() as connection:
        other_service = app.tasks.call_stores(connection)
        other_service.names = ["reports"]
        Signals(other_service).deliver(PAID, is_new=True)

    assert Polls(stores).poll().signalled == [CallId("default", last)]


def test_a_drain_skips_no_scan(app, polling):
    record = app.recorder()
    dependency = record.options(delay=DAY).send(app.engine)
    record.options(after=dependency).send(app.engine, "dependent")

    @app.task(atomic=False)
    def workflow() -> None:
        steps.wait("payment", "paid", DAY)
        app.calls.append("paid")
        app.queue("default").delete(dependency.id)  # only a scan finds that

    @app.task()
    def cross_parking() -> None:
        Signals(app.tasks.call_stores(app.engine)).add("paid", "1", DAY)

    workflow.send(app.engine)
    cross_parking.options(after=record.send(app.engine, "first")).send(app.engine)
    app.drain()

    assert app.calls == ["first", "paid", "dependent"]


@pytest.mark.parametrize(
    ("durations", "pause"),
    [
        pytest.param([0.005, 0.005, 0.005], 0, id="quick"),
        pytest.param([0.005, 2, 2], 0, id="stalled"),
        pytest.param([0.11, 0.11, 0.11], 15, id="slow"),
        pytest.param([2], 50, id="very slow"),
    ],
)
def test_a_scan_pauses_in_proportion_to_its_duration(monkeypatch, durations, pause):
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr(scans, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(scans, "QUICK", QUICK)  # undoes the fixture `quick_scans`
    scan = Scan()
    for duration in durations:
        with scan.timed():
            clock.now += duration

    clock.now += pause - 0.01
    assert not scan.is_due
    clock.now += 0.02
    assert scan.is_due
