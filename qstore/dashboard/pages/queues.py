"""The page of a queue, and what is known about one of its messages."""

import json
from dataclasses import replace
from typing import Any

from qstore.dashboard.call_search import require_groups
from qstore.dashboard.masking import masked
from qstore.dashboard.pages.arguments import after_id, chosen_queue
from qstore.dashboard.pages.groups import hides_group, with_hidden_groups, without_group
from qstore.dashboard.pages.payloads import indented, with_whole_arguments
from qstore.dashboard.pages.status import read_statuses
from qstore.dashboard.rendering import render
from qstore.dashboard.request_context import RequestContext
from qstore.explore.rows import states
from qstore.queues.cancelling import PLACEHOLDER

MOST_ATTEMPTS = 20

_STATES_OF_CALLS = {
    "ready": "queued: can start",
    "waiting": "queued: behind its group",
    "in flight": "running",
    "delayed": "queued: waits, or is due later",
    "stuck": "queued: stuck",
    "orphaned": "queued: orphaned",
}
"""The labels of the filter `state` in a queue of tasks. Its values are the states of messages."""


def queue(context: RequestContext) -> str:
    """Show the counts of a queue, its last hour and its messages."""
    view = context.view
    args = context.args
    location = chosen_queue(context, "name")
    now = view.browse.now()
    group = args.get("group")
    if group is not None:
        require_groups(are_hidden=context.hides_groups(location.name))
    page = view.browse.messages(
        location.name, state=args.get("state"), kind=args.get("kind"), group_id=group, after=after_id(context)
    )
    return render(
        "queue.html",
        context,
        "queue",
        now=now,
        status=read_statuses(view, now, location.name)[0],
        states=states.OF_TRANSPORT if location.kind.has_groups else states.OF_LOCALQUEUE,
        state_labels=_STATES_OF_CALLS if context.has_calls(location.name) else {},
        page=replace(page, rows=with_whole_arguments(context, location.name, page.rows)),
        hidden_groups=with_hidden_groups(context, location.name, page.rows),
        placeholder=json.dumps(PLACEHOLDER) if location.kind.has_groups and context.has_calls(location.name) else None,
        waits=view.browse.parked(location.name, [row["id"] for row in page.rows if row["state"] == "delayed"]),
        # With a group, the page exceeds its 12 statements: `explain` reads messages, attempts, steps and workers.
        explanation=None if group is None else view.explain(group, queue=location.name, capped=True),
    )


def about_message(context: RequestContext, queue: str, id: int, *, has_left: bool = False) -> dict[str, Any]:
    """Read a message, its explanation and its attempts, for a template. `has_left`: the message no longer exists."""
    view = context.view
    found = None
    explanation = None
    if not has_left:
        found = view.browse.message(queue, id)
        has_groups = view.place(queue).kind.has_groups
        explanation = view.explain(seq=id, queue=queue, capped=True) if has_groups else view.explain(id=id, queue=queue)
    is_group_hidden = found is None or hides_group(context, queue, found)
    if explanation and is_group_hidden and "group_id" in explanation.data:
        explanation = replace(explanation, sentence=without_group(explanation.sentence, explanation.data["group_id"]))
    attempts = view.activity.attempts(queue=queue, message_id=id, limit=MOST_ATTEMPTS + 1)
    return {
        "queue": queue,
        "id": id,
        "message": found,
        "payload": indented(masked(found["payload"], is_cut=found["is_cut"]))
        if found and context.show_payloads
        else None,
        "is_group_hidden": is_group_hidden,
        "explanation": explanation,
        "attempts": attempts[:MOST_ATTEMPTS],
        "has_more_attempts": len(attempts) > MOST_ATTEMPTS,
        "has_activity": bool(attempts or view.activity.sources(queue)),
    }
