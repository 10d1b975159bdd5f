"""Random programs of steps, and the effects that the manual promises for them, computed without qstore."""

from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

from tests.support.workflows import run_to_end

ERRORS = (KeyError, IndexError, OSError)
CAUGHT = (KeyError, LookupError, OSError, Exception, BaseException)


class Step(NamedTuple):
    """Like a real service, a step succeeds after its `failures`. Without `max_attempts`, it has no options."""

    error: type[Exception] = OSError
    failures: int = 0
    max_attempts: int | None = None
    undo: Step | None = None

    def moment(self, name, attempt):
        return Moment("failing" if attempt <= self.failures else "finishing", name, attempt)


def random_program(rng):
    ending = rng.choice([[], [("raise", OSError)], [("step", Step(failures=2, max_attempts=2, undo=Step()))]])
    beginning = [("step", Step(max_attempts=1, undo=Step()))] if rng.random() < 0.7 else []
    return beginning + _block(rng, 0) + ending


def _block(rng, depth):
    return [_statement(rng, depth) for _ in range(rng.randint(1, 3))]


def _statement(rng, depth):
    """Return a tuple: the kind of statement, and its parts."""
    simple = ["step"] * 5 + ["sleep"] * 2 + ["raise"] * (depth > 1)
    kind = rng.choice(
        simple + ["loop", "except", "fallback", "finally", "with"] * (2 - depth) + ["fallback"] * (depth < 3)
    )
    if kind == "step":
        return kind, _step(rng, fails=depth > 0 and rng.random() < 0.25)
    if kind in simple:
        return kind, rng.choice(ERRORS)
    if kind == "fallback":
        return "except", (Exception, False), [("step", _step(rng, fails=rng.random() < 0.7))], _block(rng, depth + 1)
    option = {"except": (rng.choice(CAUGHT), rng.random() < 0.25), "with": rng.random() < 0.5}.get(kind)
    return kind, option, _block(rng, depth + 1), _block(rng, depth + 1)


def _step(rng, *, fails):
    if rng.random() < 0.35:
        return Step(rng.choice(ERRORS), int(fails))
    attempts, undo = rng.randint(1, 3), rng.choice([None, Step(), Step(failures=1)])
    return Step(rng.choice(ERRORS), attempts if fails else rng.randrange(attempts), attempts, undo)


class Interpreter:
    """Runs a program with the `step` and `sleep` of a subclass. The name of a step is its path."""

    def __init__(self, name, program, cancel_at):
        self.name, self.program, self.cancel_at = name, program, cancel_at
        self.effects = []
        """A name for each time that a step or an undo has called its service."""

    async def step(self, name, step):
        raise NotImplementedError

    async def sleep(self, name):
        raise NotImplementedError

    def call_service(self, name, step):
        self.effects.append(name)
        if self.effects.count(name) <= step.failures:
            raise step.error(name)

    async def block(self, path, statements):
        for number, each in enumerate(statements):
            await self._statement(f"{path}.{number}", *each)

    async def _statement(self, path, kind, option, first=(), second=()):
        if kind == "step":
            await self.step(path, option)
        elif kind == "sleep":
            await self.sleep(path)
        elif kind == "raise":
            raise option(path)
        elif kind == "loop":
            for number in range(2):
                await self.block(f"{path} round {number}", first)
        elif kind == "with":
            async with self._resource(path, second, suppresses=option):
                await self.block(path, first)
        else:
            await self._attempt(path, option, first, second)

    @asynccontextmanager
    async def _resource(self, path, body, *, suppresses):
        await self.step(f"{path} enter", Step())
        try:
            yield
        except LookupError:
            if not suppresses:
                raise
        finally:
            await self.block(f"{path} exit", body)

    async def _attempt(self, path, clause, first, second):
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


class Moment(NamedTuple):
    """`kind`: `finishing` or `failing` in an attempt of a step, `retrying` after a failed attempt, or `sleeping`."""

    kind: str
    name: str
    attempt: int = 0


class Undisturbed(Interpreter):
    """One run from the first line to the last. `moments`: when a cancellation would run undos."""

    def __init__(self, name, program, cancel_at=None):
        super().__init__(name, program, cancel_at)
        self.rows, self.moments = [], []
        self.end: tuple[str, str | None] = "succeeded", None
        self._undos, self._has_begun_undoable = [], False
        try:
            run_to_end(self.block(name, program))
        except ERRORS as error:
            self.end = "dead", f"{type(error).__name__}: {error}"
        if self._is_cancelled:
            self.end = "cancelled", None
        if self.end[0] != "succeeded":
            self._undo()

    @property
    def _is_cancelled(self):
        return self.cancel_at in self.moments

    async def step(self, name, step):
        self._has_begun_undoable |= step.undo is not None
        attempts = step.max_attempts or 1
        for attempt in range(1, attempts + 1):
            if self._is_cancelled:
                return
            self._pass(step.moment(name, attempt))
            with suppress(*ERRORS if attempt < attempts else ()):
                self.call_service(name, step)
                break
            self._pass(Moment("retrying", name, attempt))
        self.rows.append(name)
        if step.undo:
            self._undos.append((f"{name} undone", step.undo))

    async def sleep(self, name):
        self._pass(Moment("sleeping", name))

    def _pass(self, moment):
        if self._has_begun_undoable:
            self.moments.append(moment)

    def _undo(self):
        for name, undo in reversed(self._undos):
            self.effects += [name] * (undo.failures + 1)
            self.rows.append(name)
