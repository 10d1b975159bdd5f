"""Add to the explanation of a waiting call which calls it waits for now, and where their chain ends."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from qstore.calls.places import stored_name
from qstore.calls.stored import CallId
from qstore.discovery import StoreLocation
from qstore.explore.activity.wait_graph import WaitGraph
from qstore.explore.explain.explanation import Explanation
from qstore.explore.rows.calls import is_call
from qstore.explore.rows.reading import Reader
from qstore.explore.rules.cycles import ADVICE, describe_cycle, some_refs

MOST_LISTED = 20
"""The most refs in `blocked_by`."""


def with_blockers(reader: Reader, places: Sequence[StoreLocation], found: Explanation) -> Explanation:
    """Return the explanation of a message with more sentences and data. Its state stays the same."""
    id = found.data.get("id", found.data.get("seq"))
    if id is None or not ("waits_for" in found.data or (found.state == "behind" and is_call(reader, id))):
        return found
    graph = WaitGraph(reader, places)
    call = CallId(stored_name(reader.place), id)
    graph.follow([id])
    ref = graph.ref(call)
    blockers = [graph.ref(each) for each in graph.blockers.get(call, ())]
    chain = [graph.ref(each) for each in graph.chain_to(graph.dead[0])] if graph.dead else []
    cycle = [graph.ref(each) for each in next(graph.cycles(), [])]
    sentences = [found.sentence]
    commands = [found.command]
    if blockers and found.state != "behind" and found.data["waits_for"] != f"the call {some_refs(blockers)}":
        sentences.append(f"Now it is held back by {some_refs(blockers)}.")
    elif blockers and found.state == "behind" and "waits_for" in found.data:
        sentences.insert(0, f"The call {ref} is behind {blockers[0]}, the head of its group.")
    elif call in graph.blockers and not blockers and not graph.unread:
        sentences.append("All its dependencies have ended since, and a worker has yet to wake it.")
    if chain:
        through = f" through {some_refs(chain[:-1])}" if chain[1:] else ""
        sentences.append(f"The call {chain[-1]} is dead, and holds back {ref}{through}: retry or cancel the dead call.")
        commands.append(f"calls PLACE {chain[-1]}")
    if cycle:
        sentences.append(f"The {describe_cycle(cycle)}: {ADVICE}.")
    if graph.unread and not (chain or cycle):
        sentences.append(f"The chain was followed only up to {graph.ref(graph.unread[0])}.")
        commands.append(f"explain PLACE --ref {graph.ref(graph.unread[0])}")
    data: dict[str, Any] = {
        "blocked_by": blockers[:MOST_LISTED],
        "blocked_by_count": len(blockers),
        "dead_chain": chain,
        "cycle": cycle,
        "signal": graph.signals.get(call),
    }
    return Explanation(found.state, " ".join(sentences), {**found.data, **data}, "\n".join(filter(None, commands)))
