"""The pages of failed attempts and of dead letters."""

from __future__ import annotations

from qstore.dashboard.actions import dead_filters
from qstore.dashboard.pages.arguments import after_id, chosen_queue, given_filters
from qstore.dashboard.rendering import render
from qstore.dashboard.visit import Visit


def failures(visit: Visit) -> str:
    """Show the failed attempts, the newest first. Without a search, the frequent errors come before them."""
    view, args = visit.view, visit.args
    queue = chosen_queue(visit).name if "queue" in args else None
    is_search = any(name in args for name in ("kind", "error", "before"))
    return render(
        "failures.html",
        visit,
        "failures",
        page=view.browse.failures(
            queue=queue, kind=args.get("kind"), error=args.get("error"), before=args.get("before")
        ),
        errors=[] if is_search else view.browse.errors(queue),
        has_activity=bool(view.activity.sources(queue)),
    )


def dead_letters(visit: Visit) -> str:
    """Show the dead letters of each queue by their error. If they are all in one queue, also list them."""
    browse, filters = visit.view.browse, dead_filters(visit.args)
    queues = [chosen_queue(visit).name] if "queue" in visit.args else visit.view.queues
    matches = {queue: browse.dead_matches(queue, **filters) for queue in queues}
    matches = {queue: found for queue, found in matches.items() if found.count or found.stopped}
    listed = next(iter(matches)) if len(matches) == 1 else None
    return render(
        "dead_letters.html",
        visit,
        "dead-letters",
        filters=given_filters(visit),
        matches=matches,
        listed=listed,
        page=browse.dead_letters(listed, **filters, after=after_id(visit)) if listed else None,
    )
