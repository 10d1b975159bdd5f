"""Random tasks, options of sends, and plans of runs."""

import math
from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import dropwhile
from random import Random
from typing import Any

import qstore
from tests.life_cycle.application import TICK
from tests.life_cycle.database import DAY, ORDERED, QUEUES
from tests.life_cycle.model import LONGEST_POSTPONEMENT, Model
from tests.life_cycle.records import Call, Code
from tests.life_cycle.workflow import COMMITS, ERRORS, Definition, Plan, Step

FEATURES = (
    *("limit", "steps", "expires", "unique", "after", "delay", "queues", "schedule", "failures", "slow tasks"),
    *("cancel", "delete", "pause", "old worker", "workflows", "debounce", "undos", "run-time schedules"),
    *("paused tasks", "commits", "children", "cancel in a step", "delete all", "bursts of signals"),
)

OWNERS, SIGNALS = ("ada", "ada", "bob"), ("paid", "packed")

DURATIONS = (20, 40, 100)
"""Seconds. Each move of the clock has a fraction, so it never stops exactly where a duration ends."""


def growing_delay(attempt: int) -> int:
    return DURATIONS[min(attempt, len(DURATIONS)) - 1]


class Choices(Random):
    """Each history has only some of the features, so that these meet often."""

    def choose_features(self, given: Sequence[str]) -> None:
        self.features = given or self.sample(FEATURES, self.randint(6, 11))
        self.queues = QUEUES if "queues" in self.features else (self.choice(("default", "default", ORDERED)),)
        self.signals = SIGNALS[:1] if "bursts of signals" in self.features else SIGNALS

    def chance(self, probability: float, feature: str | None = None) -> bool:
        return (feature is None or feature in self.features) and self.random() < probability

    def definitions(self) -> list[Definition]:
        shared = self._limit("shared")
        names = ("first", "second", "third")[: self.randint(2, 3)]
        self._definitions = [self._definition(name, shared) for name in names]
        return self._definitions

    def _definition(self, name: str, shared: qstore.Limit) -> Definition:
        has_steps = self.chance(0.7, "steps") or self.chance(0.8, "workflows") or self.chance(0.8, "undos")
        steps = [
            self._step(f"step {each}") for each in range(self.randint(1, 3 + ("undos" in self.features)) * has_steps)
        ]
        options: dict[str, Any] = {
            "queue": self.choice(self.queues),
            "atomic": not steps and self.chance(0.6),
            "max_attempts": self.choice((1, 2, 3, None)),
            "retry_delay": self.choice((0, *DURATIONS, growing_delay)),
        }
        if options["queue"] == ORDERED and self.chance(0.8):
            options["group"] = "owner"
        if self.chance(0.3):
            options["retry_on"] = OSError
        if self.chance(0.3):
            options["keep_result"] = 86_400
        if self.chance(0.2):
            options["keep_arguments"] = False
        if self.chance(0.5, "expires"):
            options["expires"] = self.choice(DURATIONS)
        if self.chance(0.8, "limit"):
            options["limit"] = self.sample([shared, self._limit(None)], self.choice((1, 1, 2)))
        if self.chance(0.5, "schedule"):
            options["every"] = TICK
        if not steps and self.chance(0.7, "commits"):
            del options["atomic"]
            options["max_attempts"] = self.randint(1, 3)
            return Definition(name, options, has_session=True, commits=True, commits_early=self.chance(0.4))
        cleans_up = has_steps and self.chance(0.35, "workflows")
        return Definition(name, options, has_session=self.chance(0.6), steps=steps, cleans_up=cleans_up)

    def _limit(self, name: str | None) -> qstore.Limit:
        at_once, rate = self.choice(((1, None), (1, None), (2, None), (None, 1), (None, 2), (1, 2)))
        return qstore.Limit(at_once, rate, self.choice(DURATIONS), self.choice((None, "owner")), name)

    def _step(self, name: str) -> Step:
        step, seconds = (
            Step(name, on_error=self.choice(("raise", "ignore", "alert", "remember"))),
            self.choice(DURATIONS),
        )
        if self.chance(0.6, "bursts of signals"):  # only a call with several waits can miss a signal
            return step._replace(kind="wait", seconds=4 * seconds, signal=self.choice(self.signals))
        if self.chance(0.55, "undos"):
            return step._replace(max_attempts=self.randint(1, 3), has_undo=self.chance(0.75))
        if self.chance(0.25, "workflows"):
            return step._replace(kind="wait_for", despite_dead=self.chance(0.4))
        if self.chance(0.5, "steps"):
            wait = step._replace(kind="wait", seconds=2 * seconds, signal=self.choice(self.signals))
            return self.choice((Step(name, "sleep", seconds=seconds), wait, wait))
        return step

    def task(self, definitions: list[Definition], model: Model) -> Definition:
        """Return the task of a send, often one whose call has a key."""
        with_key = [call.task for call in model.having("queued") if call.unique]
        return self.choice(with_key if with_key and self.chance(0.5) else definitions)

    def send_options(self, task: Definition, model: Model, *, is_one_call: bool) -> dict[str, Any]:
        """Return the arguments of `options`. Those of `after` are calls of the model."""
        options: dict[str, Any] = {}
        if self.chance(0.25, "queues"):
            options["queue"] = self.choice(QUEUES)
        if self.chance(0.3, "expires"):
            options["expires"] = self.choice(DURATIONS) if self.chance(0.7) else self._time(model)
        if is_one_call and self.chance(0.65, "unique"):
            options["unique"] = self.choice(("page", "page", "page", "other page"))
            options |= self.choice(({}, {}, {"replace": True}, {"replace": True}, {"unique_for": 40}))
        if options.get("queue", task.options["queue"]) == ORDERED:
            return options | ({"group": self.choice(OWNERS)} if self.chance(0.2) else {})
        is_delayed = any(call.task is task and call.unique and call.due > model.now for call in model.having("queued"))
        if is_one_call and "unique_for" not in options and self.chance(0.8 if is_delayed else 0.4, "debounce"):
            delay, more = self.choice(DURATIONS), self.choice((0, *DURATIONS))
            return options | {"unique": "page", "replace": True, "delay": delay, "max_delay": delay + more}
        if self.chance(0.4, "delay"):
            options |= {"delay": self.choice(DURATIONS)} if self.chance(0.7) else {"at": self._time(model)}
        if "unique" not in options and model.calls and self.chance(0.55, "after"):
            options["after"] = [self.call(model) for _ in range(self.randint(1, 3))]
            options["despite_dead"] = self.chance(0.3)
            if self.chance(0.5):
                options["despite_cancelled"] = self.chance(0.5)
        return options

    def _time(self, model: Model) -> datetime:
        return datetime.fromtimestamp(model.now + self.choice((-10, *DURATIONS)), UTC)

    def call(self, model: Model) -> Call:
        """Return a call, usually one that has not ended."""
        if model.having("running") and self.chance(0.5):
            return self.choice(model.having("running"))
        unfinished = model.having("queued", "running", "dead")
        return self.choice(unfinished if unfinished and self.chance(0.9) else list(model.calls.values()))

    def seconds(self, model: Model) -> float:
        """Return how far the clock moves. Often it only just passes a deadline, or another time that matters."""
        times = [time for call in model.having("queued") for time in (call.deadline, call.deadline, call.due)]
        times += [run.lease_end for run in model.runs]
        if model.now % DAY < DAY / 2:  # a history must not outlast the day for which ended calls are known
            times += [call.unread_since + LONGEST_POSTPONEMENT for call in model.having("queued")]
        ahead = [time - model.now for time in times if model.now < time < math.inf]
        if ahead and self.chance(0.6):
            return 10 * math.ceil(self.choice(ahead) / 10)
        return self.choice((10, 10, *DURATIONS))

    def plan(self, call: Call, token: int, model: Model, code: Code, *, is_calm: bool, may_cancel: bool) -> Plan:
        task, waits = call.task, [step for step in call.task.steps if step.kind == "wait_for"]
        plan = Plan(token, lists={step.name: self._list(call, step, model, code) for step in waits})
        if task.commits:
            plan = plan._replace(commits=COMMITS[: self.randint(0, len(COMMITS))], ends_with_commit=self.chance(0.4))
        if is_calm:
            return plan
        if (waits or self.chance(0.7, "children")) and task.has_session and call.sent_by is None:
            known = [each for each in self._definitions if each.name in code.tasks]
            senders = [step for step in task.steps if step.kind == "run"]
            plan = plan._replace(children={step.name: self.choice(known) for step in senders if self.chance(0.6)})
            plan = plan._replace(returns_children=self.chance(0.6))
        can_be_cancelled = may_cancel and not model.in_test and set(code.queues) == set(QUEUES)
        if can_be_cancelled and self.chance(0.4, "cancel in a step"):
            plan = plan._replace(cancelled_in=self._step_that_outlasts_cancel(task))
        if self.chance(0.45, "failures") or (
            task.steps and (self.chance(0.6, "workflows") or self.chance(0.5, "undos"))
        ):
            ahead = [each for each in task.places if each not in call.steps or call.steps[each].runs_again]
            places = self.choices(ahead, k=self.randint(1, 3))
            return plan._replace(errors={each: self.choice(["error"] * 3 + [*ERRORS]) for each in places})
        if may_cancel and not (call.must_undo or plan.cancelled_in) and task.has_session and self.chance(0.1, "cancel"):
            return plan._replace(cancels=self.choice(OWNERS))
        return plan

    def _step_that_outlasts_cancel(self, task: Definition) -> str | None:
        """Return a step that commits even after a cancellation: the first with an undo, or a later one."""
        later = dropwhile(lambda step: not step.has_undo, task.steps)
        names = [step.name for step in later if step.kind == "run"]
        return self.choice(names) if names else None

    def _list(self, call: Call, step: Step, model: Model, code: Code) -> list[str]:
        """Return the refs for a `wait_for`. `tasks.drain` does not report when it drops a call, so it gets no such."""
        if step.name in call.steps:
            return [each.ref for each in call.steps[step.name].calls]
        calls = [self.call(model) for _ in range(self.randint(2, 4))]
        children = [each for each in model.calls.values() if each.sent_by is call]
        if step.despite_dead:  # whether the call still waits for a dead child depends on when a worker has looked
            calls = [each for each in calls if each not in children]
        else:
            calls += children
        calls = [each for each in calls if each.outcome.queue in code.queues and each.queue in code.queues]
        calls = [each for each in calls if not (each is call or each.shares_group(call)) or self.chance(0.05)]
        return [each.ref for each in calls if not (model.in_test and model.may_be_dropped(each))]
