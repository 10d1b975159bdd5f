"""The workers of a history. They get a plan for each run, and the model learns all that they do."""

from collections import Counter
from contextlib import suppress
from itertools import count
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple

import pytest

from tests.life_cycle.application import Ended, Release, Started
from tests.life_cycle.choices import Choices
from tests.life_cycle.database import QUEUES
from tests.life_cycle.draining import Delivered, Drain, Drained
from tests.life_cycle.model import Model
from tests.life_cycle.records import Code, Run
from tests.life_cycle.rows import Rows
from tests.life_cycle.workflow import Plan

MOST_IDLE_DELIVERIES = 3
"""How often one drain may deliver a call between two of its runs."""

BEFORE_PREFETCH = 10
"""After more deliveries, a worker can claim messages in advance, depending on the real time that they took."""

PATIENCE = 60
"""Real seconds after which a worker that reports nothing counts as hanging."""


class Slow(NamedTuple):
    """A task that goes on running during later operations. Its worker does nothing else."""

    drain: Drain
    started: Started
    run: Run


class Workers:
    """Only one of them acts at a time. Each of the others has a slow task, which waits for its plan."""

    def __init__(self, model: Model, rows: Rows, random: Choices, reports: SimpleQueue[Any], log: list[str]) -> None:
        self.model, self.rows, self.random, self.reports, self.log = model, rows, random, reports, log
        self.slow: list[Slow] = []
        self._drains: list[Drain] = []
        self._tokens = count(1001)

    def drain(self, release: Release, *queues: str, is_calm: bool = False) -> None:
        """`is_calm`: whether all tasks succeed at once."""
        in_test = self.model.in_test
        time_out = self.model.times_out = in_test and self.random.chance(0.5)
        self.log.append(f"tasks.drain({time_out=})" if in_test else f"{release.name} drains {', '.join(queues)}")
        self._drains.append(drain := Drain(release, () if in_test else queues, time_out=time_out))
        self._follow(drain, is_calm=is_calm)

    def finish(self, slow: Slow, *, is_calm: bool = False) -> None:
        self.slow.remove(slow)
        self.log.append(f"the slow run of {slow.run.call} goes on")
        self._let_run(*slow, is_calm=is_calm)
        self._follow(slow.drain, is_calm=is_calm)

    def can_finish(self) -> list[Slow]:
        """A task whose lease has expired goes on until another worker has had its call."""
        return [each for each in self.slow if not each.run.can_ack_late]

    def _follow(self, drain: Drain, *, is_calm: bool) -> None:
        """Tell the model what a worker does, until it has drained its queue or is busy with a slow task."""
        model, idle_deliveries, outcome = self.model, Counter[str](), "returned"
        while not isinstance(report := self._next_report(), Drained):
            assert report.ref in model.calls, f"nobody has sent {report.ref}"
            if isinstance(report, Delivered):
                idle_deliveries[report.ref] += report.name == "started"
                assert idle_deliveries[report.ref] <= MOST_IDLE_DELIVERIES, f"the worker spins on {report.ref}"
                self._note(drain, report)
                continue
            del idle_deliveries[report.ref]
            self.log.append(f"  {model.calls[report.ref]} starts")
            try:
                run = model.start(model.calls[report.ref], report.arguments, report.attempt, is_last=report.is_last)
            except AssertionError:
                report.plan.set_result(Plan(0))
                raise
            can_be_slow = not (is_calm or model.in_test) and len(drain.deliveries) < BEFORE_PREFETCH
            is_placed = any(each.at_once is not None for each in run.call.limits.values())
            if can_be_slow and len(self.slow) < 3 and self.random.chance(0.4, None if is_placed else "slow tasks"):
                self.slow.append(Slow(drain, report, run))
                return
            outcome = self._let_run(drain, report, run, is_calm=is_calm)
        self._check_drained(
            drain, report.error, has_failed=model.in_test and outcome not in ("returned", "cancelled", "parked")
        )

    def _let_run(self, drain: Drain, started: Started, run: Run, *, is_calm: bool) -> str:
        token, may_cancel = next(self._tokens), run.counts and len(drain.deliveries) < BEFORE_PREFETCH
        if self.model.in_test and any(map(self.model.may_be_dropped, self.model.calls.values())):
            may_cancel = False  # `tasks.drain` does not report whether such a call was dropped before
        code = _code(drain.release)
        plan = self.random.plan(run.call, token, self.model, code, is_calm=is_calm, may_cancel=may_cancel)
        started.plan.set_result(plan)
        ended = self._next_report()
        assert isinstance(ended, Ended), ended
        self.log.append(f"    {plan} sees {ended.seen}")
        outcome = self.model.end(run, plan, ended, code)
        self.log.append(f"    {outcome}")
        return outcome

    def _note(self, drain: Drain, event: Delivered) -> None:
        model, call, code = self.model, self.model.calls[event.ref], _code(drain.release)
        if event.name == "started":
            drain.deliveries.append(event.ref)
            model.deliver(call, code)
            return
        self.log.append(f"  {call} is {event.name}")
        if event.name == "expired":
            model.expire(call)
        elif event.name == "cancelled":
            model.cancel_for_list(call)
        elif call.state != "queued" or call.was_revived:  # the outcome of a run
            call.was_revived = False
        elif event.name == "postponed":
            model.postpone(call, code)
        else:
            model.give_up(call, code)

    def _check_drained(self, drain: Drain, error: BaseException | None, *, has_failed: bool) -> None:
        self._drains.remove(drain)
        if error is not None and not has_failed:
            raise error
        assert error is not None or not has_failed, "tasks.drain has not raised the error of the task"
        if self.model.in_test:
            states = {ref: status.state for ref, status in self.rows.statuses().items()}
            for state, drop in ("expired", self.model.expire), ("cancelled", self.model.cancel_for_list):
                for call in self.model.having("queued"):
                    if states[call.ref] == state:
                        drop(call)
        if not has_failed:
            if self.model.times_out:
                self.model.time_out(_code(drain.release))
            self.model.check_drained(drain.queues or QUEUES, _code(drain.release))

    def _next_report(self) -> Any:
        try:
            while self._is_old_news(report := self.reports.get(timeout=PATIENCE)):
                pass
        except Empty:
            pytest.fail("the worker hangs")
        return report

    def _is_old_news(self, report: Any) -> bool:
        """A worker can notice at any time that the application has cancelled a call which it runs."""
        is_cancelled = isinstance(report, Delivered) and report.name == "cancelled"
        return is_cancelled and ((call := self.model.calls[report.ref]).state == "cancelled" or call.is_cancelling)

    def stop(self) -> None:
        """After a failure, some are left."""
        for slow in self.slow:
            slow.started.plan.set_result(Plan(0))
        for drain in self._drains:
            drain.stop()
            for _ in range(PATIENCE * 10):
                with suppress(Empty):
                    while True:
                        if isinstance(report := self.reports.get_nowait(), Started):
                            report.plan.set_result(Plan(0, {"end": "reject"}))
                if drain.has_ended(within=0.1):
                    break


def _code(release: Release) -> Code:
    return Code(list(release.tasks), release.queues)
