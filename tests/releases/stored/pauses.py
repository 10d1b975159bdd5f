"""An application with what 0.6.0 has added: the pause of a schedule in code, and more facts about steps."""

from typing import Any

from tests.releases.stored.contents import expect
from tests.releases.stored.undos import WithUndos


class WithPauses(WithUndos):
    """Adds a schedule in code, which ticks if its pause is lost."""

    EXPLAINED = (*WithUndos.EXPLAINED, "failed_step", "running_since")

    def mount(self) -> Any:
        stores = super().mount()
        self.tasks.schedule(self.tasks["note"], name="in code", every=1, arguments={"text": "tick in code"})
        return stores

    def fill(self) -> dict[str, Any]:
        self.tasks.pause_schedule(self.engine, "in code")
        return super().fill()

    def use(self, stored: dict[str, Any]) -> None:
        super().use(stored)
        expect("resume_schedule in code", self.tasks.resume_schedule(self.engine, "in code"), True)
        self.run_until_done("tick in code")
