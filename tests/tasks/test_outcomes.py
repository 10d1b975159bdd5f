"""However an attempt ends, the history, the log and `on_failure` each get it once."""

import threading

import pytest
from sqlalchemy import text

import qstore
from tests.support.application import BOTH_KINDS, message
from tests.support.conditions import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("queue", BOTH_KINDS)]


@pytest.fixture
def reports(each_app, caplog):
    """A function that returns each failed attempt with whether it was the last, if all reports agree."""
    failures = []

    class Failures(qstore.Middleware):
        def on_failure(self, message, error, *, is_dead):
            failures.append((message.attempt, is_dead))

    each_app.tasks.add_middleware(Failures())

    def read():
        names = {"failed": False, "dead-lettered": True}
        logged = [(it.attempt, names[it.outcome]) for it in caplog.records if getattr(it, "outcome", "") in names]
        with each_app.engine.connect() as connection:
            rows = connection.execute(text("SELECT attempt, outcome FROM qstore_activity_attempts ORDER BY id"))
            recorded = [(attempt, names[outcome]) for attempt, outcome in rows if outcome in names]
        assert logged == recorded == failures
        return failures

    return read


@pytest.mark.parametrize(("max_attempts", "expected"), [(1, [(1, True)]), (2, [(1, False), (2, False)])])
def test_the_end_of_grace_makes_a_dead_letter_only_with_a_single_attempt(
    each_app, reports, queue, max_attempts, expected
):
    may_end = threading.Event()

    @each_app.task(queue=queue, max_attempts=max_attempts)
    def mail():
        each_app.calls.append(threading.current_thread())
        may_end.wait(60)

    sent = mail.send(each_app.engine)
    for _ in expected:
        may_end.clear()
        with each_app.running(grace=0):
            wait_until(lambda: each_app.calls)
        may_end.set()
        each_app.calls.pop().join()
    assert reports() == expected
    assert each_app.tasks.status(each_app.engine, sent).state == ("dead" if max_attempts == 1 else "queued")


def test_a_crash_is_reported_once_although_the_next_worker_shuts_down(each_app, reports, queue):
    @each_app.task(queue=queue)
    def export():
        each_app.calls.append(message().attempt)
        if len(each_app.calls) == 1:
            wait_until(message().raise_if_stopped)

    export.send(each_app.engine)
    assert each_app.queue(queue).claim("crashes") if queue == "orders" else each_app.queue(queue).receive()
    each_app.clock.advance(3600)
    with each_app.running():
        wait_until(lambda: each_app.calls)
    assert each_app.drain() == 1
    assert each_app.calls == [2, 2]
    assert reports() == [(1, False)]
