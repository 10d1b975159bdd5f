"""A random history. Each operation acts on the application and on the model, and then the two are compared."""

import json
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import count
from queue import SimpleQueue
from typing import Any

import pytest
from sqlalchemy.orm import Session

import qstore
from tests.life_cycle.application import Release
from tests.life_cycle.choices import DURATIONS, OWNERS, Choices
from tests.life_cycle.database import ORDERED, QUEUES, Database
from tests.life_cycle.model import Model
from tests.life_cycle.records import Call
from tests.life_cycle.rows import Rows
from tests.life_cycle.schedules import Schedules
from tests.life_cycle.workers import Workers

FRACTION = 1 / 32
"""Seconds that each move of the clock adds."""


@dataclass
class Sweep:
    """Whether workers may sweep. They must not need it, except to delete rows."""

    is_on: bool = False


class History:
    """`in_test`: whether `tasks.drain` runs the calls, in place of workers. Without `features`, the seed picks some."""

    def __init__(
        self, database: Database, sweep: Sweep, seed: int, *, in_test: bool = False, features: Sequence[str] = ()
    ) -> None:
        database.empty()
        self.database, self.engine, self.sweep, self.seed = database, database.engine, sweep, seed
        self.random = random = Choices(seed)
        random.choose_features(features)
        self.definitions = random.definitions()
        reports: SimpleQueue[Any] = SimpleQueue()
        is_strict = seed % 3 > 0  # the model does not know `strict_replay`, which must stop no call
        self.releases = [Release("the present code", database, self.definitions, reports, is_strict=is_strict)]
        if "old worker" in random.features and not in_test:
            queues = ("default", "orders") if random.chance(0.6, "queues") else QUEUES
            known = [each for each in self.definitions[random.chance(0.7) :] if each.options["queue"] in queues]
            self.releases.append(Release("old code", database, known, reports, queues))
        self.tasks, self.model = self.releases[0].tasks, Model(database.clock.now, in_test=in_test)
        self.rows = Rows(self.tasks, self.engine, self.model)
        self.tickers = {queue: self.tasks.schedules.periodic(queue) for queue in QUEUES}
        self.numbers = count(1)
        self.drained: set[str] = set()
        """The queues that the present code has drained since the last other operation."""
        self.log = [*map(str, self.definitions), *map(str, self.releases[1:])]
        self.workers = Workers(self.model, self.rows, random, reports, self.log)
        self.schedules = Schedules(self.tasks, self.engine, self.model, random, self.log)

    def play(self, length: int) -> None:
        try:
            self.tick()
            for _ in range(length):
                operations = self._weights()
                [operation] = self.random.choices(list(operations), list(operations.values()))
                if operation != self.drain:
                    self.drained.clear()
                operation()
                self.rows.check()
                if "run-time schedules" in self.random.features:
                    self.schedules.check()
            if "undos" in self.random.features:
                self.rows.check_view_of_steps()
            self._wind_down()
        except BaseException as error:
            error.add_note("\n".join([f"The history of seed {self.seed}:", *self.log]))
            raise
        finally:
            self.workers.stop()

    def _weights(self) -> dict[Callable[[], None], float]:
        model, has = self.model, self.random.features.__contains__
        queued, dead = len(model.having("queued")), len(model.having("dead"))
        is_unfinished = bool(queued or dead or self.workers.slow)
        return {
            self.send: 6 if queued < 6 else 2,
            self.drain: 6 * bool(self._queues_to_drain()),
            self.finish: 1.5 * bool(self.workers.can_finish()),
            self.advance: 3 * bool(model.calls),
            self.signal: 3 if any(call.wait for call in model.having("queued")) else 0.5 * has("steps"),
            self.tick: 2 * any("every" in each.options for each in self.definitions),
            self.pause_schedule: 0.7 * any("every" in each.options for each in self.definitions),
            self.schedule: 3 * has("run-time schedules"),
            self.schedules.change: 2 * bool(self.schedules.expected),
            self.send_due_ticks: 6 * bool(self.schedules.due()),
            self.cancel: (3 if model.runs else 1) * has("cancel") * is_unfinished,
            self.delete: 1 * has("delete") * is_unfinished,
            self.delete_all: 1 * has("delete all") * is_unfinished,
            self.retry: 2 if dead else 0.4 * bool(queued),
            self.pause: (2 if model.paused else 0.7) * has("pause") * (not model.in_test),
            self.pause_task: 2.5 * has("paused tasks") * (not self.workers.slow),
            self.resume_task: 1.5 * bool(model.paused_tasks),
            self.run_sweep: 0.5 * bool(self.rows.awaiting_sweep) * (not model.in_test),
        }

    # The operations

    def send(self) -> None:
        random, task = self.random, self.random.task(self.definitions, self.model)
        how = random.choice(("send", "send", "on", "send_many", "send_on_commit"))
        calls = [self._arguments() for _ in range(random.randint(2, 3) if how == "send_many" else 1)]
        options = random.send_options(task, self.model, is_one_call=how != "send_many")
        commits = random.chance(0.92)
        self.log.append(f"{task.name}.options({options}).{how}({calls}){'' if commits else ', rolled back'}")
        refs: dict[str, Any] = {"after": [each.ref for each in options["after"]]} if "after" in options else {}
        sender = self.tasks[task.name].options(**options | refs)
        with Session(self.engine) as session:
            if how == "send_many":
                results: list[Any] = sender.send_many(session, calls)
            elif how == "on":
                self.releases[0].add_watched_row(session, task.name, calls[0], options | refs)
                results = [None]
            else:
                results = [getattr(sender, how)(session, **calls[0])]
            if not commits:
                return
            session.commit()
        for arguments, sent in zip(calls, results, strict=True):
            call = self.model.send(task, arguments, options)
            assert sent is None or sent.is_new == (not call.ref), f"{sent}, but the earlier call is {call.ref or None}"
            if not call.ref:
                new = {sent.ref} if sent else self.rows.statuses().keys() - self.model.calls.keys()
                assert len(new) == 1, f"expected one new call, found {new}"
                self.model.add(call, new.pop())
            assert sent is None or sent.ref == call.ref
            self.log.append(f"  is {call}")
            if "max_delay" in options and call.due > self.model.now:
                self.rows.check_due(call)

    def drain(self) -> None:
        """With an odd seed, the worker shares its thread with the other queues that are not paused."""
        queue = self.random.choice(self._queues_to_drain())
        release = self.random.choice([each for each in self.releases if queue in each.queues])
        shares_thread = self.seed % 2 and queue not in self.model.paused
        others = [each for each in release.queues if each not in (queue, *self.model.paused)] if shares_thread else []
        self.workers.drain(release, queue, *others)
        if release is self.releases[0]:
            self.drained.add(queue)

    def finish(self) -> None:
        self.workers.finish(self.random.choice(self.workers.can_finish()))

    def advance(self) -> None:
        self._advance(self.random.seconds(self.model))

    def signal(self) -> None:
        name, keep = self.random.choice(self.random.signals), self.random.choice((10, 100, None, None))
        self._signal(name, keep)
        while self.random.chance(0.6, "bursts of signals"):
            self._signal(name, None)

    def _signal(self, name: str, keep: float | None) -> None:
        value = next(self.numbers)
        self.log.append(f"signal({name!r}, {value}, keep={keep})")
        assert self.tasks.signal(self.engine, name, value, keep=keep) == self.model.signal(name, value, keep)

    def tick(self) -> None:
        for queue, tickers in self.tickers.items():
            scheduled = [it for it in self.definitions if it.options["queue"] == queue and "every" in it.options]
            if not scheduled:
                continue
            self.log.append(f"send the ticks of {queue}")
            for ticker in tickers:
                ticker(self.engine)
            for task in scheduled:
                state = self.tasks.localkv(self.engine).get(f"qstore:schedule:{task.name}")
                last = json.loads(state or b"{}")["last_sent"]
                ref = last and f"{last['queue']}:{last['id']}"
                self.model.tick(task, None if ref in self.model.calls else ref)

    def pause_schedule(self) -> None:
        name = self.random.choice([each.name for each in self.definitions if "every" in each.options])
        is_paused = name in self.model.paused_schedules
        pauses = self.random.chance(0.2 if is_paused else 0.7)
        self.log.append(f"{'pause' if pauses else 'resume'} the schedule {name}")
        if pauses:
            assert self.tasks.pause_schedule(self.engine, name) == (not is_paused)
            self.model.paused_schedules.add(name)
        else:
            assert self.tasks.resume_schedule(self.engine, name) == is_paused
            self.model.resume_schedule(name)

    def schedule(self) -> None:
        self.schedules.schedule(self.random.choice(self.definitions), self._arguments())

    def send_due_ticks(self) -> None:
        self.schedules.tick(self.random.choice(self.releases))

    def cancel(self) -> None:
        call = self.random.call(self.model)
        if self.random.chance(0.8):
            self.log.append(f"cancel {call}")
            assert self.tasks.cancel(self.engine, call.ref) == self.model.cancel(call)
            return
        self.log.append(f"cancel_all(task={call.task.name!r})")
        expected = self.model.cancel_all(each for each in self.model.calls.values() if each.task is call.task)
        assert self.tasks.cancel_all(self.engine, task=call.task.name) == expected

    def delete(self) -> None:
        call = self.random.choice(self.model.having("queued", "running", "dead") or [self.random.call(self.model)])
        if call.state == "dead" or call.is_live:
            self.log.append(f"delete {call}")

            def remove(queue: Any) -> object:
                return queue.delete_dead_letters([call.id]) if call.state == "dead" else queue.delete(call.id)

            if self.random.chance(0.75):
                stores = self.tasks.stores
                opener: Any = stores.transport if call.queue == ORDERED else stores.localqueue
                assert remove(opener(self.engine, name=call.queue, clock=self.database.tasks_clock))
                self.model.delete(call)
                return
            self.log.append("  in a program that knows no calls")
            assert remove(self.tasks.call_stores(self.engine).queue(call.queue))
            self.model.delete_unnoticed(call)
            self.rows.awaiting_sweep.add(call.ref)

    def delete_all(self) -> None:
        call = self.random.call(self.model)
        stores = self.tasks.stores
        opener: Any = stores.transport if call.queue == ORDERED else stores.localqueue
        queue = opener(self.engine, name=call.queue, clock=self.database.tasks_clock)
        if call.state == "dead" or call.queue == ORDERED:
            self.log.append(f"delete the dead letters of {call.queue}")
            assert queue.delete_dead_letters() == self.model.delete_all(call.queue, "dead")
        else:
            self.log.append(f"purge {call.queue}")
            assert queue.purge() == self.model.delete_all(call.queue, "queued", "running")

    def retry(self) -> None:
        call = self.random.choice(self.model.having("dead") or self.model.having("queued"))
        if call.state == "dead" and call.steps and self.random.chance(0.6):
            self._retry_steps(call)
            return
        if self.random.chance(0.25):
            self.log.append(f"retry {call}")
            was_dead = call.state == "dead"
            assert self.tasks.retry(self.engine, call.ref) == self.model.retry(call) or not was_dead
            return
        if call.state == "dead" and self.random.chance(0.5):
            self.log.append(f"redrive {call}")
            assert self.tasks.repository(self.engine, call.queue).redrive([call.id]) == 1
            self.model.redrive(call)
            return
        self.log.append(f"retry_all(task={call.task.name!r})")
        self.tasks.retry_all(self.engine, task=call.task.name)
        for each in self.model.calls.values():
            is_planned = each.state == "queued" and each.attempts == 0
            if each.task is call.task and not is_planned:
                self.model.retry(each)

    def _retry_steps(self, call: Call) -> None:
        step = self.random.choice([None, call.task.steps[0].name, self.random.choice(list(call.steps))])
        if step and self.random.chance(0.3):
            self.log.append(f"retry_all(task={call.task.name!r}, from_step={step!r})")
            dead = [each for each in self.model.having("dead") if each.task is call.task]
            expected = sum(self.model.retry_from(each, step) for each in dead)
            assert self.tasks.retry_all(self.engine, task=call.task.name, from_step=step) == expected
            return
        self.log.append(f"retry {call} from {step or 'its failed steps'}")
        result = (self.model.retry_from(call, step) or None) if step else self.model.retry_failed_steps(call)
        with pytest.raises(qstore.InvalidInput) if result is None else nullcontext():
            assert self.tasks.retry(self.engine, call.ref, from_step=step, failed_steps=step is None) == result

    def pause(self) -> None:
        """Pause a queue, or resume it. Not one with a worker, which would notice this by the real time."""
        queue = min(self.model.paused, default=self.random.choice(self.random.queues))
        if all(queue not in each.drain.queues for each in self.workers.slow):
            action = "resume" if queue in self.model.paused else "pause"
            self.log.append(f"{action} {queue}")
            getattr(self.tasks.repository(self.engine, queue), action)()
            self.model.paused ^= {queue}

    def pause_task(self) -> None:
        """Pause a task. No worker may be running, because it would notice this by the real time."""
        name = self.random.choice(self.definitions).name
        self.log.append(f"pause the task {name}")
        self.tasks.pause(self.engine, name)
        self.model.pause_task(name)

    def resume_task(self) -> None:
        name = self.random.choice(sorted(self.model.paused_tasks))
        self.log.append(f"resume the task {name}")
        assert self.tasks.resume(self.engine, name)
        self.model.resume_task(name)

    def run_sweep(self) -> None:
        self.log.append("with the sweep:")
        self.sweep.is_on = True
        try:
            self.workers.drain(self.releases[0], "default", is_calm=True)
        finally:
            self.sweep.is_on = False
        self.rows.check_swept()

    # The end

    def _wind_down(self) -> None:
        """Let all calls end without the sweep. Then it must remove whatever is left."""
        model = self.model
        self.log.append("the end:")
        self.drained.clear()
        while model.paused:
            self.pause()
        while model.paused_tasks:
            self.resume_task()
        for _ in range(100):
            while ready := self.workers.can_finish():
                self.workers.finish(ready[0], is_calm=True)
            for call in filter(model.needs_operator, model.having("queued", "dead")):
                self.log.append(f"cancel {call}")
                assert self.tasks.cancel(self.engine, call.ref) == model.cancel(call)
            if not (queues := self._queues_to_drain()):
                break
            self._advance(2 * max(DURATIONS))
            for queue in queues[:1] if model.in_test else queues:
                self.workers.drain(self.releases[0], queue, is_calm=True)
                self.rows.check()
        assert not model.having("queued", "running", "dead"), "calls do not end"
        self._advance(max(DURATIONS) + 3600)  # an expired signal stays for an hour
        self.model.in_test = False
        self.run_sweep()
        self.rows.check()
        self.rows.check_end()

    def _queues_to_drain(self) -> list[str]:
        return sorted({call.queue for call in self.model.having("queued")} - self.drained)

    def _advance(self, seconds: float) -> None:
        self.log.append(f"{seconds} s pass")
        self.database.clock.advance(seconds + FRACTION)
        self.model.advance(seconds + FRACTION)

    def _arguments(self) -> dict[str, Any]:
        return {"number": next(self.numbers), "owner": self.random.choice(OWNERS)}
