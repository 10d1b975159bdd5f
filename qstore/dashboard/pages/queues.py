"""The pages of a queue and of a message."""

from __future__ import annotations

from qstore.dashboard.pages.arguments import after_id, chosen_queue, integer
from qstore.dashboard.pages.payloads import indented
from qstore.dashboard.pages.status import read_statuses
from qstore.dashboard.rendering import render
from qstore.dashboard.visit import Visit
from qstore.explore.rows import states

MOST_ATTEMPTS = 20


def queue(visit: Visit) -> str:
    """Show the counts of a queue, its last hour and its messages."""
    view, args, place = visit.view, visit.args, chosen_queue(visit, "name")
    now, group = view.browse.now(), args.get("group")
    page = view.browse.messages(
        place.name, state=args.get("state"), kind=args.get("kind"), group_id=group, after=after_id(visit)
    )
    return render(
        "queue.html",
        visit,
        "queue",
        now=now,
        status=read_statuses(view, now, place.name)[0],
        states=states.OF_TRANSPORT if place.kind.has_groups else states.OF_LOCALQUEUE,
        page=page,
        # With a group, the page needs more than 12 statements: `explain` reads its messages, attempts and workers.
        explanation=None if group is None else view.explain(group, queue=place.name, capped=True),
    )


def message(visit: Visit) -> str:
    """Show why a message does not move, its payload and its attempts."""
    view, place, id = visit.view, chosen_queue(visit), integer(visit, "id")
    found = view.browse.message(place.name, id)
    attempts = view.activity.attempts(queue=place.name, message_id=id, limit=MOST_ATTEMPTS + 1)
    return render(
        "message.html",
        visit,
        "message",
        queue=place.name,
        id=id,
        message=found,
        payload=indented(found["payload"]) if found and visit.show_payloads else None,
        explanation=view.explain(seq=id, queue=place.name, capped=True)
        if place.kind.has_groups
        else view.explain(id=id, queue=place.name),
        attempts=attempts[:MOST_ATTEMPTS],
        has_more_attempts=len(attempts) > MOST_ATTEMPTS,
        has_activity=bool(attempts or view.activity.sources(place.name)),
    )
