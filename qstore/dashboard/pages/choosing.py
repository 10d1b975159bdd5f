"""Reads which calls or messages the address of a confirmation chooses: by id, ticked, by a search, or dead letters."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from werkzeug.exceptions import NotFound

from qstore.calls.operations import Calls
from qstore.calls.selection import Action, Seen, Selection
from qstore.dashboard.call_search import CONDITIONS, call_filter
from qstore.dashboard.pages.arguments import chosen_queue, given_filters, integer
from qstore.dashboard.reasons import dead_filters
from qstore.dashboard.rendering import url
from qstore.dashboard.request_context import RequestContext
from qstore.dashboard.selections import MOST_COUNTED, TICKED, ticked_refs
from qstore.errors import InvalidInput, short_repr
from qstore.explore.browse import Matches
from qstore.explore.rows.task_queues import call_stores

COUNT_SECONDS = 10.0
"""The time after which a search stops counting."""


@dataclass(frozen=True, kw_only=True)
class Chosen:
    """A selection, and what its confirmation says about it."""

    selection: Selection
    noun: str = "call"
    back: str
    afterwards: str
    queue: str | None = None
    """The queue, unless calls were ticked or searched for."""
    conditions: Mapping[str, str] = field(default_factory=dict)
    ticked: list[str] | None = None
    message: Mapping[str, Any] | None = None
    matches: Matches | None = None


def by_search(context: RequestContext, action: Action) -> Chosen:
    """Choose the calls that match a search."""
    conditions = {name: context.args[name] for name in CONDITIONS if name in context.args}
    filter = call_filter(conditions, context.view.browse.now(), show_payloads=context.show_payloads)
    selection = Calls(call_stores(context.view.places)).matching(action, filter, COUNT_SECONDS, MOST_COUNTED)
    listing = url("calls", conditions)
    return Chosen(selection=selection, back=listing, afterwards=listing, conditions=conditions)


def by_boxes(context: RequestContext, action: Action) -> Chosen:
    """Choose the ticked calls. "Back" leads to their list, with the same boxes ticked."""
    listing = context.args.get("list", "calls")
    if listing.partition("?")[0] not in ("calls", "dead-letters"):
        raise InvalidInput("list", f"expected the page Calls or Dead letters, found {short_repr(listing)}")
    refs = ticked_refs(context.args.get(TICKED, ""))
    selection = Calls(call_stores(context.view.places)).named(action, refs)
    boxes = url("", ticked=",".join(refs)).partition("?")[2]
    back = f"{listing}{'&' if '?' in listing else '?'}{boxes}" if boxes else listing
    return Chosen(selection=selection, back=back, afterwards=listing, ticked=refs)


def by_error(context: RequestContext, action: Action) -> Chosen:
    """Choose the dead letters of a queue that match the filters of their page."""
    queue = _queue_for(context, action)
    filters = dead_filters(context.view.browse, queue, context.args, show_payloads=context.show_payloads)
    matches = context.view.browse.dead_matches(queue, **filters)
    selection = Selection(is_partial=matches.stopped)
    if matches.count:
        for ids in context.view.dead_letters(queue=queue, **filters).batches(MOST_COUNTED, up_to=matches.up_to):
            selection.dead[queue].update(ids)
    return Chosen(
        selection=selection,
        noun="dead call" if context.has_calls(queue) and action.verb != "delete" else "dead letter",
        back=url("dead-letters", given_filters(context), queue=queue),
        afterwards=url("dead-letters", queue=queue),
        queue=queue,
        conditions=given_filters(context),
        matches=matches,
    )


def by_id(context: RequestContext, action: Action, name: str) -> Chosen:
    """Choose one call or message. `name`: the action in the address, which also says where its button was."""
    queue = _queue_for(context, action)
    id = integer(context, "id")
    is_call = context.has_calls(queue)
    message = context.view.browse.message(queue, id)
    noun = context.words(queue).message
    is_for_dead = name not in ("cancel", "delete", "run-now")
    if is_for_dead:
        noun = "dead call" if is_call else "dead letter"
    if message is None or (name != "cancel" and (message["state"] == "dead") != is_for_dead):
        ref = f"{queue}:{id}" if is_call else id
        raise NotFound(f"The queue {queue} no longer has the {noun} {ref}. Nothing was changed.")
    selection = Selection()
    if message["state"] == "dead":
        selection.dead[queue].add(id)
    else:
        selection.messages[queue][id] = Seen(message["state"] == "in flight", message["attempt"])
    back = url("message", queue=queue, id=id)
    afterwards = url("dead-letters", given_filters(context), queue=queue)
    if name == "cancel-dead":
        back = afterwards
    elif name == "delete":
        afterwards = url("queue", name=queue)
    elif name in ("cancel", "retry-steps", "run-now"):
        back = url("call", ref=f"{queue}:{id}")
        afterwards = back
    return Chosen(selection=selection, noun=noun, back=back, afterwards=afterwards, queue=queue, message=message)


def _queue_for(context: RequestContext, action: Action) -> str:
    queue = chosen_queue(context).name
    needs_calls = action.verb == "cancel" or action.is_of_steps
    if needs_calls and not context.has_calls(queue):
        raise InvalidInput("queue", f"expected a queue of tasks, found {short_repr(queue)}")
    return queue
