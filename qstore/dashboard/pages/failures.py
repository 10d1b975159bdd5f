"""The pages of failed attempts and of dead letters."""

from collections import Counter
from dataclasses import replace
from typing import Any

from qstore.dashboard.pages.arguments import after_id, chosen_queue, given_filters
from qstore.dashboard.pages.groups import with_hidden_groups
from qstore.dashboard.pages.payloads import with_whole_arguments
from qstore.dashboard.reasons import dead_filters, exactly, merged, part_in, search_text, shared_parts, with_similar
from qstore.dashboard.rendering import allowed, render
from qstore.dashboard.request_context import RequestContext
from qstore.explore.browse import Matches, Page
from qstore.explore.effects.lookups import with_stored_commits
from qstore.explore.rows.filters import filter_dead_letters
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.similar import comparable
from qstore.explore.rows.stored_commits import Committed, count_committed
from qstore.queues.reasons import without_commit_advice


def failures(context: RequestContext) -> str:
    """Show the failed attempts, the newest first. Without a search, the frequent errors come before them."""
    view = context.view
    args = context.args
    queue = chosen_queue(context).name if "queue" in args else None
    is_search = any(name in args for name in ("kind", "error", "before"))
    error = search_text(args["error"], show_payloads=context.show_payloads) if "error" in args else None
    page = view.browse.failures(queue=queue, kind=args.get("kind"), error=error, before=args.get("before"))
    return render(
        "failures.html",
        context,
        "failures",
        page=page,
        dead_reason=_dead_reason(context, page) if "error" in args else None,
        errors=[] if is_search else [with_search(context, error_group) for error_group in view.browse.errors(queue)],
        has_activity=bool(view.activity.sources(queue)),
    )


def dead_letters(context: RequestContext) -> str:
    """Show the dead letters of each queue by their error. If they are all in one queue, also list them."""
    browse = context.view.browse
    queues = [chosen_queue(context).name] if "queue" in context.args else context.view.queues
    filters = {
        queue: dead_filters(browse, queue, context.args, show_payloads=context.show_payloads) for queue in queues
    }
    matches = {queue: browse.dead_matches(queue, **filters[queue]) for queue in queues}
    matches = {queue: found for queue, found in matches.items() if found.count or found.stopped}
    listed = next(iter(matches)) if len(matches) == 1 else None
    page = browse.dead_letters(listed, **filters[listed], after=after_id(context)) if listed else None
    # This can exceed the budget of 12 statements: it needs one for each queue of tasks, and two for the listed calls.
    committed = {queue: _committed(context, queue, filters[queue], found) for queue, found in matches.items()}
    committed_ids = set[int]()
    if listed and page and context.has_calls(listed):
        committed_ids = with_stored_commits(context.view.place(listed), {row["id"] for row in page.rows})
    return render(
        "dead_letters.html",
        context,
        "dead-letters",
        filters=given_filters(context),
        matches=matches,
        groups={
            queue: _groups(context, queue, filters[queue], found, committed[queue]) for queue, found in matches.items()
        },
        committed=committed,
        committed_ids=committed_ids,
        listed=listed,
        page=replace(page, rows=with_whole_arguments(context, listed, page.rows)) if listed and page else None,
        hidden_groups=with_hidden_groups(context, listed, page.rows) if listed and page else set(),
    )


def with_search(context: RequestContext, error: dict[str, Any]) -> dict[str, Any]:
    """Return a group of similar errors with the key `search`: the text that finds its failures."""
    return error | {"search": next(shared_parts(allowed(context, error["pattern"])), "")}


def _dead_reason(context: RequestContext, page: Page) -> str | None:
    """Return the search text for the dead letters that belong to the failures on a page. None if there are none."""
    ended = [row for row in page.rows if row["outcome"] == "dead-lettered"]
    # A search can exceed the budget of 12 statements: two for each queue, and two for each row that was redriven.
    for row in ended[:5]:
        message = context.view.browse.message(row["queue"], row["message_id"])
        if message and message["reason"]:
            return part_in(allowed(context, message["reason"]), context.args["error"])
    return context.args["error"] if ended[5:] else None


def _committed(context: RequestContext, queue: str, filters: dict[str, Any], found: Matches) -> Committed:
    """Count the matching dead calls whose tasks have committed."""
    if not context.has_calls(queue) or found.up_to is None:
        return Committed(Counter())
    every_filter: dict[str, Any] = dict.fromkeys(("reason", "kind", "older_than")) | filters
    return count_committed(filter_dead_letters(Reader(context.view.place(queue)), **every_filter), found.up_to)


def _groups(
    context: RequestContext, queue: str, filters: dict[str, Any], found: Matches, committed: Committed
) -> list[dict[str, Any]]:
    """Return the rows of the error table, each with its `filters` and the number of calls that have `committed`.

    Similar errors are merged, except in a search. A search merges one error before and after a commit.
    """
    groups = found.reasons
    errors = {comparable(row["reason"] or "") for row in found.all_reasons}
    if "reason" not in filters and "after" not in context.args:
        groups = with_similar(context.view.browse, queue, filters, found, show_payloads=context.show_payloads)
    elif "reason" in filters and len(groups) > len(errors) == 1:
        groups = [merged(groups) | {"part": context.args["reason"]}]
    rows = []
    for group in groups:
        reason = group["reason"] or ""
        own = exactly(reason, is_hidden=allowed(context, reason) != reason)
        row = group | {
            "error": without_commit_advice(reason),
            "filters": given_filters(context) | ({"reason": group["part"]} if "part" in group else own),
            "committed": sum(committed.by_reason[member] for member in group.get("reasons", [reason])),
        }
        rows.append(row)
    return rows
