"""A step with options is retried by itself, and a replay takes the branch of the first run."""

import asyncio
import json
from contextlib import suppress
from typing import Any

import pytest

import qstore
from qstore import steps
from qstore.calls.steps import Checkpoint, Steps
from qstore.tasks.steps import stored_errors
from tests.support.application import message, new_base
from tests.support.workflows import failing, pass_sleeps, state_of, step_with, workflow

pytestmark = [
    pytest.mark.exhaustive_if(app="postgresql"),
    pytest.mark.exhaustive_if(each_app="async postgresql"),
    pytest.mark.slow,
]


def test_a_step_waits_for_its_retries_before_the_task_sees_its_error(each_app):
    app, events = each_app, []

    @workflow(app, max_attempts=1)
    async def pay(flow):
        card = step_with(flow, max_attempts=3, retry_delay=lambda attempt: 20 * attempt)
        try:
            await card("card", failing(app.calls, "card", ConnectionError("down"), 9))
        except ConnectionError:
            await flow.run("invoice", app.calls.append, "invoice")
        await flow.sleep("pause", 60)

    call = pay.send(app.engine)
    app.drain(on_event=events.append)
    status = app.tasks.status(app.engine, call)
    assert (app.calls, status.state, status.error) == (["card"], "queued", "ConnectionError: down")
    for _ in range(3):
        app.clock.advance(61)
        app.drain(on_event=events.append)

    assert [each.retry_delay for each in events if each.name == "failed"] == [20, 40]
    assert (app.calls, state_of(app, call)) == (["card"] * 3 + ["invoice"], "succeeded")


@pytest.mark.parametrize(
    ("options", "error", "count"),
    [
        ({}, OSError, 3),
        ({}, KeyError, 1),
        ({"retry_on": KeyError}, KeyError, 3),
        ({"retry_on": Exception}, qstore.Reject, 1),
    ],
)
def test_omitted_options_are_those_of_the_task(app, options, error, count):
    @workflow(app, retry_on=OSError)
    async def pay(flow):
        with suppress(error):
            await step_with(flow, **options)("card", failing(app.calls, "card", error, 9))

    call = pay.send(app.engine)
    app.drain(max_attempts=3)

    assert (len(app.calls), state_of(app, call)) == (count, "succeeded")


def test_wrong_options_are_refused():
    wrong: dict[str, Any] = {"max_attempts": 0, "retry_delay": "1", "retry_on": 1, "undo": "x", "timeout": 1}
    for name, value in wrong.items():
        with pytest.raises(qstore.InvalidInput, match=name):
            steps.options(**{name: value})
    with pytest.raises(qstore.InvalidInput, match="run_async"):
        steps.options(undo=asyncio.sleep).run("step", int)


def test_only_a_real_retry_counts_against_the_task(app):
    errors = [OSError, qstore.Retry, OSError, OSError, qstore.Retry, KeyError]

    def charge():
        raise errors.pop(0)

    @workflow(app, max_attempts=2)
    async def pay(flow):
        await step_with(flow, max_attempts=9)("card", charge)

    call = pay.send(app.engine)
    app.drain()

    assert (errors, state_of(app, call)) == ([KeyError], "dead")


@pytest.mark.parametrize("notifies", [False, True])
@pytest.mark.parametrize(("wrapper", "count"), [(RuntimeError, 2), (qstore.Retry, 6)])
def test_the_last_error_is_final_until_a_retry(app, wrapper, count, notifies):
    @workflow(app, max_attempts=3)
    async def pay(flow):
        try:
            await step_with(flow, max_attempts=2)("card", failing(app.calls, "card", OSError, 99))
        except OSError as error:
            if notifies:
                await flow.run("notify", int)
            raise wrapper from error

    call = pay.send(app.engine)
    has_cleanup = notifies and wrapper is not qstore.Retry
    for expected in (count, count if has_cleanup else 2 * count):
        app.drain()
        assert (len(app.calls), state_of(app, call)) == (expected, "dead")
        app.tasks.retry(app.engine, call)


def test_a_replayed_error_has_its_original_is_last_attempt(each_app):
    app = each_app

    @workflow(app, max_attempts=2)
    async def pay(flow):
        try:
            await flow.run("card", failing(app.calls, "card", OSError, 2))
        except OSError:
            if not message().is_last_attempt:
                raise
            await flow.run("invoice", app.calls.append, "invoice")
        await flow.sleep("pause", 60)
        app.calls.append(message().is_last_attempt)

    pay.send(app.engine)
    pass_sleeps(app)

    assert app.calls == ["card", "card", "invoice", False]


def test_an_error_stays_if_the_run_has_not_reached_a_later_step(app):
    is_broken = iter([False, True, False])

    @workflow(app)
    async def pay(flow):
        try:
            await flow.run("card", failing(app.calls, "card", OSError))
        except OSError:
            if next(is_broken):
                raise
            await flow.run("invoice", app.calls.append, "invoice")
        await flow.sleep("pause", 60)

    call = pay.send(app.engine)
    pass_sleeps(app)

    assert (app.calls, state_of(app, call)) == (["card", "invoice"], "succeeded")


