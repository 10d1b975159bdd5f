"""The confirmation of a retry or a cancellation of the calls that an operator has ticked."""

from __future__ import annotations

from qstore.calls.operations import Calls
from qstore.calls.records import CallStatus
from qstore.dashboard.forecast import Forecast, forecast
from qstore.dashboard.rendering import render
from qstore.dashboard.request_context import RequestContext
from qstore.dashboard.ticks import TICKED, ticked_refs
from qstore.errors import InvalidInput, short_repr
from qstore.explore.effects import Action, Selection
from qstore.explore.rows.task_queues import call_stores


def confirm_ticked(context: RequestContext, action: Action) -> str:
    """List the ticked calls that "retry" or "cancel" would change and those that it would not, and show its form."""
    back = context.args.get("list", "calls")
    if back.partition("?")[0] not in ("calls", "dead-letters"):
        raise InvalidInput("list", f"expected the page Calls or Dead letters, found {short_repr(back)}")
    refs = ticked_refs(context.args.get(TICKED, ""))
    stores = call_stores(context.view.places)
    known = {call.ref: call for call in Calls(stores).statuses(refs)}
    allowed = [ref for ref in refs if ref in known and _would_change(context, action, known[ref])]
    effects = Forecast()
    if allowed:
        effects = forecast(action, lambda: Selection.of_refs(stores, allowed), in_bulk=True)
    unchanged = {call.ref for call in effects.unchanged}
    chosen = [ref for ref in allowed if ref not in unchanged]
    return render(
        "confirm_ticked.html",
        context,
        "confirm",
        action=action,
        known=known,
        chosen=chosen,
        skipped=[ref for ref in refs if ref not in allowed],
        forecast=effects,
        fields={TICKED: ",".join(chosen)},
        back=back,
    )


def _would_change(context: RequestContext, action: Action, call: CallStatus) -> bool:
    if action == "cancel":
        return call.state in ("queued", "running", "dead")
    if call.state != "queued" or call.waits_for is not None:
        return call.state == "dead"
    # A status does not say whether a call is due. So this can exceed the budget of 12 statements.
    message = context.view.browse.message(call.queue, call.id)
    return message is not None and message["state"] == "delayed"
