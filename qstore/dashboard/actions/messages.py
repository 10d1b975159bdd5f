"""The actions on a queue, its messages and its dead letters."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Any

from qstore.common.validation import check_choice
from qstore.dashboard.actions.form import Action
from qstore.dashboard.actions.results import MESSAGE_STATES, Outdated, outdated
from qstore.dashboard.reasons import dead_filters
from qstore.discovery.location import choose_queue
from qstore.explore import View
from qstore.explore.browse.dead_letters import BATCH
from qstore.explore.deletions import Deleter
from qstore.explore.redrives import Redriver
from qstore.explore.rows.states import LAST
from qstore.explore.rows.task_queues import task_queues
from qstore.explore.rows.terms import Terms
from qstore.queues.internals import internals
from qstore.queues.locks import MessageState
from qstore.queues.repository import QueueRepository


def change_queue(action: Action, view: View, repository: QueueRepository[Any]) -> Iterator[int]:
    """Pause or resume a queue, or change its messages. Yields the number of changes of each transaction."""
    match action.name:
        case "pause":
            repository.pause(action.fields.get("note", ""))
            yield 1
        case "resume":
            yield repository.resume()
        case "release" | "delete":
            yield _change_message(action, view, repository)
        case _:
            yield from _change_dead_letters(action, view, repository)


def _terms(action: Action, view: View) -> Terms:
    return Terms(action.queue, any(queue.name == action.queue for queue in task_queues(view.places)))


def _deleter(action: Action, view: View, repository: QueueRepository[Any]) -> Deleter:
    return Deleter(view.places, choose_queue(view.places, action.queue), repository)


def _change_message(action: Action, view: View, repository: QueueRepository[Any]) -> int:
    id = action.number("id")
    state = check_choice("state", action.fields["state"], MESSAGE_STATES)
    shown = MessageState(MESSAGE_STATES[state], action.number("attempt", "a number of attempts"))
    if action.name == "release":
        found = internals(repository).change_if("release", id, shown)
    else:
        found = _deleter(action, view, repository).delete(
            [id], lambda queue: internals(queue).change_if("delete", id, shown)
        )
    if found == shown:
        return 1
    raise outdated(_terms(action, view), id, state, found.name if found else None)


def _change_dead_letters(action: Action, view: View, repository: QueueRepository[Any]) -> Iterator[int]:
    """Redrive or delete the dead letters that the page showed or counted.

    This skips a message that has become a dead letter since then, also for a second time.
    """
    counted_at = _dead_by(action)

    def change(ids: Sequence[int]) -> int:
        if action.name == "redrive":
            return Redriver(view.places, choose_queue(view.places, action.queue), repository).redrive(ids, counted_at)
        deleter = _deleter(action, view, repository)
        return deleter.delete_dead_letters(ids, in_bulk="id" not in action.fields, dead_by=counted_at)

    if "id" not in action.fields:
        yield from map(change, counted_dead_letters(action, view))
    elif change([id := action.number("id")]):
        yield 1
    else:
        raise Outdated(
            f"The page showed {_terms(action, view).name(id)} as dead. It was returned to the queue or deleted since."
            " Nothing was changed. Load its page again."
        )


def counted_dead_letters(action: Action, view: View) -> Iterable[Sequence[int]]:
    """Return the ids of the dead letters that the confirmation has counted, in batches."""
    if action.name == "cancel-dead":
        check_choice("queue", action.queue, [queue.name for queue in task_queues(view.places)])
    filters = dead_filters(view.browse, action.queue, action.fields, show_payloads=action.show_payloads)
    if "counted_at" in action.fields:
        filters["older_than"] = datetime.fromtimestamp(max(_dead_by(action) - filters.get("older_than", 0), 0), UTC)
    return view.dead_letters(queue=action.queue, **filters).batches(BATCH, up_to=action.number("up_to"))


def _dead_by(action: Action) -> float:
    """Return the epoch seconds at which the page has shown or counted its dead letters."""
    if "counted_at" not in action.fields:
        return float(LAST)
    return min(action.number("counted_at", "epoch microseconds") / 1e6, LAST)
