"""The manual as a model: what each operation does to the calls, and how each run ends. It uses no database.

It does not choose the order of runs. A history tells it what has happened, and it asserts that this was allowed.
"""

import math
from collections.abc import Collection, Iterable
from datetime import datetime
from typing import Any

from qstore import steps
from tests.life_cycle.application import TICK, Ended
from tests.life_cycle.database import ORDERED
from tests.life_cycle.draining import LEASE
from tests.life_cycle.records import Call, Code, Run, Signal
from tests.life_cycle.replay import Replay
from tests.life_cycle.rules import DOOMED, Rules
from tests.life_cycle.workflow import EARLY_COMMIT, RETRY_DELAY, Definition, Plan

POSTPONEMENT, LONGEST_POSTPONEMENT = 5, 3600

TURN = 30
"""Seconds for which a call that was woken for a limit keeps its turn, at least."""


class Model(Rules):
    def __init__(self, now: float, *, in_test: bool) -> None:
        super().__init__(now, in_test=in_test)
        self.times_out = False
        """Whether `tasks.drain` has yet to let the open waits time out."""
        self.periods: dict[tuple[str, str], tuple[Call, float]] = {}
        self.replaceable: set[Call] = set()
        self.ticks: dict[str, tuple[float, Call | None]] = {}
        """For each schedule: when a worker has last looked, and the call of the last tick that was sent."""
        self.paused_schedules: set[str] = set()

    # What the application does

    def send(self, task: Definition, arguments: dict[str, Any], options: dict[str, Any]) -> Call:
        """Return the earlier call that makes a send superfluous, or a new one. That needs `add`."""
        queue, unique = options.get("queue", task.options["queue"]), options.get("unique")
        group = options.get("group") or (arguments.get("owner", "ada") if "group" in task.options else task.name)
        due = max(self.now, options["at"].timestamp()) if "at" in options else self.now + options.get("delay", 0)
        call = Call(task, arguments, queue, group if queue == ORDERED else None, due, _deadline(task, options, due))
        call.sent_at, call.first_due = self.now, due
        despite_dead = options.get("despite_dead", False)
        call.despite_cancelled = options.get("despite_cancelled", despite_dead or "after" not in options)
        call.wait_for(options.get("after", ()), despite_dead=despite_dead)
        if not (despite_dead or call.despite_cancelled):
            call.needs_success_of = options["after"]
        if unique is None:
            return call
        if "unique_for" in options:
            if self.periods.get((task.name, unique), (call, 0))[1] < self.now:
                self.periods[task.name, unique] = call, self.now + options["unique_for"]
            return self.periods[task.name, unique][0]
        for old in self.having("queued"):
            if old.task is not task or old.unique != unique:
                continue
            if self.is_overdue(old):
                old.unique = None
            elif not options.get("replace"):
                return old
            elif old.group != call.group:
                old.successor = call
                self._settle(old, "cancelled")
            else:
                old.arguments, old.in_line_at = arguments, -math.inf
                old.unread_since = old.surely_unread_since = math.inf
                if "max_delay" in options:
                    self._debounce(old, min(due, old.sent_at + options["max_delay"]))
                old.deadline = _deadline(task, options, max(self.now, old.due, old.latest))
                self._supersede(old)
                return old
        call.unique = call.sent_with = unique
        if options.get("replace"):
            self._supersede(call)
        return call

    def _supersede(self, latest: Call) -> None:
        """A call gives way if its own queue has got a send with `replace=True`, for this call or a later one."""
        key = latest.task.name, latest.sent_with
        older = [each for each in self.calls.values() if (each.task.name, each.sent_with) == key]
        self.replaceable |= {latest, *(each for each in older if each.queue == latest.queue)}
        for each in self.replaceable.intersection(older):
            each.newer = None if each is latest else latest

    def _debounce(self, call: Call, due: float) -> None:
        if call.due > self.now:
            call.due = call.first_due = max(call.due, due)
        elif call.latest > self.now:  # old code has postponed it
            call.latest = max(call.latest, due)

    def add(self, call: Call, ref: str) -> None:
        assert ref not in self.calls, f"a new call has the ref of {self.calls[ref]}"
        call.ref, self.calls[ref] = ref, call

    def tick(self, task: Definition, new_ref: str | None) -> None:
        """A worker has looked at the schedule of a task. `new_ref`: the call that it has sent."""
        looked_at, last = self.ticks.get(task.name, (self.now, None))
        if self.now // TICK > looked_at // TICK and task.name not in self.paused_schedules:
            last = self.due_tick(task, {}, last, new_ref)
        else:
            assert new_ref is None, f"the tick {new_ref} was not due"
        self.ticks[task.name] = self.now, last

    def resume_schedule(self, name: str) -> None:
        if name in self.paused_schedules:
            self.paused_schedules.remove(name)
            self.ticks[name] = self.now, self.ticks[name][1]

    def pause_task(self, name: str) -> None:
        """The calls of the task leave the lines of their limits."""
        self.paused_tasks.add(name)
        for call in self.calls.values():
            if call.task.name == name:
                call.in_line_at = -math.inf

    def resume_task(self, name: str) -> None:
        """A worker that has parked a call for the pause has ended its hour of postponements."""
        self.paused_tasks.discard(name)
        for call in self.calls.values():
            if call.task.name == name:
                call.surely_unread_since = math.inf

    def due_tick(self, task: Definition, arguments: dict[str, Any], last: Call | None, ref: str | None) -> Call | None:
        """A worker has sent a due tick as `ref`, or has skipped it. Returns the schedule's last call."""
        is_held_back = last is not None and last.is_live and not self.is_overdue(last)
        if ref is None:
            assert is_held_back or any(run.has_stub and run.call is last for run in self.runs), "a tick is missing"
            return last
        assert not is_held_back, f"the tick {ref} was sent, but {last} can still run"
        self.add(call := self.send(task, arguments, {}), ref)
        return call

    def cancel(self, call: Call) -> bool:
        """It also cancels the children that the call waits for, and unless it is dead, those that steps returned."""
        children = self._children(call)
        is_cancelled = self._cancel_alone(call)
        if is_cancelled:
            self.cancel_all(children)
        return is_cancelled

    def _children(self, call: Call) -> list[Call]:
        returned = [record.child for record in call.steps.values() if record.child and call.state != "dead"]
        claimed = dict.fromkeys([*call.listed, *returned])
        return [each for each in claimed if each.sent_by is call and not each.has_ended]

    def cancel_all(self, calls: Iterable[Call]) -> int:
        """Cancel calls in bulk, which loses no undo. Returns their number."""
        chosen = [call for call in calls if not (call.has_ended or call.is_cancelling or call.is_dead_in_undos)]
        for call in chosen:
            self.cancel(call)
        return len(chosen)

    def _cancel_alone(self, call: Call) -> bool:
        if call.has_ended:
            return False
        if call.has_begun_undoable and not (call.state == "dead" and call.must_undo):
            is_new, call.is_cancelling = not call.is_cancelling, True
            if is_new:
                self._wake_for_undos(call)
            return is_new
        for run in self.runs:
            if run.call is call and run.counts and call.group is not None:
                run.has_stub, call.stub_until = True, run.lease_end
        self._settle(call, "cancelled")
        return True

    def _wake_for_undos(self, call: Call) -> None:
        if call.state == "dead":
            self.redrive(call)
        call.due, call.in_line_at = min(call.due, self.now), -math.inf
        call.wait_for(())

    def delete(self, call: Call) -> None:
        call.was_deleted = True
        self._settle(call, "cancelled")

    def delete_all(self, queue: str, *states: str) -> int:
        """A deletion without ids leaves the calls that have pending undos. Returns the number of the others."""
        chosen = [call for call in self.having(*states) if call.queue == queue and not call.pending_undos]
        for call in chosen:
            self.delete(call)
        return len(chosen)

    def delete_unnoticed(self, call: Call) -> None:
        self._settle(call, "deleted")

    def retry(self, call: Call) -> bool:
        """A plain retry. Returns False if it could try nothing, or would pass a cleanup."""
        if call.state == "dead":
            has_undone_all = call.is_undoing and not call.is_cancelling and not call.pending_undos
            has_cleaned_up = call.error_after_cleanup is not None and not call.must_undo
            is_late = self.now > call.deadline and not call.has_begun_steps
            if has_undone_all or has_cleaned_up or is_late or call.has_failed_dependency:
                return False
        self.redrive(call)
        return True

    def redrive(self, call: Call) -> None:
        """Redrive a dead letter, or make a call due unless it is parked."""
        if call.state == "dead":
            call.state, call.attempts, call.due, call.latest = "queued", 0, self.now, 0
            call.uncounted, call.has_lost_lease, call.has_extra_attempt = 0, False, False
            call.has_committed = False
            for each in self.others_of_group(call):
                each.was_overtaken |= each.id > call.id
                each.may_replay_early |= each.id > call.id
        elif call.state == "queued" and call.listed:  # its list can have ended without a worker having seen it
            call.due, call.latest = min(call.due, self.now), max(call.due, call.latest)
        elif call.state == "queued" and not self._is_asleep(call):
            call.due = min(call.due, self.now)

    def retry_from(self, call: Call, step: str) -> bool:
        """Retry a dead call from a step. Returns False if that is refused."""
        names = list(call.steps)
        if call.failed_step is not None and call.failed_step not in names:
            names.append(call.failed_step)
        if step not in names or call.is_cancelling:
            return False
        kept = names[: names.index(step)]
        if any(f"undo:{each}" in names for each in kept) or set(call.pending_undos) - set(kept):
            return False
        call.steps, call.is_undoing = {each: call.steps[each] for each in kept}, False
        call.losses = {signal: loss for signal, loss in call.losses.items() if loss.wait in kept}
        call.error_after_cleanup = None
        self.redrive(call)
        return True

    def retry_failed_steps(self, call: Call) -> bool | None:
        """Retry a dead call with its failed steps. Returns what `retry` returns, or None if that raises an error."""
        if call.must_undo or (call.error_after_cleanup is not None and not call.is_cleanup_outside):
            return None
        failed = [each for each in call.steps.values() if each.step.kind == "run" and each.error]
        unhandled = [each for each in failed if not (each.is_handled or each.runs_again)]
        if not unhandled and call.has_failed_dependency:
            return False
        for each in unhandled:
            each.is_forgotten = True
        call.error_after_cleanup = None
        self.redrive(call)
        return True

    def signal(self, name: str, value: Any, keep: float | None) -> bool:
        kept = self.kept_signal(name)
        if kept is not None and not kept.waits:
            kept.has_dropped = True  # no two values are equal
            return False
        signal = Signal(name, value) if keep is None else Signal(name, value, self.now + keep)
        self.signals[name] = signal
        waits = {}
        for call in self.having("queued", "running", "dead"):
            if (wait := call.wait) and wait.step.signal == name and wait.result is None:
                if wait.until > self.now:
                    wait.result, call.due = value, call.due if call.must_undo else self.now
                    waits[call] = wait.step.name
                elif signal.is_lasting:
                    wait.late_values.append(value)
        self.note_receipt(signal, waits)
        return True

    def advance(self, seconds: float) -> None:
        self.now += seconds
        for run in self.runs:
            if run.counts and run.lease_end < self.now:
                run.counts, run.can_ack_late = False, True
                run.call.state, run.call.has_lost_lease = "queued", True

    # What a worker does

    def deliver(self, call: Call, code: Code) -> None:
        if call.stub_until < self.now:
            return
        assert not (reason := self.out_of_reach(call)), f"a worker has got {call}, but {reason}"
        for run in self.runs:
            run.can_ack_late &= run.call is not call
        if call.task.name in code.tasks:
            call.unread_since = call.surely_unread_since = math.inf

    def expire(self, call: Call) -> None:
        assert self.is_overdue(call), f"{call} has expired, but was not overdue"
        self._settle(call, "expired")

    def cancel_for_list(self, call: Call) -> None:
        assert self.is_doomed(call) or self.is_superseded(call), f"{call} is cancelled without a reason"
        if self.is_superseded(call):
            call.successor = call.newer
        self._settle(call, "cancelled")

    def postpone(self, call: Call, code: Code) -> None:
        if call.task.name in self.paused_tasks:
            if call.listed or call.due > self.now:  # it keeps its own wait, and is postponed briefly
                call.latest = max(call.latest, self.now + POSTPONEMENT)
            call.has_extra_attempt |= call.has_lost_lease
        elif call.task.name not in code.tasks:
            assert self.now < call.surely_unread_since + LONGEST_POSTPONEMENT, f"{call} is postponed for over an hour"
            call.latest, call.unread_since = self.now + POSTPONEMENT, min(call.unread_since, self.now)
            call.surely_unread_since = min(call.surely_unread_since, self.now)
            call.has_extra_attempt |= call.has_lost_lease
        elif call.limits:
            for each in self.having("queued"):
                if each.shares_limit(call):
                    each.surely_unread_since = math.inf

    def give_up(self, call: Call, code: Code) -> None:
        """A worker has made a dead letter of a call without running it."""
        if call.task.name in code.tasks:
            assert call.has_lost_lease, f"{call} is dead without a run"
            assert call.has_committed or call.attempts >= call.last_attempt, f"{call} has attempts left"
        else:
            assert call.task.name not in self.paused_tasks, f"{call} is dead, although its task is paused"
            assert self.now >= call.unread_since + LONGEST_POSTPONEMENT, f"{call} was not postponed for an hour"
        if not call.has_committed or not call.attempts:  # the claim that finds a mark is no attempt
            call.attempts += 1
        self._settle(call, "dead")
        if call.is_cancelling and not call.is_undoing and call.task.name in code.tasks:
            self._wake_for_undos(call)

    def start(self, call: Call, arguments: dict[str, Any], attempt: int, *, is_last: bool) -> Run:
        self._infer_drops(each for each in self.others_of_group(call) if each.id < call.id)
        if self.in_test and call.wait_for_calls:  # each `tasks.drain` can run it up to its wait again
            call.awaited = set()
        if call.may_replay_early and call.resumes:
            call.awaited, call.due = set(), min(call.due, self.now)
        call.may_replay_early = False
        self._infer_drops(call.awaited)
        assert not (reason := self.obstacle(call)), f"{call} has started, but {reason}"
        failed = [each for each in call.needs_success_of if each.outcome.state not in ("succeeded", "deleted")]
        assert not failed, f"{call} has started, although {failed} did not succeed"
        assert not self.is_superseded(call), f"{call} has started, but a newer call was sent"
        assert not call.has_committed, f"{call} has started again after a committed write"
        assert arguments == {"number": 0, "owner": "ada"} | call.arguments, f"{call} has got {arguments}"
        if call.was_overtaken and attempt == 1:
            call.attempts = call.uncounted = 0
        assert attempt == call.attempts + 1, f"{call} is at attempt {attempt} after {call.attempts} attempts"
        assert call.has_extra_attempt or attempt <= call.last_attempt, f"{call} has no attempts left"
        if call.is_cancelling and not call.is_undoing:
            call.is_undoing, call.uncounted = True, attempt - 1
        if call.task.commits_early:
            call.has_committed = True
            self.effects[call.ref, EARLY_COMMIT] += 1
            assert is_last, f"{call} has committed a write, so this attempt is its last"
        else:
            assert is_last == (attempt >= call.last_attempt), f"the last attempt of {call} is {call.last_attempt}"
        for key in () if self.in_test else call.limits:
            self._check_turn(call, key)
            if not call.ignores_rate:
                self.starts[key].append(self.now)
        call.state, call.attempts, call.listed, call.despite_cancelled = "running", attempt, (), True
        call.has_lost_lease, call.resumes, call.in_line_at = False, False, -math.inf
        self.runs.append(run := Run(call, self.now + LEASE, call.is_cancelling))
        if not (self.in_test and call.task.options.get("atomic", True)):  # a failure undoes all of such a call
            call.unique = None
        return run

    def end(self, run: Run, plan: Plan, ended: Ended, code: Code) -> str:
        """The function of a task has ended. Returns how: `stale`, or the result of `Replay.outcome`."""
        self.runs.remove(run)
        if not run.counts:
            run.call.surely_unread_since = math.inf
            return "stale"
        call = run.call
        seen = ended.seen
        if self.times_out and (wait := call.wait) and wait.until > self.now and seen.get(wait.step.name) == "NoSignal":
            self.time_out(code)
        if (wait := call.wait_for_calls) and wait.step.name in seen:
            self._infer_drops(wait.calls)
        replay = Replay(self, run, plan, seen)
        outcome = replay.outcome()
        for name in plan.children.keys() & replay.finished:
            child = self.send(plan.children[name], {"number": plan.token}, {})
            child.sent_by = call
            self.add(child, ended.children[name])
            if plan.returns_children:
                call.steps[name].child = child
        if replay.was_cancelled:  # also the children of the step that has committed after the cancellation
            self.cancel_all(self._children(call))
        self._conclude(call, plan, outcome, code)
        if call.is_cancelling and not run.knows_cancellation:
            call.was_revived = call.state == "dead"
            self._wake_for_undos(call)
        return outcome

    def time_out(self, code: Code) -> None:
        """`tasks.drain` has found nothing else to run, and lets the open waits time out."""
        self.times_out = False
        for call in self.having("queued"):
            cannot_start = self.obstacle(call) or self.is_superseded(call)  # such a call is dropped without an event
            assert cannot_start or self.may_stay(call, code), f"waits time out, but {call} can start"
        for call in self.having("queued", "running"):
            if call.wait and call.task.name not in self.paused_tasks:
                call.wait.close(steps.NoSignal())

    def check_drained(self, queues: Collection[str], code: Code) -> None:
        """A worker has found nothing more to do."""
        for call in self.having("queued"):
            if call.queue not in queues or self.out_of_reach(call) or self.may_stay(call, code):
                continue
            assert not self.is_overdue(call), f"{call} is past its deadline, but has not expired"
            assert self.obstacle(call), f"{call} can start, but the worker has left it"
            assert self.obstacle(call) != DOOMED, f"{call} is not cancelled, although {DOOMED}"
            if self.obstacle(call) == "its limit is reached":
                call.in_line_at = self.now if call.in_line_at == -math.inf else call.in_line_at

    def _infer_drops(self, earlier: Iterable[Call]) -> None:
        """`tasks.drain` has no events. That it has dropped calls shows only when one that waits for them goes on."""
        for call in list(filter(self.may_be_dropped, earlier)) if self.in_test else ():
            if self.is_overdue(call):
                self.expire(call)
            elif self.is_superseded(call):
                self.cancel_for_list(call)
                self._infer_drops([call.outcome])
            else:
                self._settle(call, "cancelled")

    def _check_turn(self, call: Call, key: object) -> None:
        """An older call with several limits can wait in another line, so it can be overtaken."""
        in_line = [each for each in self.having("queued") if each.in_line_at > self.now - TURN and each.id < call.id]
        older = [each for each in in_line if (each.queue, list(each.limits)) == (call.queue, [key])]
        older = [each for each in older if not self.obstacle(each) and each.latest < self.now]
        starts, starts_left = sum(not each.ignores_rate for each in older), max(0, self.starts_left(call, key))
        has_place = len(older) - starts + min(starts, starts_left) < self.places(call, key)
        assert has_place, f"{call} has started, but the places are for {older}"
        assert call.ignores_rate or starts < starts_left, f"{call} has started, but it is the turn of {older}"

    def _conclude(self, call: Call, plan: Plan, outcome: str, code: Code) -> None:
        call.was_rejected = outcome == "reject"
        if outcome == "failed after commit":
            self._settle(call, "dead")
        elif outcome == "returned":
            call.result = plan.token
            self.effects[call.ref, "end"] += call.task.has_session and not plan.ends_with_commit
            self._settle(call, "succeeded")
            if plan.cancels:
                owned = [other for other in self.calls.values() if other.arguments.get("owner", "ada") == plan.cancels]
                self.cancel_all(other for other in owned if other.queue in code.queues)
        elif outcome == "cancelled":
            call.attempts -= 1
            self._settle(call, "cancelled")
        elif outcome == "step retry":
            call.state, call.uncounted = "queued", call.uncounted + 1
        elif outcome in ("parked", "postpone") or self.in_test:
            call.state, call.attempts, call.resumes = "queued", call.attempts - 1, outcome == "parked"
            call.due = call.due if outcome == "parked" or self.in_test else self.now + RETRY_DELAY
        elif call.retries(outcome) and call.attempts < call.last_attempt:
            delay = RETRY_DELAY if outcome == "retry" else call.retry_delay(call.attempts - call.uncounted)
            call.state = "queued"
            call.due = self.now + delay
        else:
            self._settle(call, "dead")

    def _settle(self, call: Call, state: str) -> None:
        call.state, call.unique, call.resumes, call.in_line_at = state, None, False, -math.inf
        call.unread_since = call.surely_unread_since = math.inf
        for run in self.runs:
            if run.call is call:
                run.counts = run.can_ack_late = False
        for each in self.calls.values():
            each.look_at_list()

    def _is_asleep(self, call: Call) -> bool:
        if call.must_undo:
            return False
        return call.wait is not None or any(each.is_open and each.until == call.due for each in call.steps.values())


def _deadline(task: Definition, options: dict[str, Any], due: float) -> float:
    expires = options.get("expires", task.options.get("expires", math.inf))
    return expires.timestamp() if isinstance(expires, datetime) else float(due + expires)
