"""Random programs of steps have the same effects in a worker that is interrupted as in one direct call.

For other seeds, set QSTORE_TEST_SEEDS=2,3,4.
"""

import os
import random
from contextlib import asynccontextmanager

import pytest

import qstore
from qstore.worker.outcomes import Interrupted, LeaseLost
from tests.tasks.application import message, notes_in
from tests.tasks.test_step_errors import locked
from tests.tasks.workflows import flow_of, run_to_end, state_of, workflow

SEEDS = [int(each) for each in os.environ.get("QSTORE_TEST_SEEDS", "1").split(",")]
PROGRAMS = 8
ERRORS = (KeyError, IndexError, OSError)
CAUGHT = (KeyError, LookupError, OSError, Exception, BaseException)


def block(rng, depth):
    return [statement(rng, depth) for _ in range(rng.randint(1, 3))]


def statement(rng, depth):
    """Return a tuple: the kind of statement, and its parts."""
    simple = ["step"] * 3 + ["failing step"] * 2 * (depth > 0) + ["sleep"] * 2 + ["raise"] * (depth > 1)
    kind = rng.choice(simple + ["loop", "except", "except", "finally", "with"] * (3 - depth) * (depth < 3))
    if kind in simple:
        return kind, rng.choice(ERRORS)
    option = {"except": (rng.choice(CAUGHT), rng.random() < 0.25), "with": rng.random() < 0.5}.get(kind)
    return kind, option, block(rng, depth + 1), block(rng, depth + 1)


class Interpreter:
    """Runs a program. The name of a step is its path. `calls`: the functions of steps that have had their effect."""

    def __init__(self, flow, calls, interrupt):
        self.flow, self.calls, self.interrupt = flow, calls, interrupt

    def effect(self, name, error):
        """Like a real service, a failing step would succeed if it was called again."""
        self.flow.note(name)
        self.interrupt(name)
        self.calls.append(name)
        if error is not None and self.calls.count(name) == 1:
            raise error(name)

    async def step(self, name, error=None):
        await self.flow.run(name, self.effect, name, error)

    @asynccontextmanager
    async def resource(self, path, body, *, suppresses):
        await self.step(f"{path} enter")
        try:
            yield
        except LookupError:
            if not suppresses:
                raise
        finally:
            await self.block(f"{path} exit", body)

    async def block(self, path, statements):
        for number, each in enumerate(statements):
            await self.statement(f"{path}.{number}", *each)

    async def statement(self, path, kind, option, first=(), second=()):
        if kind in ("step", "failing step"):
            await self.step(path, option if kind == "failing step" else None)
        elif kind == "sleep":
            await self.flow.sleep(path, 60)
        elif kind == "raise":
            raise option(path)
        elif kind == "loop":
            for number in range(2):
                await self.block(f"{path} round {number}", first)
        elif kind == "with":
            async with self.resource(path, second, suppresses=option):
                await self.block(path, first)
        else:
            await self.attempt(path, option, first, second)

    async def attempt(self, path, clause, first, second):
        caught, raises_again = clause or ((), False)
        try:
            await self.block(path, first)
        except caught as error:
            await self.block(f"{path} except {error!r}", second)
            if raises_again:
                raise
        finally:
            if clause is None:
                await self.block(f"{path} finally", second)


def run_directly(app, name, program):
    """Return the calls of functions, the rows that a worker would commit, and the error."""
    calls, rows, error = [], [], None
    with app.sessions() as session:
        flow = flow_of(session, is_async=False)
        run, flow.note = flow.run, lambda _text: None

        async def run_and_commit(step, *args):
            await run(step, *args)
            rows.append(step)

        flow.run = run_and_commit
        try:
            run_to_end(Interpreter(flow, calls, lambda _name: None).block(name, program))
        except ERRORS as raised:
            error = f"{type(raised).__name__}: {raised}"
    return calls, rows, error


def interrupter(app, rng):
    """Return a function that interrupts some steps once, before they have an effect outside the database."""
    seen = set()

    def lose_lease():
        app.queue("default").release(message().id)
        return LeaseLost(message().ref)

    def interrupt(name):
        if name not in seen and rng.random() < 0.3:
            seen.add(name)
            make_error = rng.choice([lambda: qstore.Retry(0), Interrupted, locked, lose_lease])
            raise make_error()

    return interrupt


@pytest.mark.parametrize("seed", SEEDS)
def test_an_interrupted_program_has_the_effects_of_a_direct_call(each_app, seed):
    app, expected, calls, sent = each_app, {}, {}, {}
    for number in range(PROGRAMS):
        rng, name = random.Random(f"{seed} {number}"), f"program {number}"
        program, interrupt, calls[name] = block(rng, 0), interrupter(app, rng), []
        expected[name] = run_directly(app, name, program)

        async def body(flow, name=name, program=program, interrupt=interrupt):
            await Interpreter(flow, calls[name], interrupt).block(name, program)

        sent[name] = workflow(app, name=name, retry_on=(), max_attempts=3)(body).send(app.engine)
    for _ in range(200):
        app.drain()
        app.clock.advance(61)
        if not app.waiting():
            break

    with app.sessions() as session:
        rows = notes_in(session)
    for name, call in sent.items():
        status = app.tasks.status(app.engine, call)
        own = [row for row in rows if row.startswith(name + ".")]
        assert (calls[name], own, status.error if status.state == "dead" else None) == expected[name]
        assert state_of(app, call) != "queued"
    assert len(rows) > 2 * PROGRAMS
