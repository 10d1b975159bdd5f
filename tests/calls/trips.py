"""Two workflows whose steps fail on demand, for the tests of what an operator sees and does."""

from contextlib import suppress
from typing import Any

from qstore import Reject, steps


class Trips:
    """A step fails while its name is in `broken`. `work` returns the names of the steps and undos that took effect."""

    stuck: Any
    plain: Any

    def __init__(self, app, queue="default"):
        self.app, self.broken, self.effects = app, set(), []
        task = app.tasks.task(atomic=False, max_attempts=1, queue=queue)

        def trip() -> None:
            steps.run("quote", self.do, "quote")
            steps.options(undo=lambda _: self.do("unbook")).run("<flight>", self.do, "flight")
            card = steps.options(max_attempts=3, retry_delay=600, undo=lambda _: self.do("refund"))
            card.run("card", self.do, "card")
            if "mistake" in self.broken:
                steps.run("ticket", self.do, "ticket")
                steps.run("ticket", self.do, "ticket")
            try:
                steps.run("hotel", self.do, "hotel")
            except OSError:
                steps.run("notify", self.do, "notify")
                raise

        def mails() -> None:
            try:
                steps.run("sms", self.do, "sms")
            except OSError:
                steps.run("letter", self.do, "letter")
            sent = []
            for name in ("ada", "bob", "eve"):
                with suppress(OSError):
                    sent.append(steps.run(name, self.do, name))
            if len(sent) < 3:
                raise Reject("some mails were not sent")

        self.trip, self.mails = task(trip), task(mails)

    def do(self, name: str) -> str:
        if name in self.broken:
            raise OSError(f"{name} is down")
        self.effects.append(name)
        return name

    def start(self, task, *broken):
        sent = task.send(self.app.engine)
        self.work(*broken)
        return sent

    def work(self, *broken):
        self.broken, self.effects = set(broken), []
        self.app.drain()
        return self.effects
