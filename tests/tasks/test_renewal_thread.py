"""Leases, timeouts and the shutdown wait neither for the application's code nor for its transactions."""

import threading

import pytest
from sqlalchemy.orm import Session

import qstore
from qstore.worker.loop import WorkerLoop
from tests.support.application import BOTH_KINDS, Note, message
from tests.support.conditions import wait_until

pytestmark = pytest.mark.slow


@pytest.mark.timing
def test_a_callback_that_hangs_after_a_timeout_delays_no_other_timeout(app):
    both_have_failed, passed = threading.Barrier(2, timeout=20), []

    class Waiting(qstore.Middleware):
        def on_failure(self, message, error, *, is_dead):
            passed.append(both_have_failed.wait())

    @app.task(timeout=0.05, max_attempts=1)
    def hang():
        wait_until(message().raise_if_stopped)

    app.tasks.add_middleware(Waiting())
    hang.send_many(app.engine, [{}, {}])
    assert app.drain(concurrency=2) == 2
    assert sorted(passed) == [0, 1]


@pytest.mark.exhaustive_if(on_server="async postgresql")
@pytest.mark.parametrize("queue", BOTH_KINDS)
@pytest.mark.parametrize("ending", ["commits", "succeeds", "fails"])
def test_a_long_lock_is_logged_once_and_the_outcome_follows_its_rollback(on_server, queue, ending, monkeypatch, caplog):
    monkeypatch.setattr("qstore.worker.store.long_locks.WARN_AFTER", 0.2)
    monkeypatch.setattr("qstore.worker.store.long_locks.SLOW_COMMIT", 0.05)
    app, is_locked = on_server, threading.Event()

    def run():
        app.calls.append("run")
        is_locked.wait(60)
        if ending == "fails":
            raise qstore.Reject("no")

    def write(session: Session) -> None:
        run()
        session.add(Note(text="once"))

    task = app.task(queue=queue)(write if ending == "commits" else run)
    other = app.recorder(queue=queue)
    sent = task.send(app.engine)
    with app.running(concurrency=2 if ending == "commits" else 1), app.sessions() as request:
        wait_until(lambda: app.calls)
        assert app.tasks.cancel(request, sent)
        is_locked.set()
        wait_until(lambda: "is held back" in caplog.text)
        other.send(app.engine, "other")
        wait_until(lambda: "other" in app.calls)
    assert app.tasks.status(app.engine, sent).state == ("dead" if ending == "fails" else "succeeded")
    assert app.calls == ["run", "other"]
    assert caplog.text.count("is held back") == 1


def test_a_worker_that_stops_frees_the_group_of_a_cancelled_call(each_app, monkeypatch):
    app, is_ending, can_end = each_app, threading.Event(), vars(WorkerLoop)["can_end"].fget

    def note_and_check(run):
        is_ending.set()
        return can_end(run)

    monkeypatch.setattr(WorkerLoop, "can_end", property(note_and_check))

    @app.task(queue="orders")
    def ship():
        app.calls.append(message())
        is_ending.wait(60)

    first = ship.send(app.engine)
    ship.send(app.engine)
    with app.running():
        wait_until(lambda: app.calls)
        app.tasks.cancel(app.engine, first)
        wait_until(lambda: app.calls[0].should_stop)
    assert app.drain() == 1
