"""The overview: whether all is well, and the state of each queue."""

from __future__ import annotations

from qstore.dashboard.pages.concerns import find_concerns
from qstore.dashboard.pages.status import read_statuses
from qstore.dashboard.rendering import render
from qstore.dashboard.visit import Visit


def overview(visit: Visit) -> str:
    """Show what needs attention, and then the queues."""
    now = visit.view.browse.now()
    statuses = read_statuses(visit.view, now)
    concerns = find_concerns(visit, statuses, now)
    return render(
        "overview.html",
        visit,
        "",
        now=now,
        statuses=statuses,
        problems=[each for each in concerns if not each.is_hint],
        hints=[each for each in concerns if each.is_hint],
    )
