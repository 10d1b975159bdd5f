"""What needs attention: the facts of this moment, and those findings of `doctor` that they do not replace."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta

from qstore.dashboard.pages.status import Status
from qstore.dashboard.rendering import counted, url
from qstore.dashboard.visit import Visit
from qstore.errors import short_repr
from qstore.explore import Finding
from qstore.explore.durations import format_duration

RECENT = timedelta(minutes=10)
MANY_FAILURES = 3
LARGE_SHARE = 0.05
"""Failures are a problem if the last one is recent, and they are many and a large share. Otherwise they are a hint."""

RESTART = 60
"""Seconds for which messages can be ready without a worker, as during a deployment."""

_NO_WORKER = ("no worker", "no recent worker")


@dataclass(frozen=True, slots=True)
class Concern:
    """A sentence about a queue or database, with the page and the command that help. `quote`: an error or a reason."""

    subject: str
    sentence: str
    link: str = ""
    label: str = ""
    quote: str = ""
    command: str = ""
    is_hint: bool = False


def find_concerns(visit: Visit, statuses: list[Status], now: datetime) -> list[Concern]:
    """Return the problems and hints of all queues, and then those of other stores and of the databases."""
    findings = visit.checkup.findings if visit.checkup else []
    concerns: list[Concern] = []
    for status in statuses:
        if status.counts.error:
            concerns.append(Concern(status.name, "The queue cannot be read:", quote=status.counts.error))
            continue
        found = [each for each in findings if each.subject == str(status.place) and _holds(visit, each, status)]
        concerns += _pause_and_dead_letters(status, now)
        if not any(each.kind in _NO_WORKER for each in found):
            concerns += _absent_workers(status)
        if not any(each.kind == "blocked" for each in found):
            concerns += _delayed_groups(visit, status)
        concerns += _failures(status, now)
        concerns += [_of_queue(each, status.name) for each in found if not (each.kind == "failing" and status.errors)]
    queues = {str(status.place) for status in statuses}
    names = {str(place): place.name for place in visit.view.places}
    return concerns + [
        _of_finding(each, names.get(each.subject, "")) for each in findings if each.subject not in queues
    ]


def _pause_and_dead_letters(status: Status, now: datetime) -> Iterator[Concern]:
    name, dead = status.name, status.counts.dead
    if pause := status.pause:
        since = format_duration(max((now - pause["paused_at"]).total_seconds(), 0))
        sentence = f"The queue has been paused for {since}, so workers take no messages."
        yield Concern(name, sentence, url("queue", name=name), "Open the queue", pause["reason"])
    if dead.value:
        sentence = "1 message is a dead letter." if dead.value == 1 else f"{dead} messages are dead letters."
        yield Concern(name, sentence, url("dead-letters", queue=name), "See why")


def _absent_workers(status: Status) -> Iterator[Concern]:
    if not _waits_for_a_worker(status) or not status.has_activity:
        return
    backlog, age = status.counts.backlog, status.counts.oldest_ready
    waiting = "1 message waits" if backlog.value == 1 else f"{backlog} messages wait"
    # Loops that call `claim` or `receive` themselves are never seen, so a queue without any worker can be well.
    absence = "no worker of this queue is alive" if status.workers else "no worker has been seen for this queue"
    is_hint = not status.workers or (age is not None and age < RESTART)
    yield Concern(status.name, f"{waiting}, and {absence}.", url("workers"), "See the workers", is_hint=is_hint)


def _delayed_groups(visit: Visit, status: Status) -> Iterator[Concern]:
    name, delayed, browse = status.name, status.counts.delayed, visit.view.browse
    if not (status.place.kind.has_groups and delayed.value):
        return
    head = max(browse.messages(name, state="delayed").rows, key=lambda row: row["attempt"] or 0, default=None)
    if head and (head["attempt"] or 0) > 1 and browse.messages(name, group_id=head["group_id"], most=2).rows[1:]:
        sentence = (
            f"The group {short_repr(head['group_id'])} is blocked: its first message waits for attempt"
            f" {head['attempt'] + 1}, and the others wait behind it."
        )
        yield Concern(name, sentence, url("message", queue=name, id=head["id"]), "See why")
        if delayed.value == 1:
            return
    groups = "1 group waits" if delayed.value == 1 else f"{delayed} groups wait"
    link = url("queue", name=name, state="delayed")
    yield Concern(name, f"{groups} for a delayed message.", link, "See which", is_hint=True)


def _waits_for_a_worker(status: Status) -> bool:
    return bool(status.counts.backlog.value) and not status.alive and not status.pause


def _failures(status: Status, now: datetime) -> Iterator[Concern]:
    failed, errors = status.failed, status.errors
    if not failed:
        return
    times = [each["last"] for each in errors] + [each.start for each in status.hour.minutes if each.failed]
    is_problem = now - max(times) < RECENT and failed >= max(
        MANY_FAILURES, LARGE_SHARE * (failed + status.hour.succeeded)
    )
    sentence, error = f"{counted(failed, 'attempt')} failed in the last hour", ""
    if errors and (error := errors[0]["error"] or ""):
        sentence += " with:" if errors[0]["count"] == failed else f", {errors[0]['count']:,} of them with:"
    link = url("failures", queue=status.name)
    yield Concern(
        status.name, sentence if error else f"{sentence}.", link, "See the failures", error, is_hint=not is_problem
    )


def _holds(visit: Visit, finding: Finding, status: Status) -> bool:
    """Whether a finding, which can be a minute old, adds something to the facts of this moment and agrees with them."""
    if finding.kind in ("paused", "dead letters"):
        return False
    if finding.kind in _NO_WORKER:
        return _waits_for_a_worker(status)
    if finding.kind == "backlog":
        return bool(status.counts.backlog.value and status.alive and not status.pause)
    if finding.kind == "unknown kind":
        return bool(status.counts.backlog.value or status.counts.delayed.value)
    if (id := _message_of(finding)) is None:
        return True
    message = visit.view.browse.message(status.name, id)
    if message is None or message["state"] == "dead":
        return False
    return finding.kind == "failing" or message["state"] in ("in flight", "delayed", "stuck")


def _message_of(finding: Finding) -> int | None:
    match = re.match(r"(?:release|history) PLACE (-?\d+)", finding.command)
    return int(match[1]) if match else None


def _of_queue(finding: Finding, queue: str) -> Concern:
    if (id := _message_of(finding)) is not None:
        return _of_finding(finding, queue, url("message", queue=queue, id=id), "Open the message")
    if finding.kind in (*_NO_WORKER, "backlog", "unknown kind"):
        return _of_finding(finding, queue, url("workers"), "See the workers")
    return _of_finding(finding, queue, url("queue", name=queue), "Open the queue")


def _of_finding(finding: Finding, subject: str, link: str = "", label: str = "") -> Concern:
    sentence = finding.sentence.removesuffix(".")
    if re.match(r"[a-z]+ ", sentence) and not sentence.startswith("qstore"):  # not the name of a setting or a file
        sentence = sentence[0].upper() + sentence[1:]
    return Concern(
        subject or finding.subject,
        f"{sentence}.",
        link,
        label,
        command=finding.command,
        is_hint=finding.severity == "hint",
    )
