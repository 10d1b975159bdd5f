"""`RunState`: how far a run has come, and whether it is interrupted."""

from typing import Never

from qstore.errors import short_repr
from qstore.tasks.steps import NotKept


class RunState:
    """The state that `StepLog`, `StepRunner` and `Ending` share."""

    def __init__(self) -> None:
        self.seen: set[str] = set()
        """The names of the steps, sleeps and waits that this run has reached."""
        self.current: str | None = None
        """The step, sleep, wait or undo that the run is in."""
        self.interruption: BaseException | None = None
        """The exception that ends the run even if the task catches it: an interruption, or a misuse of steps."""

    def interrupt(self, error: BaseException) -> None:
        """Let the run end with this exception, unless it is interrupted already."""
        self.interruption = self.interruption or error

    def raise_if_interrupted(self) -> None:
        """Raise the interruption, if there is one."""
        if self.interruption is not None:
            raise self.interruption

    def refuse_attribute(self, step: str, attribute: str) -> Never:
        """End the run, because the task has used an attribute that was not stored with the error of a step."""
        found = f"the task uses `{attribute}` of the error of the step {short_repr(step)}, which was not kept"
        mistake = NotKept(f"{found}. Catch the error in the step's function, and return what you need of it")
        self.interrupt(mistake)
        try:
            raise mistake
        finally:
            del mistake  # the traceback refers to this frame
