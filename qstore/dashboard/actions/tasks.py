"""The actions that pause and resume a task."""

from qstore.dashboard.actions.form import Form
from qstore.dashboard.source import Reachable, writing_to
from qstore.errors import InvalidInput, short_repr
from qstore.explore import View
from qstore.explore.activity.tables import by_mount
from qstore.explore.rows.task_queues import task_queues
from qstore.explore.task_pauses import has_task, pause_task, resume_task


def change_task(form: Form, view: View, target: Reachable) -> int:
    """Pause or resume a task in each mount that has it. Returns the number of these mounts."""
    task = form.fields.get("task", "")
    pauses = [pause for pause in view.activity.paused_tasks() if pause["task"] == task]
    with writing_to(task_queues(view.places), target) as locations:
        mounts = by_mount(locations)
        if form.name == "resume-task":
            form.check_pauses(pauses[-1:])  # of several mounts, a page shows the last pause
            were_paused = [resume_task(queues, task) for queues in mounts]
            return sum(were_paused)
        if pauses:
            return 0
        with_task = [queues for queues in mounts if has_task(queues, task)]
        if not with_task:
            raise InvalidInput("task", f"expected the task of a worker or of a call, found {short_repr(task)}")
        for queues in with_task:
            pause_task(queues, task, form.reason())
    return len(with_task)
