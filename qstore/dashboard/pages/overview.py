"""The overview page: the problems that the quick rules and the last run of `doctor` report, and each queue's state."""

import os
from dataclasses import dataclass, replace
from datetime import datetime

from qstore.backends.database.errors import display_name
from qstore.dashboard.checkup import INTERVAL
from qstore.dashboard.pages.groups import hides_group, without_group
from qstore.dashboard.pages.status import Status, read_statuses
from qstore.dashboard.rendering import message_url, render, url
from qstore.dashboard.request_context import RequestContext
from qstore.explore.rows.terms import Terms
from qstore.explore.rules import despite_write_lock, quick_problems
from qstore.explore.rules.progress import with_progress
from qstore.explore.rules.records import Facts, Problem
from qstore.explore.rules.workers import pause_of_task

OUTDATED = 2 * INTERVAL
"""The age in seconds from which a result of `doctor` no longer shows that all is well."""


def overview(context: RequestContext) -> str:
    """Show what needs attention, and then the queues."""
    now = context.view.browse.now()
    statuses = read_statuses(context.view, now)
    concerns = find_concerns(context, statuses, now)
    return render(
        "overview.html",
        context,
        "",
        now=now,
        statuses=statuses,
        problems=[concern for concern in concerns if not concern.is_hint],
        hints=[concern for concern in concerns if concern.is_hint],
        is_busy=any(concern.kind == "busy" for concern in concerns),
        is_checked=context.checkup is not None and context.checkup.age < OUTDATED,
    )


@dataclass(frozen=True, slots=True)
class Concern:
    """A problem or hint on the overview, with a link and a command that help. `quote`: an error or a reason to show."""

    subject: str
    sentence: str
    link: str = ""
    label: str = ""
    quote: str = ""
    command: str = ""
    is_hint: bool = False
    kind: str = ""


def find_concerns(context: RequestContext, statuses: list[Status], now: datetime) -> list[Concern]:
    """Return the problems and hints of all queues, and then those of other stores and of the databases.

    A write lock that a process keeps comes first, because it causes other problems.
    """
    findings = context.checkup.findings if context.checkup else []
    earlier = [problem for problem in findings if problem.kind != "paused task"]
    locks = [problem for problem in earlier if problem.kind == "write lock"]
    locked = {problem.subject for problem in locks}
    concerns: list[Concern] = []
    for status in statuses:
        if status.counts.error:
            concerns.append(Concern(status.name, "The queue cannot be read:", quote=status.counts.error))
            continue
        facts = _facts(context, status, now)
        held = _still_true(context, [concern for concern in earlier if concern.queue == status.name], facts)
        minutes = [minute.start for minute in status.hour.minutes if minute.succeeded or minute.failed]
        problems = with_progress(quick_problems(facts) + held, facts, context.view.browse, max(minutes, default=None))
        if display_name(status.location.engine) in locked:
            problems = despite_write_lock(problems)
        concerns += [_in_words(context, concern, status.name) for concern in problems]
    names = {str(location): location.name for location in context.view.places}
    for engine in {location.engine for location in context.view.places}:
        names[display_name(engine)] = os.path.basename(engine.url.database or "database")

    def in_words(problems: list[Problem]) -> list[Concern]:
        return [_in_words(context, problem, names.get(problem.subject, problem.subject)) for problem in problems]

    others = [problem for problem in earlier if not problem.queue and problem not in locks]
    pauses = [
        replace(pause_of_task(pause, now.timestamp()), subject=task) for task, pause in context.paused_tasks.items()
    ]
    return in_words(locks) + _merged(concerns) + in_words(pauses + others)


def _merged(concerns: list[Concern]) -> list[Concern]:
    """Join the concerns that differ only in their queue, such as the loss of a worker with several queues."""
    queues: dict[Concern, list[str]] = {}
    for concern in concerns:
        queues.setdefault(replace(concern, subject=""), []).append(concern.subject)
    return [replace(concern, subject=", ".join(names)) for concern, names in queues.items()]


def _facts(context: RequestContext, status: Status, now: datetime) -> Facts:
    return Facts(
        location=status.location,
        terms=Terms(status.name, context.has_calls(status.name)),
        now=now,
        counts=status.counts,
        has_activity=status.has_activity,
        pause=status.pause,
        workers=status.workers,
        succeeded=status.hour.succeeded,
        failed=status.hour.failed,
        errors=status.errors,
        failing_minutes=[minute.start for minute in status.hour.minutes if minute.failed],
        has_dead_calls=context.has_calls(status.name),
    )


def _still_true(context: RequestContext, problems: list[Problem], facts: Facts) -> list[Problem]:
    """Return the problems from `doctor`, which can be a minute old, that are still true, without hidden groups."""
    held = []
    for problem in problems:
        if not problem.holds(facts):
            continue
        can_name_group = facts.location.kind.has_groups
        if problem.message_id is None or (problem.is_hint and not can_name_group):
            held.append(problem)
            continue
        # This costs a statement, but a problem must disappear as soon as an operator has deleted its message.
        message = context.view.browse.message(problem.queue, problem.message_id)
        if message is None:
            continue
        if hides_group(context, problem.queue, message):
            held.append(replace(problem, what=without_group(problem.what, message["group_id"])))
        else:
            held.append(problem)
    return held


def _in_words(context: RequestContext, problem: Problem, subject: str) -> Concern:
    sentence = problem.what if problem.quote else f"{problem.sentence}."
    link, label = _link(context, problem)
    sentence = sentence[0].upper() + sentence[1:]
    return Concern(subject, sentence, link, label, problem.quote, problem.command, problem.is_hint, problem.kind)


def _link(context: RequestContext, problem: Problem) -> tuple[str, str]:
    if problem.kind == "paused task":
        return url("tasks"), "See the tasks"
    if not (queue := problem.queue):
        return "", ""
    if problem.message_id is not None:
        return message_url(context, queue, problem.message_id), f"Open the {context.words(queue).message}"
    match problem.kind:
        case "dead letters":
            return url("dead-letters", queue=queue), "See why"
        case "failures":
            return url("failures", queue=queue), "See the failures"
        case "no worker" | "killed worker" | "backlog" | "busy" | "stalled" | "unknown kind":
            return url("workers"), "See the workers"
        case "limit":
            return url("limits"), "See the limits"
        case "missed schedule" | "overdue schedules" | "paused schedule":
            return url("schedules"), "See the schedules"
    return url("queue", name=queue), "Open the queue"
