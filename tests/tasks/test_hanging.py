"""Where does a call hang?"""

import asyncio
import threading
import traceback
import weakref

import pytest
from sqlalchemy import select

from tests.support.conditions import wait_until
from tests.support.workflows import step_with, workflow
from tests.tasks.running import reader

pytestmark = pytest.mark.slow


def waiting_for(event, *, is_async):
    def ask_bank(*_):
        event.wait(60)

    async def ask_bank_async(*_):
        await asyncio.to_thread(event.wait, 60)

    return ask_bank_async if is_async else ask_bank


def test_the_running_step_or_undo_is_known_and_is_no_progress(each_app):
    app, paid, refunded = each_app, threading.Event(), threading.Event()
    pay, refund = (waiting_for(each, is_async=app.is_async) for each in (paid, refunded))

    @workflow(app, max_attempts=1)
    async def order(flow):
        await step_with(flow, undo=refund)("pay", pay)
        raise ValueError("sold out")

    ref, calls = order.send(app.engine).ref, reader(app)
    with app.running():
        wait_until(lambda: (step := calls.running_step(calls.status(ref))) and step.name == "pay")
        assert calls.status(ref).progress is None
        paid.set()
        wait_until(lambda: (step := calls.running_step(calls.status(ref))) and step.name == "undo:pay")
        refunded.set()
        wait_until(app.reasons)

    assert calls.running_step(calls.status(ref)) is None
    assert f"qstore:step:{ref}" not in app.stored_keys()


@pytest.mark.parametrize("has_steps", [False, True])
def test_a_timeout_has_the_stack_of_the_task_without_its_variables(each_app, caplog, has_steps, time_out):
    app, ended, events, alive = each_app, threading.Event(), [], weakref.WeakSet()

    async def with_steps(flow):
        alive.add(variable := threading.Event())
        await flow.run("pay", waiting_for(ended, is_async=app.is_async), variable)

    def plain() -> None:
        alive.add(variable := threading.Event())
        waiting_for(ended, is_async=False)(variable)

    options = {"timeout": 600, "max_attempts": 1}
    (workflow(app, **options)(with_steps) if has_steps else app.task(**options)(plain)).send(app.engine)
    with app.running(concurrency=2, on_event=events.append):
        wait_until(lambda: ended._cond._waiters)  # type: ignore[attr-defined]  # the task hangs
        time_out()
        wait_until(lambda: any(each.error for each in events))
        ended.set()

    with app.sessions() as session:
        attempt = session.scalars(select(app.tasks.stores.ActivityAttempt)).one()
    assert attempt.error == "TimeoutError: the handler ran longer than its timeout of 600 s"
    for text in (attempt.traceback, caplog.text):
        assert text.index("in with_steps" if has_steps else "in plain") < text.index("in ask_bank")
        assert "event.wait" in text
    frames = [frame for frame, _ in traceback.walk_tb(events[-1].error.__traceback__)]
    assert frames[0].f_globals["__name__"].startswith("tests.")
    assert not any(frame.f_locals or frame.f_back for frame in frames)
    wait_until(lambda: not alive)
    [call] = app.tasks.find(app.engine)
    failure = reader(app).step_failure(call)
    assert (failure and failure[:2]) == (("pay", attempt.error) if has_steps else None)
