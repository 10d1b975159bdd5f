"""The rule that reports calls which have waited long for a concurrency limit or rate limit, or for a worker."""

from collections.abc import Iterator

from qstore.errors import short_repr
from qstore.explore.activity.limits import by_limit, limits_of
from qstore.explore.activity.tables import Record
from qstore.explore.rules.records import Facts, Inquiry, Problem
from qstore.explore.rules.workers import RESTART, START, absence, lacks_worker

LONG = 3600
"""Seconds for which a call can wait for a limit without a hint."""


def long_waits(inquiry: Inquiry) -> Iterator[Problem]:
    """Report each limit for which a call has waited an hour. The text omits the key, which is an argument of a call."""
    facts = inquiry.facts
    if not _has_limited_calls(facts):
        return
    records = limits_of([inquiry.reader])
    if lacks_worker(facts):
        yield from _without_worker(facts, records)
        return
    for name, keys in by_limit(records).items():
        if (since := keys[0]["waiting_since"]) and facts.since(since) >= LONG:
            count = sum(key["waiting"] for key in keys)
            first = keys[0]["first_call"]
            yield Problem(
                "limit",
                f"the limit {short_repr(name)} holds back {count:,} call{'' if count == 1 else 's'}, and {first} has"
                f" waited for {facts.ago(since)}",
                "more workers would not help: raise the limit, or send fewer calls",
                is_hint=True,
                holds=lambda facts: _has_limited_calls(facts) and not lacks_worker(facts),
            )


def _without_worker(facts: Facts, records: list[Record]) -> Iterator[Problem]:
    """Report that no worker is there to start the calls that wait for limits. Ready calls have a rule of their own."""
    since = min((record["waiting_since"] for record in records if record["waiting_since"]), default=None)
    if since is None or facts.since(since) < RESTART or not _only_needs_worker(facts):
        return
    count = sum(record["waiting"] for record in records)
    what = f"{facts.terms.count(count)} {'waits' if count == 1 else 'wait'} for a limit, and {absence(facts)}"
    yield Problem("no worker", what, START, holds=_only_needs_worker)


def _only_needs_worker(facts: Facts) -> bool:
    is_reported_or_served = facts.counts.backlog.value or facts.alive
    return _has_limited_calls(facts) and not is_reported_or_served


def _has_limited_calls(facts: Facts) -> bool:
    """Whether calls wait for a limit, and not for the end of their queue's pause."""
    return bool(facts.counts.limited.value) and not facts.pause
