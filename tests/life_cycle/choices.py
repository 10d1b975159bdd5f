"""Random tasks, options of sends, and plans of runs."""

import math
from datetime import UTC, datetime
from random import Random
from typing import Any

import qstore
from tests.life_cycle.application import ERRORS, TICK, Definition, Plan, Step
from tests.life_cycle.database import DAY, ORDERED, QUEUES
from tests.life_cycle.model import LONGEST_POSTPONEMENT, Model
from tests.life_cycle.records import Call

FEATURES = (
    *("limit", "steps", "expires", "unique", "after", "delay", "queues", "schedule", "failures", "slow tasks"),
    *("cancel", "delete", "pause", "old worker"),
)

OWNERS, SIGNALS = ("ada", "ada", "bob"), ("paid", "packed")

DURATIONS = (20, 40, 100)
"""Seconds. Each move of the clock has a fraction, so it never stops exactly where a duration ends."""


class Choices(Random):
    """Each history has only some of the features, so that these meet often."""

    def choose_features(self) -> None:
        self.features = self.sample(FEATURES, self.randint(6, 11))
        self.queues = QUEUES if "queues" in self.features else (self.choice(("default", "default", ORDERED)),)

    def chance(self, probability: float, feature: str | None = None) -> bool:
        return (feature is None or feature in self.features) and self.random() < probability

    def definitions(self) -> list[Definition]:
        shared = self._limit("shared")
        return [self._definition(name, shared) for name in ("first", "second", "third")[: self.randint(2, 3)]]

    def _definition(self, name: str, shared: qstore.Limit) -> Definition:
        steps = [self._step(f"step {each}") for each in range(self.randint(1, 3) * self.chance(0.7, "steps"))]
        options: dict[str, Any] = {
            "queue": self.choice(self.queues),
            "atomic": not steps and self.chance(0.6),
            "max_attempts": self.choice((1, 2, 3, None)),
            "retry_delay": self.choice((0, *DURATIONS)),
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
        return Definition(name, options, has_session=self.chance(0.6), steps=steps)

    def _limit(self, name: str | None) -> qstore.Limit:
        at_once, rate = self.choice(((1, None), (1, None), (2, None), (None, 1), (None, 2), (1, 2)))
        return qstore.Limit(at_once, rate, self.choice(DURATIONS), self.choice((None, "owner")), name)

    def _step(self, name: str) -> Step:
        seconds = self.choice(DURATIONS)
        wait = Step(name, "wait", 2 * seconds, self.choice(SIGNALS), catches=self.chance(0.5))
        return self.choice((Step(name, "run"), Step(name, "sleep", seconds), wait))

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
        if self.chance(0.4, "delay"):
            options |= {"delay": self.choice(DURATIONS)} if self.chance(0.7) else {"at": self._time(model)}
        if "unique" not in options and model.calls and self.chance(0.55, "after"):
            options["after"] = [self.call(model) for _ in range(self.randint(1, 3))]
            options["despite_dead"] = self.chance(0.3)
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

    def plan(self, task: Definition, token: int, *, may_cancel: bool) -> Plan:
        if self.chance(0.45, "failures"):
            return Plan(
                token, self.choice(["error", *ERRORS]), self.choice([None, *(step.name for step in task.steps)])
            )
        if may_cancel and task.has_session and self.chance(0.1, "cancel"):
            return Plan(token, cancels=self.choice(OWNERS))
        return Plan(token)
