"""Add to the explanation of a waiting call which calls it waits for now, and where their chain ends."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from qstore.calls.locations import stored_name
from qstore.calls.operations import Calls
from qstore.calls.outcomes import Failure
from qstore.calls.stored import CallId
from qstore.discovery import StoreLocation
from qstore.explore.activity.paused_tasks import paused_tasks_of
from qstore.explore.activity.tables import Record, sources_of
from qstore.explore.activity.wait_graph import WaitGraph
from qstore.explore.activity.waiting import checkpoints_of
from qstore.explore.explain.explanation import Explanation
from qstore.explore.rows.calls import is_call
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.task_queues import call_stores
from qstore.explore.rules.cycles import ADVICE, describe_cycle, some_refs
from qstore.explore.rules.messages import HELD_BACK_ADVICE
from qstore.explore.rules.workers import pause_of_task

MOST_LISTED = 20
"""The most refs in `blocked_by`."""


def with_blockers(reader: Reader, locations: Sequence[StoreLocation], found: Explanation) -> Explanation:
    """If a message is a call that waits for other calls, add these calls to its explanation. The state stays."""
    id = found.data.get("id", found.data.get("seq"))
    if id is None or not _is_waiting_call(reader, id, found):
        return found
    graph = WaitGraph(reader, locations)
    graph.follow([id])
    call = CallId(stored_name(reader.location), id)
    blockers = _refs(graph, graph.blockers.get(call, ()))
    dead_chain = _refs(graph, graph.chain_to(graph.dead[0])) if graph.dead else []
    cycle = _refs(graph, next(graph.cycles(), []))
    failure = graph.failed_dependency(call)

    sentences = _with_direct_blockers(found, graph, call, blockers)
    commands = [found.command]
    for ref, pause in _paused_blockers(reader, locations, blockers):
        problem = pause_of_task(pause, reader.now())
        sentences.append(f"The call {ref} cannot start: {problem.sentence}.")
        commands.append(problem.command)
    if failure is not None:
        sentences.append(_describe_failure(graph, failure, has_begun=bool(checkpoints_of(reader, id))))
    if dead_chain:
        sentences.append(_describe_dead_chain(dead_chain, graph.ref(call), is_doomed=failure is not None))
        commands.append(f"calls PLACE {dead_chain[-1]}")
    if cycle:
        sentences.append(f"The {describe_cycle(cycle)}: {ADVICE}.")
    has_found_cause = bool(dead_chain or cycle)
    if graph.unread and not has_found_cause:
        last = graph.ref(graph.unread[0])
        sentences.append(f"The chain was followed only up to {last}.")
        commands.append(f"explain PLACE --ref {last}")

    data: dict[str, Any] = {
        **found.data,
        "blocked_by": blockers[:MOST_LISTED],
        "blocked_by_count": len(blockers),
        "dead_chain": dead_chain,
        "failed_dependency": None if failure is None else graph.ref(CallId(failure.queue, failure.id)),
        "cycle": cycle,
        "signal": graph.signals.get(call),
    }
    return Explanation(found.state, " ".join(sentences), data, "\n".join(filter(None, commands)))


def _is_waiting_call(reader: Reader, id: int, found: Explanation) -> bool:
    """Whether a message is a parked call, or a call behind the head of its group."""
    if "waits_for" in found.data:
        return True
    return found.state == "behind" and is_call(reader, id)


def _paused_blockers(
    reader: Reader, locations: Sequence[StoreLocation], blockers: list[str]
) -> Iterator[tuple[str, Record]]:
    """For each paused task among the first blockers, yield the ref of one of its queued calls, and its pause."""
    sources = sources_of([reader]) if blockers else []
    pauses = {pause["task"]: pause for source in sources for pause in paused_tasks_of(source)}
    if not pauses:
        return
    for blocker in Calls(call_stores(locations), reader.clock).statuses(blockers[:MOST_LISTED]):
        if blocker.state == "queued" and blocker.task in pauses:
            yield blocker.ref, pauses.pop(blocker.task)


def _refs(graph: WaitGraph, calls: Iterable[CallId]) -> list[str]:
    return [graph.ref(call) for call in calls]


def _with_direct_blockers(found: Explanation, graph: WaitGraph, call: CallId, blockers: list[str]) -> list[str]:
    """Return the sentence of an explanation, and one about the call's blockers if that says something new."""
    if not blockers:
        if call in graph.blockers and not graph.unread:
            return [found.sentence, "All its dependencies have ended since, and a worker has yet to wake it."]
    elif found.state == "behind":
        if "waits_for" in found.data:
            return [f"The call {graph.ref(call)} is behind {blockers[0]}, the head of its group.", found.sentence]
    elif found.data["waits_for"] != f"the call {some_refs(blockers)}":
        return [found.sentence, f"Now it is held back by {some_refs(blockers)}."]
    return [found.sentence]


def _describe_failure(graph: WaitGraph, failure: Failure, *, has_begun: bool) -> str:
    """Say what becomes of a call that needs the success of a call that was cancelled or has expired."""
    failed = graph.ref(CallId(failure.queue, failure.id))
    need = f"needs the success of {failed}, which {failure.ending}"
    if has_begun:
        return f"Its wait {need}. So the wait raises CallFailed when the other calls have ended."
    return f"It will never start, because it {need}. A worker cancels it once all its dependencies have ended."


def _describe_dead_chain(chain: list[str], ref: str, *, is_doomed: bool) -> str:
    """Say that the last call of a chain of dependencies is dead, and holds back the call `ref`.

    `is_doomed`: another dependency has failed, so that a retry of the dead call would not help.
    """
    *between, dead = chain
    through = f" through {some_refs(between)}" if between else ""
    advice = "" if is_doomed else f": {HELD_BACK_ADVICE}"
    return f"The call {dead} is dead, and holds back {ref}{through}{advice}."
