"""The body of each task. The application runs it with qstore's steps, and the model with steps of its own."""

import re
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import qstore
from qstore import steps

RETRY_DELAY = 30
"""The delay of `Retry`."""

AFTER_COMMIT = "after commit"
"""The key of a counter."""

COMMITS = ("first commit", "second commit", "third commit")
"""The names of the rows that a task can commit, one after the other."""

EARLY_COMMIT = "early commit"
"""The name of the row that a task commits before it waits for its plan."""

ERRORS: dict[str, Callable[[str], Exception]] = {
    "error": OSError,
    "other error": ValueError,
    "reject": qstore.Reject,
    "retry": lambda _: qstore.Retry(RETRY_DELAY),
    "postpone": lambda _: qstore.Retry(RETRY_DELAY, count=False),
}


class Step(NamedTuple):
    """`seconds`: the length of a sleep, or the timeout of a wait.

    `on_error`: whether the task lets an error of the step pass, ignores it, runs another step and raises it again,
    or remembers it, and raises it after the other steps.
    """

    name: str
    kind: Literal["run", "sleep", "wait", "wait_for"] = "run"
    on_error: Literal["raise", "ignore", "alert", "remember"] = "raise"
    seconds: int = 0
    signal: str = ""
    despite_dead: bool = False
    max_attempts: float | None = None
    """Only a step with options has attempts of its own."""
    has_undo: bool = False


@dataclass
class Definition:
    """A task. Its parameters are `number`, which tells sends apart, and `owner`, for groups, limits and filters."""

    name: str
    options: dict[str, Any]
    """Those of `tasks.task`."""
    has_session: bool = False
    steps: Sequence[Step] = ()
    cleans_up: bool = False
    """Whether it has a step in `finally`."""
    commits: bool = False
    """Whether it has not chosen `atomic`, and commits rows. Its last transaction also increments `AFTER_COMMIT`."""
    commits_early: bool = False
    """Whether it begins with a commit, so that a cancellation or the end of its lease can follow a committed write."""

    @property
    def places(self) -> list[str]:
        """Where a plan can raise an error: in the task's own code, or more often in a step."""
        alerts = [f"{step.name} {each}" for step in self.steps if step.on_error == "alert" for each in ("alert", "end")]
        runs = [step.name for step in self.steps if step.kind == "run"]
        undos = [f"undo:{step.name}" for step in self.steps if step.has_undo]
        cleanups = ["before cleanup", "cleanup"] * self.cleans_up
        commits = [*COMMITS, *(f"after {name}" for name in COMMITS)] * self.commits
        return [*runs * 4, *undos * 3, *alerts, *cleanups, *commits, "end"]


class Plan(NamedTuple):
    """What one run does. `token`: the result of its steps, the text of its errors, and its return value.

    `errors`: keys of `ERRORS`, by their place. `lists`: the refs for each `wait_for`.
    `cancels`: an owner whose calls the task cancels at its end. `children`: the task that a step sends, by its name.
    `commits`: the rows that the task commits. `ends_with_commit`: whether it leaves no write to the worker's commit.
    `returns_children`: whether a step returns the ref of its child beside the token.
    `cancelled_in`: the step during which another transaction cancels the call.
    """

    token: int
    errors: Mapping[str, str] = {}
    lists: Mapping[str, Sequence[str]] = {}
    cancels: str | None = None
    children: Mapping[str, Definition] = {}
    commits: Sequence[str] = ()
    ends_with_commit: bool = False
    returns_children: bool = False
    cancelled_in: str | None = None

    def fail_at(self, place: str) -> None:
        if place in self.errors:
            raise ERRORS[self.errors[place]](f"token:{self.token}")


async def perform(task: Definition, plan: Plan, take: Callable[[Step], Awaitable[Any]], seen: dict[str, Any]) -> None:
    """Take the steps of a task. `seen` gets the value or the error of each, by name."""

    async def note(step: Step) -> None:
        try:
            seen[step.name] = await take(step)
        except Exception as error:
            seen[step.name] = describe(error)
            raise

    remembered = []
    try:
        for step in task.steps:
            try:
                await note(step)
            except Exception as error:
                if step.on_error == "remember":
                    remembered.append(error)
                    continue
                if step.on_error == "alert":
                    await note(Step(f"{step.name} alert"))
                    plan.fail_at(f"{step.name} end")
                if step.on_error != "ignore":
                    raise
        if remembered:
            raise remembered[0]
        plan.fail_at("before cleanup")
    finally:
        if task.cleans_up:
            await note(Step("cleanup"))


def describe(error: BaseException) -> str:
    """Return the `brief` of an error, with the name of its public class."""
    classes = steps.NoSignal, qstore.CallFailed, qstore.Reject, type(error)
    return brief(next(each.__name__ for each in classes if isinstance(error, each)), str(error))


def brief(name: str, text: str) -> str:
    """Return what the model predicts of an error: the name of its class, and the token or the ref in its text."""
    return " ".join([name, *re.findall(r"[a-z]+:\d+", text)])


def complete[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that needs no event loop."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("the coroutine waits for an event loop")
