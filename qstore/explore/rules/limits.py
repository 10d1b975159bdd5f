"""The rule that reports calls which have waited long for a concurrency limit or rate limit."""

from __future__ import annotations

from collections.abc import Iterator

from qstore.errors import short_repr
from qstore.explore.activity.limits import by_limit, limits_of
from qstore.explore.rules.records import Facts, Inquiry, Problem

LONG = 3600
"""Seconds for which a call can wait for a limit without a hint."""


def long_waits(inquiry: Inquiry) -> Iterator[Problem]:
    """Report each limit for which a call has waited an hour. The text omits the key, which is an argument of a call."""
    facts = inquiry.facts
    if not _has_limited_calls(facts):
        return
    for name, keys in by_limit(limits_of([inquiry.reader])).items():
        if (since := keys[0]["waiting_since"]) and facts.since(since) >= LONG:
            count = sum(each["waiting"] for each in keys)
            first = keys[0]["first_call"]
            yield Problem(
                "limit",
                f"the limit {short_repr(name)} holds back {count:,} call{'' if count == 1 else 's'}, and {first} has"
                f" waited for {facts.ago(since)}",
                "more workers would not help: raise the limit, or send fewer calls",
                is_hint=True,
                holds=_has_limited_calls,
            )


def _has_limited_calls(facts: Facts) -> bool:
    return bool(facts.counts.limited.value)
