"""Random workflows with retries, fallbacks and undos have the effects of one run, however a worker is disturbed.

Two in three have `strict_replay`, which must stop none of them. For other seeds, pass `--seed`.
"""

import asyncio
import random

import pytest
from sqlalchemy.util import await_only

import qstore
from qstore import steps
from qstore.worker.outcomes import Interrupted, LeaseLost
from tests.support.application import Note, message, notes_in
from tests.support.marks import POSTGRESQL, exhaustive
from tests.support.seeds import seed_of
from tests.support.workflows import drain_in, in_session, workflow
from tests.tasks.defining import locked
from tests.tasks.generated_workflows import ERRORS, Interpreter, Moment, Undisturbed, random_program

pytestmark = pytest.mark.slow


SEEDS = [seed_of(1)]
PROGRAMS = 24
DELAY = 60


class Disturbed(Interpreter):
    """Sends a program as a call. Some attempts of its steps and undos are interrupted before they reach the service."""

    def __init__(self, app, rng, name, program, cancel_at, *, is_strict):
        super().__init__(name, program, cancel_at)
        self.app, self.rng, self.interrupted, self.cancellations = app, rng, set(), []
        task = workflow(app, name=name, retry_on=(), max_attempts=10, strict_replay=is_strict)(self._run)
        self.call = task.send(app.engine)

    async def _run(self, flow):
        self.flow = flow
        await self.block(self.name, self.program)

    async def step(self, name, step):
        if step.max_attempts is None:
            await self.flow.run(name, self._work, name, step)
            return
        undo = step.undo and (lambda result: self._work(f"{result} undone", step.undo))
        options = steps.options(max_attempts=step.max_attempts, retry_delay=DELAY, retry_on=ERRORS, undo=undo)
        if self.app.is_async:
            await options.run_async(name, self._work, name, step)
        else:
            options.run(name, self._work, name, step)

    async def sleep(self, name):
        await self.flow.sleep(name, DELAY)

    def _work(self, name, step):
        qstore.current_session().add(Note(text=name))
        moment = step.moment(name, self.effects.count(name) + 1)
        if moment not in self.interrupted and self.rng.random() < 0.3:
            self.interrupted.add(moment)
            make_error = self.rng.choice([lambda: qstore.Retry(0), Interrupted, locked, self._crash])
            raise make_error()
        if moment == self.cancel_at:
            self._from_outside(self._cancel)
        self.call_service(name, step)
        return name

    def _crash(self):
        """Like a killed worker, the run stores nothing more, and its message is delivered again."""
        self._from_outside(self.app.queue("default").release, message().id)
        return LeaseLost(message().ref)

    def _from_outside(self, write, *args):
        """A write must not block the event loop, in which the worker can hold SQLite's write lock."""
        return await_only(asyncio.to_thread(write, *args)) if self.app.is_async else write(*args)

    def _cancel(self):
        self.cancel_at = None
        self.cancellations = [self.app.tasks.cancel(self.app.engine, self.call) for _ in range(2)]

    def cancel_if_waiting(self):
        match self.cancel_at:
            case Moment("retrying", name, attempt) if self.effects.count(name) == attempt:
                self._cancel()
            case Moment("sleeping", name):
                if any(each.name == name for each in self.app.tasks.steps(self.app.engine, self.call)):
                    self._cancel()


@pytest.mark.exhaustive_if(each_app="async postgresql")
@pytest.mark.parametrize("seed", SEEDS)
def test_a_disturbed_workflow_has_the_effects_of_one_undisturbed_run(each_app, seed):
    app, runs = each_app, {}
    for number in range(PROGRAMS):
        rng, name = random.Random(f"{seed} {number}"), f"program {number}"
        program, kind = (
            random_program(rng),
            ("finishing", "retrying", "sleeping", None, "failing", None, "finishing")[number % 7],
        )
        moments = [each for each in Undisturbed(name, program).moments if each.kind == kind]
        cancel_at = rng.choice(moments[: (len(moments) + 1) // 2] or [None])  # early, so that further steps follow
        run = Disturbed(app, rng, name, program, cancel_at, is_strict=number % 3 > 0)
        runs[run] = Undisturbed(name, program, cancel_at)
    for _ in range(200):
        app.drain()
        for run in runs:
            run.cancel_if_waiting()
        app.clock.advance(DELAY + 1)
        if not app.waiting():
            break

    rows = app.notes()
    for run, expected in runs.items():
        status = app.tasks.status(app.engine, run.call)
        assert run.effects == expected.effects, (status, expected.cancel_at)
        assert [row for row in rows if row.startswith(run.name + ".")] == expected.rows
        assert (status.state, status.error if status.state == "dead" else None) == expected.end
        assert run.cancellations == ([True, False] if expected.cancel_at else [])
    assert any(row.endswith("undone") for row in rows)


class InTest(Disturbed):
    """Runs a program without disturbances."""

    def _work(self, name, step):
        qstore.current_session().add(Note(text=name))
        self.call_service(name, step)
        return name


def result_of_drain(app, name, program, *, replay):
    """Return the effects, the rows and the error of a program that `tasks.drain` runs. The session is rolled back."""
    run = InTest(app.next_release(), None, name, program, None, is_strict=True)
    errors = []

    def drain(session):
        try:
            drain_in(run.app, session, replay=replay)
        except ERRORS as error:
            errors.append(repr(error))
        return notes_in(session.sync_session if app.is_async else session)

    rows = in_session(run.app, drain)
    app.queue("default").delete(run.call.id)
    return run.effects, rows, errors


@pytest.mark.parametrize("each_app", ["sqlite", "async sqlite", exhaustive(POSTGRESQL)], indirect=True)
@pytest.mark.parametrize("seed", SEEDS)
def test_a_workflow_has_the_same_results_in_a_test_with_replays(each_app, seed):
    for number in range(PROGRAMS):
        name = f"program {number}"
        program = random_program(random.Random(f"{seed} {number}"))

        without = result_of_drain(each_app, name, program, replay=False)

        assert result_of_drain(each_app, name, program, replay=True) == without
        assert without[0] == Undisturbed(name, program).effects[: len(without[0])]
