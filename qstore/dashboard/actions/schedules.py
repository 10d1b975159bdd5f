"""The actions on schedules."""

from qstore.dashboard.actions.form import Form
from qstore.dashboard.actions.results import Changed
from qstore.dashboard.pages.schedules import require_keys
from qstore.dashboard.source import Reachable, writing_to
from qstore.explore import View
from qstore.explore.rows.task_queues import call_stores
from qstore.explore.schedules import Operator, UnknownSchedule


def change_schedule(form: Form, view: View, target: Reachable) -> Changed:
    """Run, pause, resume or remove a schedule."""
    task = form.fields.get("task")
    key = form.fields.get("schedule", "")
    if task is not None:
        require_keys(show_payloads=form.show_payloads)
    with writing_to(call_stores(view.places), target) as locations:
        operator = Operator(view, locations, form.fields.get("store"))
        try:
            if form.name == "run":
                return Changed(1, call=operator.run(task, key))
            return Changed(int(operator.change(form.name.removesuffix("-schedule"), task, key)))
        except UnknownSchedule:  # it was removed after the page was loaded
            return Changed(0)
