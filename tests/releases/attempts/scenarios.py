"""One scenario for each way in which an attempt ends. Delays last for hours, and `work_again` ends them."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, NamedTuple

import qstore
from tests.releases.attempts import clock
from tests.releases.attempts.application import HOUR, AnySession, Application, resolved

MOMENT = 0.001
"""A delay, deadline or lease in the time of the database, which `let_moment_pass` outlasts."""

Run = Callable[[Application], None]


class Scenario(NamedTuple):
    run: Run
    outcomes: list[str]
    """The events other than `started`. They prove that the scenario takes the way that it is named after."""
    needs_hooks: bool


SCENARIOS: dict[str, Scenario] = {}


def scenario(*outcomes: str, needs_hooks: bool = False) -> Callable[[Run], Run]:
    def register(run: Run) -> Run:
        SCENARIOS[run.__name__] = Scenario(run, list(outcomes), needs_hooks)
        return run

    return register


def let_moment_pass() -> None:
    time.sleep(10 * MOMENT)


def message() -> qstore.CurrentMessage:
    current = qstore.current_message()
    assert current
    return current


def writing(app: Application, *errors: Exception, **options: Any) -> Any:
    """Return a task that writes rows. Its first runs then raise these errors."""
    left = list(errors)

    @app.task(**options)
    async def write(session: AnySession) -> int:
        await app.write(session, "task")
        if left:
            raise left.pop(0)
        return 7

    return write


def without_session(app: Application, *errors: Exception, **options: Any) -> Any:
    """Return a task without a session. Its first runs raise these errors."""
    left = list(errors)

    @app.task(**options)
    async def compute() -> int:
        if left:
            raise left.pop(0)
        return 7

    return compute


@scenario("succeeded")
def success(app: Application) -> None:
    app.send(writing(app))
    app.work()


@scenario("succeeded")
def success_without_session(app: Application) -> None:
    app.send(without_session(app))
    app.work()


@scenario("succeeded")
def success_of_sync_task_in_any_worker(app: Application) -> None:
    app.send(without_session(app, is_sync=True))
    app.work()


@scenario("succeeded", "succeeded")
def success_with_result(app: Application) -> None:
    for task in (writing(app, keep_result=HOUR), without_session(app, keep_result=HOUR)):
        call = app.send(task)
        app.work()
        app.trace.add(f"result: {task.result(app.engine, call)}")


@scenario("succeeded", "succeeded")
def success_with_own_commits_and_a_send(app: Application) -> None:
    follower = writing(app, atomic=False)

    @app.task()
    async def commit(session: AnySession) -> None:
        await app.write(session, "committed")
        await resolved(session.commit())
        await app.write(session, "rolled back")
        await resolved(session.rollback())
        await resolved(follower.send(qstore.current_session(), number=1))

    app.send(commit)
    app.work()


@scenario("succeeded", "dead-lettered")
def ordered_queue(app: Application) -> None:
    app.send(writing(app, queue="ordered"))
    app.work(queue="ordered")
    app.send(without_session(app, qstore.Reject("no"), queue="ordered"))
    app.work(queue="ordered")


@scenario("failed", "succeeded")
def steps_with_a_retried_step(app: Application) -> None:
    errors = [OSError("once")]

    async def fail_once() -> None:
        if errors:
            raise errors.pop()

    @app.task(atomic=False)
    async def workflow(session: AnySession) -> None:
        await app.step("one", app.write, session, "one")
        await app.step("two", fail_once, max_attempts=2)
        await app.write(session, "end")

    call = app.send(workflow)
    app.work()
    app.work_again(call)


@scenario("dead-lettered")
def steps_that_are_undone(app: Application) -> None:
    @app.task(atomic=False)
    async def workflow(session: AnySession) -> None:
        await app.step("one", app.write, session, "one", undo=lambda _: app.trace.add("undo: one"))
        raise qstore.Reject("no")

    app.send(workflow)
    app.work()


@scenario("failed", "succeeded")
def failure_and_retry(app: Application) -> None:
    call = app.send(writing(app, OSError("once")))
    app.work()
    app.work_again(call)


@scenario("failed", "dead-lettered")
def dead_letter(app: Application) -> None:
    call = app.send(without_session(app, OSError("first"), OSError("last"), max_attempts=2))
    app.work()
    app.work_again(call)


@scenario("dead-lettered")
def reject(app: Application) -> None:
    app.send(writing(app, qstore.Reject("no")))
    app.work()


@scenario("postponed", "failed")
def retry_without_and_with_count(app: Application) -> None:
    call = app.send(writing(app, qstore.Retry(2 * HOUR, count=False), qstore.Retry(3 * HOUR)))
    app.work()
    app.work_again(call)


@scenario("postponed", "postponed", "succeeded")
def sleep_and_wait(app: Application) -> None:
    @app.task(atomic=False)
    async def workflow(session: AnySession) -> None:
        await app.pause("sleep", "nap", MOMENT)
        value = await app.pause("wait", "approval", app.name, HOUR)
        await app.write(session, value)

    app.send(workflow)
    app.work()
    let_moment_pass()
    app.work()
    app.tasks.signal(app.engine, app.name, "approved")
    app.work()


@scenario("succeeded", "postponed")
def parked_by_rate_limit(app: Application) -> None:
    task = writing(app, limit=qstore.Limit(rate=1, period=HOUR))
    app.send(task)
    app.send(task)
    app.work()


@scenario("postponed", "succeeded", "succeeded")
def parked_by_concurrency_limit(app: Application) -> None:
    @app.task(limit=qstore.Limit(at_once=1))
    async def hold_slot(session: AnySession) -> None:
        if message().arguments["number"] == 0:
            await resolved(app.new_worker().drain())  # it gets the second call
        await app.write(session, "task")

    app.send(hold_slot)
    app.send(hold_slot)
    app.work()


@scenario("postponed", "succeeded", "succeeded")
def parked_by_after(app: Application) -> None:
    task = writing(app)
    first = app.send(task, delay=HOUR)
    second = app.send(task, after=first)
    app.work_again(second)
    app.work_again(first)


@scenario("expired")
def expiry(app: Application) -> None:
    app.send(writing(app), expires=MOMENT)
    let_moment_pass()
    app.work()


@scenario("cancelled")
def cancellation_before_the_run(app: Application) -> None:
    task = writing(app)
    first = app.send(task, delay=HOUR)
    second = app.send(task, after=first, despite_cancelled=False)
    app.tasks.cancel(app.engine, first)
    app.work_again(second)


@scenario("cancelled")
def cancellation_that_the_ack_finds(app: Application) -> None:
    @app.task()
    async def cancelled(session: AnySession) -> None:
        await app.cancel_running()
        await app.write(session, "task")

    app.send(cancelled)
    app.work()


@scenario("cancelled")
def cancellation_that_interrupts(app: Application) -> None:
    @app.task()
    async def cancelled(session: AnySession) -> None:
        await app.cancel_running()
        await app.be_interrupted(lambda: clock.advance(2))
        message().raise_if_stopped()

    app.send(cancelled)
    app.work()


@scenario("succeeded")
def conflict_that_repeats(app: Application) -> None:
    app.send(writing(app, qstore.StoreBusy("once"), atomic=False))
    app.work()


@scenario("failed")
def conflict_in_each_repeat(app: Application) -> None:
    app.send(without_session(app, *(qstore.StoreBusy(f"run {run}") for run in range(4))))
    app.work()


@scenario("failed")
def timeout(app: Application) -> None:
    @app.task(timeout=0.5)
    async def slow(session: AnySession) -> None:
        await app.write(session, "in time")
        await app.be_interrupted(lambda: clock.advance(0.5))

    app.send(slow)
    app.work()


@scenario("failed", "succeeded", "dead-lettered")
def crash(app: Application) -> None:
    for task in (writing(app), without_session(app, max_attempts=1)):
        app.send(task)
        assert app.queue.receive(visibility_timeout=MOMENT)
        let_moment_pass()
        app.work()


@scenario("postponed")
def shutdown(app: Application) -> None:
    @app.task()
    async def obedient(session: AnySession) -> None:
        await app.write(session, "task")
        app.stop()
        message().raise_if_stopped()

    app.send(obedient)
    app.work(until_stopped=True)


@scenario("failed")
def end_of_grace(app: Application) -> None:
    @app.task()
    async def slow(session: AnySession) -> None:
        await app.write(session, "in time")
        await app.be_interrupted(app.stop)

    app.send(slow)
    app.work(until_stopped=True, grace=0)


@scenario("failed", "failed", needs_hooks=True)
def failure_before_the_commit(app: Application) -> None:
    task = writing(app)
    for observer in ("around: enter", "session: before_commit"):
        app.fail_at(observer)
        app.send(task)
        app.work()


@scenario("succeeded", "succeeded", "succeeded", needs_hooks=True)
def failure_after_the_commit(app: Application) -> None:
    task = writing(app)
    for observer in ("session: after_commit", "around: exit", "second around_run: exit"):
        app.fail_at(observer)
        app.send(task)
        app.work()


@scenario("failed", needs_hooks=True)
def failure_of_hooks(app: Application) -> None:
    app.fail_at("on_failure: first")
    app.fail_at("on_event: failed")
    app.send(writing(app, OSError("once")))
    app.work()


@scenario("postponed")
def unknown_task(app: Application) -> None:
    app.trace.actions["log: WARNING"] = app.stop  # the call is due again in a few seconds
    app.send_unknown()
    app.work()
