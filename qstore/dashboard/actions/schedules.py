"""The actions on schedules."""

from __future__ import annotations

from qstore.dashboard.actions.form import Action
from qstore.dashboard.pages.schedules import require_keys
from qstore.dashboard.source import Reachable, writing_to
from qstore.explore import View
from qstore.explore.rows.task_queues import call_stores
from qstore.explore.schedules import Operator


def change_schedule(action: Action, view: View, target: Reachable) -> int:
    """Run, pause, resume or remove a schedule."""
    task = action.fields.get("task")
    key = action.fields.get("schedule", "")
    if task is not None:
        require_keys(show_payloads=action.show_payloads)
    with writing_to(call_stores(view.places), target) as places:
        operator = Operator(view, places, action.fields.get("store"))
        if action.name != "run":
            return int(operator.change(action.name.removesuffix("-schedule"), task, key))
        operator.run(task, key)
    return 1
