"""The schedules that a history makes at run time: their model, and the operations on them."""

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import pytest
from sqlalchemy import Engine, select
from sqlalchemy.orm import Session

import qstore
from tests.life_cycle.application import TICK, Release
from tests.life_cycle.choices import Choices
from tests.life_cycle.model import Model
from tests.life_cycle.records import Call
from tests.life_cycle.workflow import Definition

KEYS = ("user:1", "user:10", "team")

TIMETABLES: dict[int, dict[str, Any]] = {
    20: {"every": 20},
    TICK: {"cron": "* * * * *", "timezone": "Asia/Kolkata"},
    100: {"every": 100},
}
"""By the seconds between their ticks."""


@dataclass
class Schedule:
    task: Definition
    period: int
    arguments: dict[str, Any]
    next_tick: float | None = None
    last_tick: float | None = None
    last_call: Call | None = None

    def begin_after(self, now: float) -> None:
        self.next_tick = (now // self.period + 1) * self.period

    def fields(self) -> tuple[object, ...]:
        times = (each and datetime.fromtimestamp(each, UTC) for each in (self.next_tick, self.last_tick))
        return self.arguments, self.next_tick is None, *times, self.last_call and self.last_call.ref


class Schedules:
    def __init__(self, tasks: qstore.Tasks, engine: Engine, model: Model, random: Choices, log: list[str]) -> None:
        self.tasks, self.engine, self.model, self.random, self.log = tasks, engine, model, random, log
        self.expected: dict[tuple[str, str], Schedule] = {}

    def due(self) -> dict[tuple[str, str], Schedule]:
        return {id: it for id, it in self.expected.items() if it.next_tick and it.next_tick <= self.model.now}

    def schedule(self, task: Definition, arguments: dict[str, Any]) -> None:
        key, period, commits = self.random.choice(KEYS), self.random.choice(list(TIMETABLES)), self.random.chance(0.9)
        self.log.append(f"{task.name}.schedule({key!r}, {period} s, {arguments}){'' if commits else ', rolled back'}")
        with Session(self.engine) as session:
            status = self.tasks[task.name].schedule(session, key, arguments=arguments, **TIMETABLES[period])
            if not commits:
                return
            session.commit()
        is_new = (task.name, key) not in self.expected
        schedule = self.expected.setdefault((task.name, key), Schedule(task, period, arguments))
        schedule.period, schedule.arguments = period, arguments
        if is_new or (schedule.next_tick and schedule.next_tick > self.model.now):
            schedule.begin_after(self.model.now)
        assert _fields(status) == schedule.fields()

    def change(self) -> None:
        name, key = self.random.choice(list(self.expected))
        key = key if self.random.chance(0.85) else self.random.choice(KEYS)
        task, schedule = self.tasks[name], self.expected.get((name, key))
        is_paused = schedule is not None and schedule.next_tick is None
        action = self.random.choice(["pause", "run", "remove", "remove all"] + ["resume"] * (1 + 4 * is_paused))
        self.log.append(f"{action}: the schedule {key!r} of {name}")
        if action == "pause":
            assert task.pause_schedule(self.engine, key) == (schedule is not None and not is_paused)
            if schedule:
                schedule.next_tick = None
        elif action == "resume":
            assert task.resume_schedule(self.engine, key) == is_paused
            if schedule and is_paused:
                schedule.begin_after(self.model.now)
        elif action == "remove":
            assert task.unschedule(self.engine, key) == (self.expected.pop((name, key), None) is not None)
        elif action == "remove all":
            kept = {id: each for id, each in self.expected.items() if not id[1].startswith(key)}
            assert self.tasks.unschedule_all(self.engine, prefix=key) == len(self.expected) - len(kept)
            self.expected = kept
        elif schedule:
            self.model.add(
                self.model.send(schedule.task, schedule.arguments, {}), task.run_schedule(self.engine, key).ref
            )
        else:
            with pytest.raises(qstore.InvalidInput):
                task.run_schedule(self.engine, key)

    def tick(self, release: Release) -> None:
        """Let a release send the due ticks. Those of the tasks that it lacks stay due."""
        self.log.append(f"{release.name} sends the ticks of {list(self.due())}")
        release.send_due_ticks()
        refs = {(each.task, each.key): each.last_call for each in self.tasks.find_schedules(self.engine)}
        now = self.model.now
        for id, schedule in self.due().items():
            if schedule.task.name not in release.tasks:
                continue
            ref = None if refs[id] in self.model.calls else refs[id]
            schedule.last_call = self.model.due_tick(schedule.task, schedule.arguments, schedule.last_call, ref)
            schedule.last_tick = max(schedule.next_tick or 0, now // schedule.period * schedule.period)
            schedule.begin_after(now)

    def check(self) -> None:
        expected = [(id, self.expected[id].fields()) for id in sorted(self.expected)]
        found = [((each.task, each.key), _fields(each)) for each in self.tasks.find_schedules(self.engine)]
        assert found == expected, f"the schedules are {found}, expected {expected}"
        with Session(self.engine) as session:
            rows = {(each.task, each.key): _fields(each) for each in session.scalars(select(self.tasks.Schedule))}
            keys = [key for key in session.scalars(select(self.tasks.stores.KvEntry.key)) if key.endswith(KEYS)]
        assert rows == dict(expected), f"tasks.Schedule has {rows}, expected {expected}"
        assert len(keys) == sum(2 if each.next_tick else 1 for each in self.expected.values()), keys


def _fields(status: Any) -> tuple[object, ...]:
    return status.arguments, status.is_paused, status.next_tick, status.last_tick, status.last_call
