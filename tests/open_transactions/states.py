"""The states in which a transaction can find a call. A new state is one entry of `STATES`."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import qstore
from tests.open_transactions.application import QUEUES, until


async def succeed(run):
    pass


async def die(run):
    if run.number == 1:
        raise qstore.Reject("the first run")


async def retry_later(run):
    if run.number == 1:
        raise qstore.Retry(delay=3600)


async def sleep(run):
    if run.number == 1 or not run.app.has_written.is_set():
        await run.step("sleep", f"sleep {run.number}", 1)


async def wait_for_signal(run):
    await run.step("wait", "signal", run.name, timeout=3600)


async def outlast_transaction(run):
    await run.wait(run.app.has_ended)


async def succeed_meanwhile(run):
    await run.wait(run.app.has_written)


async def fail_meanwhile(run):
    await run.wait(run.app.has_written)
    fail_once(run)


async def step_meanwhile(run):
    await run.wait(run.app.has_written)
    await run.take_effect_in_step()


async def commit_meanwhile(run):
    await run.wait(run.app.has_written)
    await run.commit_effect()


async def succeed_after_commit(run):
    await run.commit_effect()
    await run.wait(run.app.has_written)


async def park_meanwhile(run):
    await run.wait(run.app.has_written)
    await run.step("sleep", "sleep", 0.5)


async def retry_step_later(run):
    await run.step_with("flaky", partial(fail_once, run), retry_delay=3600)


async def retry_step_meanwhile(run):
    await run.wait(run.app.has_written)
    await run.step_with("flaky", partial(fail_once, run))


def fail_once(run):
    if run.number == 1:
        raise ConnectionError("the first run")


def with_undo(script):
    async def book_first(run):
        await run.book()
        await script(run)

    return book_first


def has_booked(app, call):
    return any(step.finished_at for step in app.tasks.steps(app.engine, call.ref))


def has_committed(app, call):
    return (call.name, "old") in app.committed_effects()


def is_dead(app, call):
    return app.status(call).state == "dead"


def start_again(app, call):
    until("the call is dead", lambda: not is_dead(app, call))
    assert app.tasks.retry(app.engine, call.ref, from_step="book"), call.name


def has_started(app, call):
    return app.runs[call.name] > 0


def has_failed(app, call):
    return app.status(call).error is not None


def is_parked(app, call):
    return app.status(call).waits_for is not None


def retry(app, call):
    assert app.tasks.retry_all(app.engine, arguments={"name": call.name, "version": "old"}) == 1, call.name


def signal(app, call):
    app.tasks.signal(app.engine, call.name)


def resume(app, call):
    app.tasks.resume(app.engine, call.task)


@dataclass
class State:
    script: Callable
    is_reached: Callable = lambda app, call: True
    task: str = "atomic"
    runs: int | None = 1
    """How often an undisturbed call starts, if that is certain."""
    free: Callable | None = None
    """Lets a call go on that would stay in this state."""
    behind: Callable | None = None
    """Takes a running call that ends during the transaction, and returns the options with which to wait for it."""
    queues: tuple = QUEUES


STATES = {
    "ready": State(succeed),
    "dead": State(die, has_failed, runs=2, free=retry),
    "delayed": State(retry_later, has_failed, runs=2, free=retry),
    "sleeping": State(sleep, has_started, "workflow", runs=None),
    "waiting": State(wait_for_signal, is_parked, "workflow", runs=None, free=signal),
    "running": State(outlast_transaction, has_started),
    "succeeding": State(succeed_meanwhile, has_started),
    "succeeding without a session": State(succeed_meanwhile, has_started, "bare"),
    "failing": State(fail_meanwhile, has_started, runs=2),
    "committing": State(commit_meanwhile, has_started),
    "succeeding after a commit": State(succeed_after_commit, has_committed),
    "ending a step": State(step_meanwhile, has_started, "workflow"),
    "parking": State(park_meanwhile, has_started, "workflow", runs=None),
    "delayed in a step": State(retry_step_later, has_failed, "workflow", runs=2, free=retry),
    "failing in a step": State(retry_step_meanwhile, has_started, "workflow", runs=2),
    "waiting with an undo": State(with_undo(wait_for_signal), is_parked, "workflow", runs=None, free=signal),
    "succeeding with an undo": State(with_undo(succeed_meanwhile), has_booked, "workflow", runs=None),
    "undone": State(with_undo(die), is_dead, "workflow", runs=None, free=start_again),
    "limited": State(succeed, is_parked, "limited", behind=lambda first: {}),
    "paused": State(succeed, is_parked, "paused", free=resume),
    "later in its group": State(succeed, task="grouped", behind=lambda first: {}, queues=("ordered",)),
    "dependent": State(succeed, is_parked, behind=lambda first: {"after": first.ref}, queues=("plain",)),
}

DEAD = frozenset({"dead", "undone"})
DELAYED = frozenset({"delayed", "delayed in a step"})
WAITING = frozenset({"waiting", "waiting with an undo"})
WITH_UNDO = frozenset({"waiting with an undo", "succeeding with an undo"})
COMMITTED = frozenset({"succeeding after a commit"})
"""States in which the effect of a call is stored, so that it stays however the call ends."""

RESTING = (*DEAD, *DELAYED, *WAITING, "sleeping", "ready")
"""States that need no running worker. The transaction touches these calls before the worker starts."""
