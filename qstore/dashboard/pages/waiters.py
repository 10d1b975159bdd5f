"""The page that lists the calls that wait for a call."""

from heapq import nsmallest

from werkzeug.exceptions import NotFound

from qstore.calls.operations import Calls
from qstore.calls.stored import CallId
from qstore.dashboard.pages.arguments import required
from qstore.dashboard.rendering import render
from qstore.dashboard.request_context import RequestContext
from qstore.errors import short_repr
from qstore.explore.effects import MOST_FOR_PAGE, Waiters
from qstore.explore.rows.task_queues import call_stores

MOST_WAITERS = 50


def waiting(context: RequestContext) -> str:
    """List the first calls that wait for the call with a `ref`, and what happens to them if it is given up."""
    ref = required(context, "ref")
    stores = call_stores(context.view.places)
    reader = Calls(stores)
    call = reader.status(ref)
    if call is None:
        raise NotFound(f"There is no call {short_repr(ref)}. A ref has a queue and an id, as in default:41.")
    # No index finds the waiters. So the page does not refresh itself, and can exceed the budget of 12 statements.
    waiters = Waiters(stores, most=MOST_FOR_PAGE)
    found = waiters.of(CallId(call.queue, call.id))
    listed = nsmallest(MOST_WAITERS, found, key=lambda waiter: waiter.call)
    statuses = {status.ref: status for status in reader.statuses([waiter.call.ref for waiter in listed])}
    return render(
        "waiting.html",
        context,
        "waiting",
        call=call,
        rows=[(waiter, statuses[waiter.call.ref]) for waiter in listed if waiter.call.ref in statuses],
        total=len(found),
        is_partial=waiters.is_partial,
        is_costly=True,
    )
