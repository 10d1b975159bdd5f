"""Finds the calls that `replace=True` has superseded. A call that lists one of them waits for its successor."""

from collections.abc import Sequence

from sqlalchemy import select

from qstore.calls.causes import Cause, cause_key
from qstore.calls.locations import connected
from qstore.calls.records import parse_ref
from qstore.calls.rows import table
from qstore.calls.stored import CallId
from qstore.discovery import StoreLocation
from qstore.explore.activity.tables import names_of
from qstore.explore.rows.task_queues import task_localkvs, task_queues

_KEY_START = cause_key("")

_VALUE_START = Cause("newer call").encode().partition(b",")[0]


def newest_successors(locations: Sequence[StoreLocation]) -> dict[CallId, CallId]:
    """Return the last successor of each superseded call in the queues of tasks."""
    successors: dict[CallId, CallId] = {}
    for localkv in task_localkvs(locations):
        names = names_of([queue for queue in task_queues(locations) if queue.mount == localkv.mount])
        for older, newer in _stored_successors(localkv):
            successors[_shown(older, names)] = _shown(newer, names)
    for call in sorted(successors, key=lambda call: -call.id):  # the newest first, so that each chain is walked once
        while successors[call] in successors and successors[call] != call:
            successors[call] = successors[successors[call]]
    return successors


def _stored_successors(localkv: StoreLocation) -> list[tuple[CallId, CallId]]:
    """Return each superseded call with the call that has replaced it, under the stored names of their queues."""
    kv = table(localkv.naming, localkv.store, "kv", "key", "value").c
    is_cause = kv.key.between(_KEY_START, f"{_KEY_START}~")
    query = select(kv.key, kv.value).where(is_cause, kv.value.between(_VALUE_START, _VALUE_START + b"~"))
    with connected(localkv) as connection:
        rows = connection.execute(query).all()
    pairs = []
    for key, value in rows:
        cause = Cause.decode(bytes(value))
        older = parse_ref(key.removeprefix(_KEY_START))
        newer = parse_ref(cause.ref or "") if cause is not None else None
        if older is not None and newer is not None:
            pairs.append((CallId(*older), CallId(*newer)))
    return pairs


def _shown(call: CallId, names: dict[str, str]) -> CallId:
    return CallId(names.get(call.queue, call.queue), call.id)
