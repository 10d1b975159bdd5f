"""The rule that reports schedules whose ticks are not sent, or whose calls do not finish."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from qstore.errors import short_repr
from qstore.explore.durations import format_duration, format_time
from qstore.explore.rows.schedules import StoredSchedule, schedules_of_queue
from qstore.explore.rows.states import is_stub
from qstore.explore.rules.records import Facts, Inquiry, Problem
from qstore.explore.rules.workers import LONG, START, absence

LATE = 300
"""Seconds after a tick within which a worker should have sent and begun its call."""


def unfinished_schedules(inquiry: Inquiry) -> Iterator[Problem]:
    """Report each schedule of the queue that has missed a tick, or whose last call is late or has failed."""
    facts = inquiry.facts
    for schedule in schedules_of_queue(inquiry.reader):
        tick, sent = schedule.first_open_tick, schedule.state.last_sent
        if tick is not None and facts.since(tick) >= LATE:
            why, advice = _why_not_sent(facts, schedule)
            missed = f"has not run since its tick of {format_time(tick.timestamp())}, {facts.ago(tick)} ago"
            what = f"the schedule {short_repr(schedule.name)} {missed}: {why}"
            yield Problem("missed schedule", what, advice, holds=lambda new: len(new.alive) <= len(facts.alive))
        elif (
            sent and sent.queue == schedule.state.queue and (call := inquiry.browse.message(facts.place.name, sent.id))
        ):
            yield from _unfinished_call(inquiry, schedule, call, facts.since(sent.tick))


def _why_not_sent(facts: Facts, schedule: StoredSchedule) -> tuple[str, str]:
    if any(schedule.name in (each["schedules"] or ()) for each in facts.alive):
        return "its worker is alive, but sends no tick", "look for the error in the log of the worker"
    removed = f"If you have removed the schedule, delete the key {short_repr(schedule.key)}"
    if facts.alive:
        return "no living worker has this schedule", f"start a worker that has imported it. {removed}"
    return absence(facts) if facts.has_activity else "no worker sends its ticks", f"{START}. {removed}"


def _unfinished_call(inquiry: Inquiry, schedule: StoredSchedule, call: dict[str, Any], age: float) -> Iterator[Problem]:
    facts, situation, id = inquiry.facts, inquiry.situation, call["id"]
    if is_stub(call["locked_by"]):
        return
    failure = situation.last_attempt(id) if situation else None
    is_late, quote = age >= LATE, ""
    if call["state"] == "dead":
        why, quote, is_late = "is a dead letter" + (":" if call["reason"] else ""), call["reason"] or "", True
    elif call["state"] == "in flight" and not failure:
        if not schedule.has_skipped:
            return
        why, is_late = "is still in flight", age >= LONG
    elif facts.pause:
        why = "waits, because the queue is paused"
    elif situation and failure:
        why = situation.describe_failure(failure)
    else:
        why = f"still waits, and {absence(facts)}" if facts.has_activity and not facts.alive else "still waits"
    if is_late or schedule.has_skipped or failure:
        state = "skips its ticks" if schedule.has_skipped else "has not done its work"
        yield Problem(
            "unfinished schedule",
            f"the schedule {short_repr(schedule.name)} {state}: its call of {format_duration(age)} ago (message {id})"
            f" {why}",
            quote=quote,
            command=f"explain PLACE {id} {facts.place.option}",
            is_hint=not is_late,
            message_id=id,
        )