def newsletter(app, error_for):
    """Return a task with three mails that fail once. Only `a` has a fallback."""

    @workflow(app, max_attempts=3)
    async def mail(flow):
        errors = []
        for name in "abcd":
            try:
                await flow.run(name, failing(app.calls, name, OSError, name != "d"))
            except OSError as error:
                errors.append(error)
                if name == "a":
                    await flow.run("letter", int)
        if len(errors) > 1:
            raise error_for(errors)

    return mail


def test_an_exception_group_retries_all_steps_without_a_fallback(each_app):
    app = each_app
    call = newsletter(app, lambda errors: ExceptionGroup("mails", errors)).send(app.engine)
    app.drain()

    assert ("".join(app.calls), state_of(app, call)) == ("abcdbc", "succeeded")


@pytest.mark.parametrize("is_old", [False, True], ids=["new", "kept by 0.4.0"])
def test_an_unrelated_error_keeps_the_failed_steps_and_names_them(app, caplog, is_old):
    call = newsletter(app, lambda _: RuntimeError()).send(app.engine)
    for start, name in enumerate("abc" if is_old else "", 1):
        app.calls.append(name)
        with app.sessions.begin() as session:
            old = Checkpoint(name, "error", stored_errors.dump(OSError()), start, start)
            Steps(app.tasks.call_stores(session)).save("default", call.id, old)
    app.drain()
    assert ("".join(app.calls), state_of(app, call)) == ("abcd", "dead")
    [advice] = [each for each in caplog.messages if "failed_steps=True" in each]
    assert "steps: 'b', 'c'." in advice

    app.tasks.retry(app.engine, call, failed_steps=True)
    app.drain()
    assert ("".join(app.calls), state_of(app, call)) == ("abcdbc", "succeeded")


def test_the_errors_of_steps_keep_their_stored_module_name():
    assert json.loads(stored_errors.dump(steps.NoSignal()))["classes"][0] == ["qstore.tasks.steps", "NoSignal"]


@pytest.mark.parametrize(("max_payload", "size"), [(1000, 65_000), (200_000, 199_500)])
def test_a_result_can_be_as_large_as_max_payload(app, max_payload, size):
    app.tasks = qstore.Tasks(new_base(), ordered_queues=["orders"], max_payload=max_payload)

    @workflow(app, queue="orders")
    async def export(flow):
        await flow.run("fits", lambda: "x" * size)
        await flow.run("large", lambda: "x" * (size + 1000))

    export.options(group="a").send(app.engine)
    app.drain()

    assert "the result of the step 'large' cannot be stored" in app.reasons("orders")[0]


@pytest.mark.parametrize(("max_attempts", "count"), [(3, 3), (None, 100)])
def test_drain_retries_a_step_without_delay(app, max_attempts, count):
    @workflow(app, retry_delay=3600)
    async def pay(flow):
        await step_with(flow, max_attempts=max_attempts)("card", failing(app.calls, "card", KeyError, 999))

    pay.send(app.engine)
    with app.sessions() as session, pytest.raises(KeyError):
        app.tasks.drain(session)

    assert len(app.calls) == count


def test_a_drain_without_replays_still_replays_at_the_first_sleep_after_a_caught_error(app):
    @workflow(app)
    async def pay(flow):
        app.calls.append("run")
        await flow.sleep("before", 60)
        with suppress(OSError):
            await flow.run("card", failing(app.calls, "card", OSError))
        await flow.sleep("first", 60)
        app.calls.append("awake")
        await flow.sleep("second", 60)

    pay.send(app.engine)
    with app.sessions() as session:
        assert app.tasks.drain(session, replay=False) == 1

    assert app.calls == ["run", "card", "run", "awake"]


def test_the_log_of_a_retry_ends_with_its_step(app, caplog):
    @workflow(app)
    async def pay(flow):
        await step_with(flow)("card", failing([], "card", ConnectionError("down")))

    pay.send(app.engine)
    app.drain()

    assert "Retry: the step 'card' has failed at its attempt 1, and is tried again" in caplog.text


@pytest.mark.parametrize("has_options", [False, True])
@pytest.mark.parametrize("in_task", [False, True])
@pytest.mark.parametrize("is_unrelated", [False, True])
def test_only_its_own_timeout_counts_as_the_error_of_a_step(app, has_options, in_task, is_unrelated):
    app.is_async, notify = True, failing([], "notify", TimeoutError())

    async def charge(scope):
        app.calls.append("card")
        scope.reschedule(0)
        await asyncio.Event().wait()

    @workflow(app, max_attempts=2)
    async def pay(flow):
        try:
            async with asyncio.timeout(None) as timeout:
                step = (step_with(flow, max_attempts=1) if has_options else flow.run)("card", charge, timeout)
                await (asyncio.gather(step) if in_task else step)
        except TimeoutError:
            await flow.run("invoice", app.calls.append, "invoice")
            if not is_unrelated:
                raise
        notify()

    call = pay.send(app.engine)
    app.drain()

    assert app.calls == ["card", "invoice"]
    assert state_of(app, call) == ("succeeded" if is_unrelated else "dead")
