"""Decides which calls a bulk action keeps."""

from collections.abc import Sequence

from qstore.calls.records import parse_ref
from qstore.calls.selection import Selection
from qstore.calls.steps.recovery import Recovery
from qstore.calls.stored import CallId
from qstore.discovery import StoreLocation
from qstore.explore.activity.tables import by_mount, names_of
from qstore.explore.activity.waiting import has_calls_revision
from qstore.explore.effects.lookups import calls_with_field, chosen_queues, sent_in_steps, unfinished_among, with_undos
from qstore.explore.effects.waiters import Waiters
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.task_queues import task_queues


def pending_undos_among(locations: Sequence[StoreLocation], selection: Selection) -> dict[CallId, Recovery]:
    """Return the state of the steps of each chosen call that has pending undos."""
    found = {}
    for queue in chosen_queues(locations, selection):
        for id, recovery in with_undos(queue, selection.ids(queue.name), selection.dead[queue.name]).items():
            if recovery.pending_undos:
                found[CallId(queue.name, id)] = recovery
    return found


def needed_among(locations: Sequence[StoreLocation], selection: Selection) -> set[CallId]:
    """Return the chosen dead calls that have a waiter or pending undos, or that an unfinished workflow has sent.

    A dead workflow counts as unfinished, because it can wait for its children after a retry.
    """
    chosen = selection.calls()
    if not chosen:
        return set()
    waiters = Waiters(locations)
    needed = {call for call in chosen if waiters.of(call)}
    needed.update(pending_undos_among(locations, selection))
    for queues in by_mount(task_queues(locations)):
        if not has_calls_revision(Reader(queues[0])):
            continue
        names = names_of(queues)
        for queue in queues:
            needed |= _sent_by_unfinished(locations, selection, queue, names)
            # The message of a call that a workflow shares by its unique key can name another sender.
            for name, ids in sent_in_steps(queue).items():
                needed |= chosen.intersection(CallId(names.get(name, name), id) for id in ids)
    return needed


def _sent_by_unfinished(
    locations: Sequence[StoreLocation], selection: Selection, queue: StoreLocation, names: dict[str, str]
) -> set[CallId]:
    """Return the chosen dead calls of a queue whose messages name an unfinished workflow as their sender.

    `names`: the view's name of each queue of the mount, by its stored name.
    """
    senders = {}
    for call in calls_with_field(queue, "dead_letters", selection.dead[queue.name], "sent_in"):
        sender = parse_ref(call.sent_by or "")
        if call.is_from_workflow and sender is not None:
            name, id = sender
            senders[CallId(queue.name, call.id)] = CallId(names.get(name, name), id)
    unfinished = unfinished_among(locations, senders.values()).calls()
    return {call for call, sender in senders.items() if sender in unfinished}
