"""The page of signals."""

from collections.abc import Sequence

from werkzeug.exceptions import Forbidden

from qstore.calls.trail import StepStatus
from qstore.common.validation import check_text
from qstore.dashboard.reasons import digest
from qstore.dashboard.rendering import render
from qstore.dashboard.request_context import RequestContext
from qstore.explore.activity.signals import awaited_signals, kept_signals
from qstore.explore.charts.task_figures import records_calls

MOST_SIGNALS = 50


def signals(context: RequestContext) -> str:
    """List the signals that calls wait for, and those that have come and are kept."""
    search = check_text("search", text) if (text := context.args.get("search", "").strip()) else None
    if search is not None and not context.show_payloads:
        raise Forbidden("This dashboard hides the names of signals, so you cannot search in them.")
    sources = context.view.activity.sources(None) if context.task_queues else []
    with_signals = list(filter(records_calls, sources))
    return render(
        "signals.html",
        context,
        "signals",
        has_signals=bool(with_signals),
        awaited=awaited_signals(with_signals, search, MOST_SIGNALS + 1),
        kept=kept_signals(with_signals, search, MOST_SIGNALS + 1),
        most=MOST_SIGNALS,
        is_costly=search is not None,
    )


def digest_of_wait(signal: str, steps: Sequence[StepStatus]) -> str:
    """Return a hash that stands for the open wait of a call. Its next wait for the same signal has another one."""
    return digest(repr([signal, *((step.name, step.started_at) for step in steps if step.finished_at is None)]))
