"""The rule that reports calls which wait for each other."""

from collections.abc import Iterator, Sequence
from itertools import islice

from qstore.calls.locations import stored_name
from qstore.explore.activity.wait_graph import WaitGraph
from qstore.explore.activity.waiting import has_calls_revision
from qstore.explore.rules.records import Inquiry, Problem

MOST_NAMED = 5
"""The most calls in a sentence, and the most cycles that are reported for a queue."""

ADVICE = "cancel one of them"


def waiting_for_each_other(inquiry: Inquiry) -> Iterator[Problem]:
    """Report cycles of dependencies and groups. A cycle through several queues is reported for the first queue."""
    reader = inquiry.reader
    if not inquiry.facts.counts.delayed.value or not has_calls_revision(reader):
        return
    graph = WaitGraph(reader, inquiry.locations)
    graph.follow(graph.with_dependencies())
    for cycle in islice(graph.cycles(), MOST_NAMED):
        if cycle[0].queue == stored_name(reader.location):
            refs = [graph.ref(call) for call in cycle]
            yield Problem(
                "cycle",
                f"the {describe_cycle(refs)}",
                ADVICE,
                command=f"calls PLACE {refs[0]}",
                message_id=cycle[0].id,
                holds=lambda facts: bool(facts.counts.delayed.value),
            )


def describe_cycle(refs: Sequence[str]) -> str:
    """Say that calls wait for each other. The words follow an article."""
    return f"calls {some_refs(refs)} wait for each other"


def some_refs(refs: Sequence[str]) -> str:
    """Join the first refs, and count the others."""
    *first, last = [*refs[:MOST_NAMED], f"{len(refs) - MOST_NAMED:,} more"] if refs[MOST_NAMED:] else refs
    return f"{', '.join(first)} and {last}" if first else last
