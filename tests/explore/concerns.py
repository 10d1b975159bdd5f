"""The findings that `doctor` and the overview of the dashboard share."""

import qstore
from qstore.dashboard.pages.overview import find_concerns
from qstore.dashboard.pages.status import read_statuses
from qstore.dashboard.request_context import Checkup, RequestContext
from qstore.explore.doctor import examine
from tests.support.findings import USUAL_HINTS

HOUR = 3600

OTHER_RULES = ("no worker", "missed schedule", "overdue schedules", "backlog", "busy", "stalled", "paused task")


def found(target):
    """Return the findings by their kind, after a check that the overview shows the same.

    The overview has stricter rules for workers that are absent or start nothing: see `dashboard/test_verdict.py`.
    """
    problems = [each for each in examine(target) if each.queue and each.kind not in USUAL_HINTS]
    with qstore.open_view(target) as view:
        visit, now = RequestContext(view, {}, True, True, Checkup(problems, 0), "shop"), view.browse.now()
        concerns = find_concerns(visit, read_statuses(view, now), now)
    shown = [(name, each) for each in concerns for name in each.subject.split(", ")]
    assert comparable(shown) == comparable((each.queue, each) for each in problems)
    return {each.kind: each for each in problems}


def comparable(by_queue):
    return sorted((name, each.command, each.is_hint) for name, each in by_queue if each.kind not in OTHER_RULES)
