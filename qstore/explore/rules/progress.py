"""The rules that say whether the calls of a queue move. Only the dashboard applies them, for each request."""

from collections.abc import Iterator, Sequence
from datetime import datetime

from qstore.explore.browse import Browse
from qstore.explore.durations import format_duration
from qstore.explore.rows.calls import status_of
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.runtime_schedules import due_queues
from qstore.explore.rows.schedules import localkv_of, schedules_of_queue
from qstore.explore.rows.terms import terms_of
from qstore.explore.rules.records import Facts, Problem
from qstore.explore.rules.workers import MORE_THREADS, START, absence

MINUTE = 60

_EFFECTS_OF_ABSENCE = ("no worker", "missed schedule", "overdue schedules")


def with_progress(
    problems: Sequence[Problem], facts: Facts, browse: Browse, last_minute: datetime | None
) -> list[Problem]:
    """Return the problems of a queue, and the reason why its calls do not move in place of that reason's effects.

    `last_minute`: the start of the last minute in which an attempt has ended.
    """
    if not (facts.terms.are_calls and facts.has_activity):
        return list(problems)
    if facts.alive:
        stalled = list(_stalled(facts, browse, last_minute))
        return [problem for problem in problems if not (stalled and problem.kind == "backlog")] + stalled
    if not _has_calls(facts, browse) and not _has_schedules(facts):
        return list(problems)
    others = [problem for problem in problems if problem.is_hint or problem.kind not in _EFFECTS_OF_ABSENCE]
    if any(problem.kind == "killed worker" and not problem.is_hint for problem in others):
        return others
    return [*others, Problem("no worker", f"{absence(facts)}, so no call starts", START, queue=facts.location.name)]


def _has_calls(facts: Facts, browse: Browse) -> bool:
    counts = facts.counts
    if not (counts.backlog.value or counts.in_flight.value or counts.delayed.value):
        return False
    if facts.workers:
        return True
    oldest = browse.messages(facts.location.name, most=1).rows  # the application's own loop can take other messages
    return bool(oldest) and terms_of(Reader(facts.location), oldest[0]).are_calls


def _has_schedules(facts: Facts) -> bool:
    queue = Reader(facts.location)
    if any(not schedule.state.is_paused and schedule.marked_at is None for schedule in schedules_of_queue(queue)):
        return True
    localkv = localkv_of(queue)
    return localkv is not None and facts.location.queue in due_queues(localkv)


def _stalled(facts: Facts, browse: Browse, last_minute: datetime | None) -> Iterator[Problem]:
    """Report a call that has been ready for a minute, in which the queue has started none."""
    if facts.pause:
        return
    name = facts.location.name
    running = [message for worker in facts.alive for message in worker["messages"]]
    has_started = any(message["queue"] == name and facts.since(message["started_at"]) < MINUTE for message in running)
    has_ended = last_minute is not None and facts.since(last_minute) < 2 * MINUTE
    if has_started or has_ended or not facts.counts.backlog.value:
        return
    waited = _longest_wait(facts, browse)
    if waited < MINUTE:
        return
    ready = f"a call has been ready for {format_duration(waited)}"
    if all(worker["messages"] for worker in facts.alive):
        yield Problem("busy", f"{ready}, because all threads are busy", MORE_THREADS, is_hint=True, queue=name)
    elif _has_idle_worker(facts):
        what = f"{ready}, and the queue's worker starts none, although it is alive and idle"
        advice = "look for an error in its log, and for an open transaction that has changed the call"
        yield Problem("stalled", what, advice, queue=name)


def _has_idle_worker(facts: Facts) -> bool:
    """Whether a worker runs no call, and has had a minute to start one.

    A heartbeat can be seconds old. If more calls are in flight than the heartbeats list, some have started since.
    """
    listed = sum(message["queue"] == facts.location.name for worker in facts.alive for message in worker["messages"])
    if facts.counts.in_flight.value > listed:
        return False
    return any(not worker["messages"] and facts.since(worker["started_at"]) >= MINUTE for worker in facts.alive)


def _longest_wait(facts: Facts, browse: Browse) -> float:
    if not facts.location.kind.has_groups:
        return facts.counts.oldest_ready or 0
    # An ordered queue does not store since when a call has been ready. The queue has ended none for a minute.
    ready = browse.messages(facts.location.name, state="ready", most=1).rows
    call = status_of(Reader(facts.location), ready[0]["id"]) if ready else None
    return 0 if call is None or call.sent_at is None else facts.since(call.sent_at)
