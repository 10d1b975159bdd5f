"""Pauses or resumes a queue, or releases one of its messages."""

from qstore.common.validation import check_choice
from qstore.dashboard.actions.form import Form
from qstore.dashboard.actions.results import Outdated
from qstore.dashboard.source import Reachable, repository_of
from qstore.discovery.location import choose_queue
from qstore.explore import View
from qstore.explore.rows.states import OF_TRANSPORT
from qstore.explore.rows.task_queues import task_queues
from qstore.explore.rows.terms import Terms
from qstore.queues.internals import internals
from qstore.queues.locks import MessageState

_STATES = {state: "ready" if state in ("waiting", "orphaned") else state for state in OF_TRANSPORT}
"""Maps each state that a page shows to the state of the message alone, because its group can change meanwhile."""


def change_queue(form: Form, view: View, target: Reachable) -> int:
    """Apply "pause", "resume" or "release". Returns the number of changes."""
    queue = choose_queue(view.places, form.queue)
    with repository_of(queue, target) as repository:
        if form.name == "pause":
            if view.activity.pauses(queue=queue.name):  # the page then shows the other operator's reason
                return 0
            repository.pause(form.reason())
            return 1
        if form.name == "resume":
            form.check_pauses(view.activity.pauses(queue=queue.name))
            return int(repository.resume())
        id = form.number("id")
        state = check_choice("state", form.fields["state"], _STATES)
        shown = MessageState(_STATES[state], form.number("attempt", "a number of attempts"))
        found = internals(repository).release_if(id, shown)
    if found != shown:
        raise _outdated(Terms(queue.name, queue in task_queues(view.places)), id, state, found.name if found else None)
    return 1


def _outdated(terms: Terms, id: int, shown: str, found: str | None) -> Outdated:
    """Return the error for a message that has changed since a page has `shown` its state."""
    if found is None:
        change = "It has left the queue since: it was handled, deleted or made a dead letter."
    elif found == _STATES[shown]:
        change = "A worker has taken it again since."
    elif found == "in flight" and terms.are_calls:
        change = "Now it is running."
    else:
        change = f"Now it is {'due' if found == 'ready' else found}."
    if terms.are_calls:
        shown = "running" if shown == "in flight" else "queued"
    return Outdated(f"The page showed {terms.name(id)} as {shown}. {change} Nothing was changed. Load its page again.")
