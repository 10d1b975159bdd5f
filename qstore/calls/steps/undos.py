"""The stored form of undos: which steps have one, whether they have begun, and whether the call was cancelled."""

from collections.abc import Iterable, Sequence

from qstore.calls.steps import Checkpoint, Steps
from qstore.calls.stored import StoredCall
from qstore.calls.stores import CallStores

UNDOS = Checkpoint("qstore:undos", "undoable")
"""A marker row of a call that has begun a step with an undo.

`cancel` changes its kind to `cancelling`. Once the undos have begun, its `result` is the call's error as a JSON string,
which is empty after a cancellation. Only a transaction that has locked the call's message changes this row.
"""

HAS_UNDO = '{"undo": true, '
"""The beginning of the stored result of a step with an undo."""


def undo_name(step: str) -> str:
    """Return the name of the step that undoes this step."""
    return f"undo:{step}"


def has_undo(checkpoint: Checkpoint) -> bool:
    """Whether this is a finished step with an undo."""
    return checkpoint.kind == "step" and (checkpoint.result or "").startswith(HAS_UNDO)


def with_undo(step: Checkpoint) -> Checkpoint:
    """Return the checkpoint of a finished step, marked as having an undo."""
    return step._replace(result=HAS_UNDO + (step.result or "").removeprefix("{"))


def marker_of(stores: CallStores, call: StoredCall) -> Checkpoint | None:
    """Read the row `UNDOS` of a call. A call without `started_at` has none, unless it is in its first run."""
    return Steps(stores).named(call.queue, [call.id], UNDOS.name).get(call.id)


def pending_undos(checkpoints: Iterable[Checkpoint]) -> list[str]:
    """Return the names of the finished steps whose undos have not finished, newest first."""
    finished = {checkpoint.name: checkpoint for checkpoint in checkpoints if checkpoint.kind == "step"}
    pending = (name for name, step in finished.items() if has_undo(step) and undo_name(name) not in finished)
    return sorted(pending, key=lambda name: finished[name].started_at, reverse=True)


def with_pending_undos(stores: CallStores, queue: str, ids: Sequence[int]) -> set[int]:
    """Return the ids of those of these calls that have pending undos."""
    steps = Steps(stores)
    marked = list(steps.named(queue, ids, UNDOS.name)) if ids else []
    if not marked:
        return set()
    return {id for id, checkpoints in steps.outlines(queue, marked).items() if pending_undos(checkpoints)}


def is_cancelling(checkpoints: Iterable[Checkpoint]) -> bool:
    """Whether the call was cancelled, and ends as `cancelled` after its undos."""
    return any(checkpoint.kind == "cancelling" for checkpoint in checkpoints)


def is_undoing(checkpoints: Iterable[Checkpoint]) -> bool:
    """Whether the call runs no ordinary step any more, because it was cancelled or its undos have begun."""
    for checkpoint in checkpoints:
        have_undos_begun = checkpoint.kind == "undoable" and checkpoint.result
        if have_undos_begun or checkpoint.kind == "cancelling":
            return True
    return False
