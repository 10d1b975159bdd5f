"""Collects how a call relates to other calls, for its page in the dashboard and for `qstore calls REF`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from qstore.calls.operations import Calls
from qstore.calls.records import CallStatus
from qstore.explore.explain.blockers import MOST_LISTED
from qstore.explore.explain.explanation import Explanation


class Related(NamedTuple):
    """Another call. `task` is None and `state` is `unknown` if the call is no longer kept."""

    ref: str
    task: str | None = None
    state: str = "unknown"
    error: str | None = None
    waits_for: str | None = None


class Relation(NamedTuple):
    """Some of the `total` calls that have one relation to a call. `name` is the key in JSON."""

    name: str
    title: str
    calls: list[Related]
    total: int


@dataclass(frozen=True, slots=True)
class CallReport:
    """What an operator needs to know about a call besides its status, its steps and its attempts."""

    why_queued: str | None
    signal: str | None
    """The name of the signal that the call waits for."""
    relations: list[Relation]

    @property
    def shown(self) -> list[Relation]:
        """The relations that have calls. A chain of one call is left out, because `blocked_by` begins with it."""
        return [each for each in self.relations if each.total > (each.name == "dead_chain")]

    def as_record(self) -> dict[str, Any]:
        """Return the report for JSON."""
        record: dict[str, Any] = {"why_queued": self.why_queued, "signal": self.signal}
        for each in self.relations:
            record |= {each.name: [call._asdict() for call in each.calls], f"{each.name}_count": each.total}
        return record


def report_on(calls: Calls, call: CallStatus, explanation: Explanation | None) -> CallReport:
    """Read the report of a call. Only a queued call needs its `explanation`."""
    data = explanation.data if explanation else {}

    def relation(name: str, title: str, refs: Sequence[str], total: int = 0) -> Relation:
        listed = refs[-MOST_LISTED:]
        known = {it.ref: Related(it.ref, it.task, it.state, it.error, it.waits_for) for it in calls.statuses(listed)}
        return Relation(name, title, [known.get(ref, Related(ref)) for ref in listed], total or len(refs))

    return CallReport(
        why_queued=explanation.sentence if explanation and call.state == "queued" else None,
        signal=data.get("signal"),
        relations=[
            relation("blocked_by", "Waits for", data.get("blocked_by", []), data.get("blocked_by_count", 0)),
            relation("dead_chain", "The chain to a dead call", data.get("dead_chain", [])),
            relation("cycle", "Calls that wait for each other", data.get("cycle", [])),
        ],
    )
