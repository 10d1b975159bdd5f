"""The questions that the model answers: whether a call may start, and whether it must."""

import math
from collections import Counter, defaultdict

from tests.life_cycle.records import Call, Code, Loss, Run, Signal

DOOMED = "a call in its list was cancelled or has expired"


class Rules:
    """`in_test`: whether `tasks.drain` runs the calls, in place of workers."""

    def __init__(self, now: float, *, in_test: bool) -> None:
        self.now, self.in_test = now, in_test
        self.calls: dict[str, Call] = {}
        self.runs: list[Run] = []
        self.paused: set[str] = set()
        self.paused_tasks: set[str] = set()
        self.starts: defaultdict[object, list[float]] = defaultdict(list)
        """The times at which runs have started, by the key of their limit."""
        self.effects: Counter[tuple[str, str]] = Counter()
        self.signals: dict[str, Signal] = {}

    def having(self, *states: str) -> list[Call]:
        return [call for call in self.calls.values() if call.state in states]

    def is_overdue(self, call: Call) -> bool:
        return call.state == "queued" and self.now > call.deadline and not call.has_begun_steps

    def is_doomed(self, call: Call) -> bool:
        """Whether a worker may cancel a call because of its list."""
        return call.state == "queued" and not call.despite_cancelled and bool(call.failures)

    def is_superseded(self, call: Call) -> bool:
        """Whether a call must give way to a newer call with its key."""
        goes_on = call.is_cancelling or not all(each.runs_again for each in call.steps.values())
        return call.state == "queued" and call.newer is not None and not goes_on

    def may_be_dropped(self, call: Call) -> bool:
        """Whether a drain can end a call without running any task."""
        is_in_chain = call.state == "queued" and not call.despite_cancelled
        return (
            self.is_overdue(call)
            or self.is_doomed(call)
            or self.is_superseded(call)
            or (is_in_chain and any(map(self.may_be_dropped, call.listed)))
        )

    def kept_signal(self, name: str) -> Signal | None:
        signal = self.signals.get(name)
        return signal if signal is not None and signal.until > self.now else None

    def note_receipt(self, signal: Signal, waits: dict[Call, str]) -> None:
        """Each call gets a signal in only one wait, however many calls receive it."""
        if signal.is_lasting:
            return
        if not signal.waits:
            signal.earlier_calls = set(self.calls.values())
        signal.waits |= waits
        if signal.has_dropped:
            for call, wait in waits.items():
                call.losses[signal.name] = Loss(wait)

    def out_of_reach(self, call: Call) -> str | None:
        """Return why no worker may get the message of a call."""
        if call.state != "queued":
            return f"it is {call.state}"
        if call.queue in self.paused:
            return "its queue is paused"
        if any(each.id < call.id or each.state == "running" for each in self.others_of_group(call)):
            return "it waits for its group"
        if any(run.lease_end > self.now for run in self._stubs_in_group(call)):
            return "a cancelled task of its group still runs"
        return None

    def obstacle(self, call: Call) -> str | None:
        """Return why a call must not start now."""
        if reason := self.out_of_reach(call):
            return reason
        if self.is_overdue(call):
            return "its deadline has passed"
        if call.awaited:
            return f"it waits for {call.awaited}"
        if call.due > self.now and not self.in_test:
            return "it is not due"
        if self.is_doomed(call) and not call.was_free:
            return DOOMED
        if call.task.name in self.paused_tasks:
            return "its task is paused"
        return None if self.in_test or all(self.room(call, key) > 0 for key in call.limits) else "its limit is reached"

    def may_stay(self, call: Call, code: Code) -> bool:
        """Whether a worker may leave a call alone although it has no obstacle, or is overdue."""
        if call.latest > self.now or self._stubs_in_group(call):
            return True
        if any(each.id > call.id and self._may_delay_group(each) for each in self.others_of_group(call)):
            return True
        if self.is_overdue(call):
            is_in_first_delay = call.due == call.first_due > self.now and not call.listed and not self.in_test
            return is_in_first_delay or call.task.name not in code.tasks
        if call.wait and call.due > self.now:
            return True
        if any(each.holds_back(call) or each.queue not in code.queues for each in call.listed):
            return True
        if any(run.has_stub and run.call in call.listed for run in self.runs):
            return True
        return bool(call.limits) and self._may_stay_in_line(call, code)

    def needs_operator(self, call: Call) -> bool:
        """Whether a call may never end by itself. `tasks.drain` keeps a rejected call, and waits can form a circle."""
        blockers, found = [call], set[Call]()
        for each in blockers:
            in_group = (it for it in self.others_of_group(each) if it.id < each.id)
            blockers += (new := {*in_group, *(it for it in each.listed if it.is_live)} - found)
            found |= new
        return call.state == "dead" or (self.in_test and call.was_rejected) or (bool(call.listed) and call in found)

    def _may_delay_group(self, call: Call) -> bool:
        """A redriven call waits for the retry delay or the limit of a later call, but not for its sleep or wait."""
        is_delayed = call.latest >= self.now or (call.due > self.now and not call.resumes)
        return call.was_overtaken and (is_delayed or bool(call.limits))

    def _may_stay_in_line(self, call: Call, code: Code) -> bool:
        if call.task.name not in code.tasks:
            return True
        if any(run.has_stub and run.call.shares_limit(call) for run in self.runs if run.lease_end < self.now):
            return True  # its worker can have renewed the lease
        for other in self.calls.values():
            if not other.shares_limit(call):
                continue
            if other.queue not in code.queues and (other.has_lost_lease or other.state == "deleted"):
                return True  # this worker cannot see that the place is free
            is_older = other.state == "queued" and other.queue == call.queue and other.id < call.id
            if is_older and (other.task.name not in code.tasks or other.latest > self.now or other.was_overtaken):
                return True  # the older call can have the turn, without being able to use it
        return False

    def room(self, call: Call, key: object) -> float:
        """Return how many calls like this one a limit lets run now."""
        return self.places(call, key) if call.ignores_rate else min(self.places(call, key), self.starts_left(call, key))

    def places(self, call: Call, key: object) -> float:
        placed = [run.call for run in self.runs if (run.counts or run.has_stub) and run.lease_end > self.now]
        return float((call.limits[key].at_once or math.inf) - sum(key in each.limits for each in placed))

    def starts_left(self, call: Call, key: object) -> float:
        limit = call.limits[key]
        return float((limit.rate or math.inf) - sum(time > self.now - limit.period for time in self.starts[key]))

    def others_of_group(self, call: Call) -> list[Call]:
        return [each for each in self.having("queued", "running") if each is not call and each.shares_group(call)]

    def _stubs_in_group(self, call: Call) -> list[Run]:
        return [run for run in self.runs if run.has_stub and run.call.shares_group(call)]
