"""The rules for what is wrong. Real workers write the rows, with a clock that is behind."""

import sqlite3
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing, contextmanager

import pytest
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import DeclarativeBase, sessionmaker

import qstore
from qstore.dashboard.pages.overview import find_concerns
from qstore.dashboard.pages.status import read_statuses
from qstore.dashboard.request_context import Checkup, RequestContext
from qstore.explore.doctor import examine
from tests.explore.concerns import HOUR, found
from tests.support import postgres
from tests.support.conditions import wait_until

pytestmark = pytest.mark.slow


class App:
    """An application with an hourly schedule. Its clock starts half an hour after a tick, some hours ago."""

    def __init__(self, engine, error=None, *, has_clock=True, every=HOUR, **options):
        class Base(DeclarativeBase):
            pass

        self.engine, self.now = engine, (time.time() // HOUR - 4.5) * HOUR
        self.tasks = qstore.Tasks(Base, queues=["reports"], clock=(lambda: self.now) if has_clock else None)

        @self.tasks.task(name="backup", every=every, **options)
        def backup() -> None:
            if error:
                raise error

        Base.metadata.create_all(engine)

    @contextmanager
    def working(self):
        worker = self.tasks.worker(sessionmaker(self.engine), handle_signals=False)
        thread = threading.Thread(target=worker.run)
        thread.start()
        try:
            with qstore.open_view(self.engine) as self.view:
                wait_until(self.view.browse.schedules)
                yield
        finally:
            worker.stop()
            thread.join()

    def tick(self, now):
        self.now = now
        wait_until(lambda: (tick := self.view.browse.schedules()[0]["last_tick"]) and now - tick.timestamp() < HOUR)


@pytest.fixture
def engine(tmp_path):
    yield (engine := create_engine(f"sqlite:///{tmp_path}/shop.sqlite"))
    engine.dispose()


def test_a_schedule_without_a_worker_is_a_problem_until_a_worker_catches_up(engine):
    app = App(engine)
    with app.working():
        wait_until(app.view.activity.workers)  # a worker that stops before its first heartbeat leaves no record
    missed = found(engine)["missed schedule"]
    assert "the schedule 'backup' has not run since" in missed.sentence
    assert "this queue has had no worker" in missed.sentence
    assert not missed.is_hint
    with app.working():
        app.tick(time.time())
        wait_until(lambda: app.view.browse.message("reports", 1) is None)
    assert "missed schedule" not in found(engine)


@pytest.mark.parametrize(
    ("error", "why"),
    [
        (None, "waits, because the queue is paused"),
        (OSError("disk"), "failed once with OSError: disk"),
        (qstore.Reject("no bucket"), "is a dead letter: no bucket"),
    ],
    ids=["paused", "failing", "dead"],
)
def test_a_schedule_whose_call_is_not_done_is_a_problem(engine, error, why):
    app = App(engine, error, retry_delay=24 * HOUR)
    if error is None:
        app.tasks.repository(engine, "reports").pause()
    with app.working():
        app.tick(time.time() - (0 if isinstance(error, qstore.Reject) else 2 * HOUR))
        if error:
            wait_until(lambda: app.view.activity.attempts(failed=True))
        app.tick(time.time())
    unfinished = found(engine)["unfinished schedule"]
    assert why in unfinished.sentence
    assert ("skips its ticks" in unfinished.sentence) == (not isinstance(error, qstore.Reject))
    assert (unfinished.message_id, unfinished.is_hint) == (1, False)


@pytest.mark.timing
@pytest.mark.postgresql
def test_schedules_are_checked_on_postgres_with_the_clock_of_the_server(monkeypatch):
    with ExitStack() as closing:
        closing.callback(postgres.drop, url := postgres.database())
        closing.callback((engine := create_engine(url)).dispose)
        app = App(engine, has_clock=False, every=0.2)
        app.tasks.repository(engine, "reports").pause()
        with app.working():
            wait_until(lambda: any(each["last_tick"] != each["last_sent"] for each in app.view.browse.schedules()))
        assert "because the queue is paused" in found(engine)["unfinished schedule"].sentence
        monkeypatch.setattr("qstore.explore.rules.schedules.LATE", 0.01)
        wait_until(lambda: "missed schedule" in found(engine))


@pytest.mark.parametrize("store", [qstore.LocalQueueRepository, qstore.TransportRepository])
@pytest.mark.parametrize(("absent", "kinds"), [(0, []), (1800, ["no worker"])])
def test_a_queue_that_has_lost_its_worker_is_a_problem_after_a_minute(tmp_path, store, absent, kinds):
    with store.open(tmp_path, clock=lambda: time.time() - absent) as queue:
        send = getattr(queue, "send", lambda kind: queue.publish("g", qstore.Event(kind=kind)))
        send("first")
        qstore.Worker(queue, lambda message: None).drain()
        send("second")
    assert [kind for kind, each in found(tmp_path).items() if not each.is_hint] == kinds


KILLED = """
import os, sys, time, qstore
queue = qstore.LocalQueueRepository.open(sys.argv[1], clock=lambda: time.time() - 600)
def handle(message):
    with qstore.open_view(sys.argv[1]) as view:
        while not view.activity.workers():
            time.sleep(0.05)
    os._exit(9)
queue.send("large")
qstore.Worker(queue, handle, worker_id="w1").run()
"""


def test_a_killed_worker_is_a_problem_until_another_one_replaces_it(tmp_path):
    assert subprocess.run([sys.executable, "-c", KILLED, tmp_path], timeout=60, check=False).returncode == 9
    killed = found(tmp_path)["killed worker"]
    assert ("the worker 'w1' was killed" in killed.sentence, killed.is_hint) == (True, False)
    with qstore.LocalQueueRepository.open(tmp_path) as queue:
        qstore.Worker(queue, lambda message: None).drain()
    assert found(tmp_path)["killed worker"].is_hint


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists the holders of locks")
def test_a_kept_write_lock_comes_first_and_no_worker_counts_as_killed(tmp_path):
    assert subprocess.run([sys.executable, "-c", KILLED, tmp_path], timeout=60, check=False).returncode == 9
    with qstore.LocalQueueRepository.open(tmp_path) as queue:
        queue.pause()
    with closing(sqlite3.connect(tmp_path / "localqueue.sqlite")) as slow_task, qstore.open_view(tmp_path) as view:
        slow_task.execute("BEGIN IMMEDIATE")
        problems = examine(tmp_path)
        now = view.browse.now()
        visit = RequestContext(view, {}, True, True, Checkup(problems, 0), "shop")
        concerns = find_concerns(visit, read_statuses(view, now), now)
    assert [problem.kind for problem in problems if not problem.is_hint] == ["write lock", "paused"]
    lock, pause = [concern.sentence for concern in concerns if not concern.is_hint]
    assert "holds the write lock" in lock
    assert "is paused" in pause


@pytest.mark.exhaustive_if(empty_engine="postgresql")
@pytest.mark.parametrize("queue", ["plain", "ordered"])
def test_failures_that_a_retry_has_healed_are_a_hint(empty_engine, queue):
    class Base(DeclarativeBase):
        pass

    tasks = qstore.Tasks(Base, queues=["plain"], ordered_queues=["ordered"])

    @tasks.task(name="deliver", queue=queue, retry_delay=0, max_attempts=3)
    def deliver(failures: int) -> None:
        if (message := qstore.current_message()) and message.attempt <= failures:
            raise ConnectionError

    Base.metadata.create_all(empty_engine)
    worker = tasks.worker(sessionmaker(empty_engine))
    deliver.send_many(empty_engine, [{"failures": 2}] * 2)
    worker.drain()
    assert found(empty_engine)["failures"].is_hint
    sent = deliver.send(empty_engine, 0)  # other messages change nothing
    assert found(empty_engine)["failures"].is_hint
    tasks.cancel(empty_engine, sent)
    deliver.send(empty_engine, 3)
    worker.drain()
    assert not found(empty_engine)["failures"].is_hint


@pytest.mark.exhaustive_if(empty_engine="sqlite", queue="ordered")
@pytest.mark.exhaustive_if(empty_engine="postgresql", queue="plain")
@pytest.mark.parametrize("queue", ["plain", "ordered"])
def test_the_failures_before_a_wait_of_a_workflow_are_healed(empty_engine, queue):
    class Base(DeclarativeBase):
        pass

    tasks = qstore.Tasks(Base, queues=["plain"], ordered_queues=["ordered"])

    @tasks.task(name="order", queue=queue, retry_delay=0, max_attempts=5, atomic=False)
    def order() -> None:
        if (message := qstore.current_message()) and message.attempt < 5:
            raise ConnectionError
        qstore.steps.wait("packed", "packed", timeout=3000)

    Base.metadata.create_all(empty_engine)
    order.send(empty_engine)
    tasks.worker(sessionmaker(empty_engine)).drain()
    findings = found(empty_engine)
    assert (findings["failures"].is_hint, "failing" in findings) == (True, False)


def tasks_from(seconds_ago, engine):
    """Return tasks whose clock is behind, and one task for each kind of queue, with a rate limit."""
    metadata = MetaData()
    tasks = qstore.Tasks(metadata, ordered_queues=["accounts"], clock=lambda: time.time() - seconds_ago)
    limit = qstore.Limit(rate=1, period=20)

    @tasks.task(limit=limit)
    def default(customer: str) -> None: ...

    @tasks.task(queue="accounts", group="customer", limit=limit)
    def accounts(customer: str) -> None: ...

    metadata.create_all(engine)
    return tasks, {"default": default, "accounts": accounts}


@pytest.mark.parametrize("queue", ["default", "accounts"])
@pytest.mark.parametrize(("waited", "kinds"), [(10, set()), (90, {"no worker"})])
def test_calls_that_have_never_had_a_worker_are_a_problem_after_a_minute(engine, queue, waited, kinds):
    _, task_of = tasks_from(waited, engine)
    task_of[queue].send(engine, "ada")
    assert found(engine).keys() == kinds


@pytest.mark.parametrize("queue", ["default", "accounts"])
def test_calls_behind_a_limit_need_a_worker_too(engine, queue):
    tasks, task_of = tasks_from(2 * HOUR, engine)
    task_of[queue].send_many(engine, [{"customer": name} for name in "abc"])
    tasks.worker(sessionmaker(engine)).drain()
    problems = found(engine)
    assert problems.keys() == {"no worker"}
    assert "2 calls wait for a limit, and " in problems["no worker"].sentence
