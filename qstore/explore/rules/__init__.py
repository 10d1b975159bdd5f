"""The rules that say what is wrong with a queue, for `doctor`, `explain` and the dashboard.

A rule is a function that yields `Problem`s. To add one, write it and list it here.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace

from qstore.explore.rules import cycles, limits, messages, schedules, workers
from qstore.explore.rules.records import Facts, Inquiry, Problem

QUICK: tuple[Callable[[Facts], Iterator[Problem]], ...] = (
    messages.dead_letters,
    workers.paused,
    workers.absent_during_pause,
    workers.old_backlog,
    workers.killed,
    messages.failures,
)
"""The rules that the dashboard applies for each request. Only `failures` can run a statement, if there are many."""

READING: tuple[Callable[[Inquiry], Iterator[Problem]], ...] = (
    messages.dead_dependency,
    cycles.waiting_for_each_other,
    messages.blocked_group,
    workers.waiting_groups,
    workers.unknown_kinds,
    messages.failing_message,
    limits.long_waits,
    schedules.unfinished_schedules,
    schedules.overdue_schedules,
)
"""The rules that read rows. The dashboard applies them in the background, with `doctor`."""


def quick_problems(facts: Facts) -> list[Problem]:
    """Apply the rules that need only the counts of a queue, and its activity."""
    found = (problem for rule in QUICK for problem in rule(facts))
    return [replace(found_problem, queue=facts.location.name, holds=_never) for found_problem in found]


def all_problems(inquiry: Inquiry) -> list[Problem]:
    """Apply all rules to a queue."""
    found = (problem for rule in READING for problem in rule(inquiry))
    return quick_problems(inquiry.facts) + [
        replace(found_problem, queue=inquiry.facts.location.name) for found_problem in found
    ]


def despite_write_lock(problems: Iterable[Problem]) -> list[Problem]:
    """Leave out the problems that rest on missing heartbeats, which SQLite's write lock also holds back."""
    return [problem for problem in problems if problem.kind not in ("killed worker", "no worker", "stalled")]


def _never(_: Facts) -> bool:
    """Mark the result of a quick rule as outdated: a caller with newer facts applies the rule again."""
    return False
