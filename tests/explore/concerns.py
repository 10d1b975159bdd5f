"""The findings that `doctor` and the overview of the dashboard share."""

import qstore
from qstore.dashboard.pages.overview import find_concerns
from qstore.dashboard.pages.status import read_statuses
from qstore.dashboard.request_context import Checkup, RequestContext
from qstore.explore.doctor import examine
from tests.support.findings import USUAL_HINTS

HOUR = 3600


def found(target):
    """Return the findings by their kind, after a check that the overview shows the same."""
    problems = [each for each in examine(target) if each.queue and each.kind not in USUAL_HINTS]
    with qstore.open_view(target) as view:
        visit, now = RequestContext(view, {}, True, True, Checkup(problems, 0), "shop"), view.browse.now()
        shown = find_concerns(visit, read_statuses(view, now), now)
    assert sorted((each.subject, each.command, each.is_hint) for each in shown) == sorted(
        (each.queue, each.command, each.is_hint) for each in problems
    )
    return {each.kind: each for each in problems}
