"""A worker's drain does not end while one of its threads is still making another call due."""

import asyncio
import threading

import pytest
from sqlalchemy.util import await_only

from qstore import Limit
from qstore.tasks.running.handler import TaskHandler
from qstore.tasks.running.job import CallJob
from qstore.tasks.steps.log import StepLog
from qstore.worker.store.acks import Acks
from qstore.worker.store.settling import Settling
from tests.support.conditions import wait_until
from tests.support.workflows import state_of, step_with, workflow
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow

HELD_FOR = 0.5
"""Seconds in which a drain would reach its last poll, if it did not wait for the thread that is held."""


class Race:
    """Holds a thread, and lets it go on at the worst moment: between the last claim of a drain and its last poll."""

    def __init__(self, app, monkeypatch):
        self._app = app
        self._monkeypatch = monkeypatch
        self._is_held = threading.Event()
        self._may_go_on = threading.Event()
        self._has_ended = threading.Event()
        wake_for_drain = TaskHandler.wake_for_drain

        def poll_after_the_thread(handler, engine):
            if self._is_held.is_set():
                self._may_go_on.set()
                self._wait(self._has_ended, 50)
            return wake_for_drain(handler, engine)

        monkeypatch.setattr(TaskHandler, "wake_for_drain", poll_after_the_thread)

    def hold(self, cls, name, *, when=lambda *_: True):
        """Hold the first call of a method whose arguments meet the condition `when`."""
        method = getattr(cls, name)

        def held(*arguments):
            if self._is_held.is_set() or not when(*arguments):
                return method(*arguments)
            self._is_held.set()
            self._wait(self._may_go_on, HELD_FOR)
            try:
                return method(*arguments)
            finally:
                self._has_ended.set()

        self._monkeypatch.setattr(cls, name, held)

    def _wait(self, event, seconds):
        if self._app.is_async:
            await_only(asyncio.to_thread(event.wait, seconds))
        else:
            event.wait(seconds)


@pytest.fixture
def race(each_app, monkeypatch):
    return Race(each_app, monkeypatch)


def wait_for_parking(app):
    wait_until(lambda: "parked" in app.rows_of_waiting())


@mysql_in_ci("each_app")
def test_a_drain_waits_until_an_acked_call_has_freed_its_slot(each_app, race, monkeypatch):
    app = each_app
    add_if_needed = Acks.add_if_needed

    def add_and_send(acks, delivery):  # as if another thread had ended its batch
        add_if_needed(acks, delivery)
        acks.send()

    @app.task(limit=Limit(at_once=1))
    def upload() -> None:
        if not app.calls:
            wait_for_parking(app)
        app.calls.append("upload")

    monkeypatch.setattr(Acks, "add_if_needed", add_and_send)
    race.hold(CallJob, "release", when=lambda _: app.calls)
    upload.send_many(app.engine, [{}, {}])

    assert app.drain(concurrency=2) == 2


@pytest.mark.parametrize("each_app", ["async sqlite"], indirect=True)
def test_a_drain_waits_until_a_call_has_freed_its_slot_after_its_timeout(each_app, race, time_out):
    app = each_app

    @app.task(limit=Limit(at_once=1), max_attempts=1)
    async def upload() -> None:
        if not app.calls:
            await asyncio.to_thread(wait_for_parking, app)
            app.calls.append("too slow")
            time_out()
            await asyncio.sleep(50)
        app.calls.append("upload")

    race.hold(CallJob, "release", when=lambda _: app.calls)
    upload.send_many(app.engine, [{}, {}])
    app.drain(concurrency=2)

    assert app.calls == ["too slow", "upload"]


def test_a_drain_runs_the_undos_of_a_call_that_was_cancelled_just_before_its_ack(each_app, race, monkeypatch):
    app = each_app
    finish = StepLog.finish

    def finish_and_cancel(log):
        finish(log)
        if app.is_async:
            await_only(asyncio.to_thread(app.tasks.cancel, app.engine, call))
        else:
            app.tasks.cancel(app.engine, call)

    @workflow(app)
    async def travel(flow):
        await step_with(flow, undo=app.calls.append)("flight", str, "flight")

    monkeypatch.setattr(StepLog, "finish", finish_and_cancel)
    race.hold(Settling, "settle")
    call = travel.send(app.engine)
    app.drain(concurrency=2)

    assert state_of(app, call) == "cancelled"


@pytest.mark.parametrize("each_app", ["sqlite"], indirect=True)
def test_a_drain_does_not_wait_for_the_slot_of_a_hanging_call(each_app, time_out):
    app = each_app
    has_followed = threading.Event()

    @app.task(limit=Limit(at_once=1), max_attempts=1)
    def upload() -> None:
        if app.calls:
            has_followed.set()
            return
        wait_for_parking(app)
        app.calls.append("hangs")
        time_out()
        app.calls.append(has_followed.wait(10))

    upload.send_many(app.engine, [{}, {}])
    app.drain(concurrency=2)

    assert app.calls == ["hangs", True]
