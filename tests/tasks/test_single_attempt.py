"""With `max_attempts=1`, a shutdown never repeats a call."""

import threading

import pytest

from qstore.tasks.running.call import current_call
from tests.support.application import message
from tests.support.conditions import PATIENCE, wait_until
from tests.support.workflows import state_of

pytestmark = pytest.mark.slow


def wait_for_shutdown():
    attempt = current_call.get().attempt
    wait_until(lambda: attempt.is_stopping)


@pytest.mark.parametrize("chosen_by", ["task", "worker"])
def test_the_task_finishes_within_the_grace_period(each_app, chosen_by):
    app = each_app
    options = {"task": {}, "worker": {}, chosen_by: {"max_attempts": 1}}

    @app.task(**options["task"])
    def import_file() -> None:
        app.calls.append("first row")
        wait_for_shutdown()
        message().raise_if_stopped()
        app.calls.append("last row")

    call = import_file.send(app.engine)
    with app.running(**options["worker"]):
        wait_until(lambda: app.calls)

    assert app.calls == ["first row", "last row"]
    assert state_of(app, call) == "succeeded"


def test_the_call_is_dead_and_its_task_stops_when_the_grace_period_ends(each_app):
    app = each_app
    has_stopped = threading.Event()

    @app.task(max_attempts=1)
    def import_file() -> None:
        app.calls.append("first row")
        try:
            wait_until(message().raise_if_stopped)
        finally:
            has_stopped.set()

    call = import_file.send(app.engine)
    with app.running(grace=0.1):
        wait_until(lambda: app.calls)

    assert has_stopped.wait(PATIENCE)
    assert state_of(app, call) == "dead"
    assert app.reasons() == ["its handler did not end within the grace period"]
