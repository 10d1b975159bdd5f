"""An application with what 0.5.0 has added: undos, retries of steps, schedules made at run time, and origins of calls.

Like `calls.py`, it reads them only through the public API.
"""

import json
import time
from dataclasses import astuple
from functools import partial
from threading import Thread
from typing import Any

from sqlalchemy.orm import Session, sessionmaker

import qstore
from tests.releases.in_process import succeed
from tests.releases.stored.calls import ADDRESS, ANSWER, Address, WithCalls, as_text
from tests.releases.stored.contents import DAY, expect
from tests.releases.stored.workflows import TENANT, tenant_middleware
from tests.support.conditions import wait_until

DUE_KEY = "shop:zäh 🦆 100%"

ASKED = ("killed", "rejected, failing", "reminder of rejected", "dependent")
"""The texts of the calls about which `qstore calls REF` is asked. The command is too slow for all calls."""

RELATED = ("sent_by", "sent_calls", "cancelled_by")
"""The keys of `qstore calls REF --json` that list other calls."""


class WithUndos(WithCalls):
    """The release stops before, in and between undos, between two attempts of a step, and before a tick."""

    EXPLAINED: tuple[str, ...] = ("why_cancelled", "is_cancelling", "pending_undos", "failed_steps", "running_step")
    """The keys of `qstore calls REF --json` that no upgrade and no import may change, besides `RELATED`."""

    def mount(self) -> Any:
        from qstore import steps  # earlier releases import this module, too

        self.done = []
        self.is_filling = False
        self.tasks = tasks = qstore.Tasks(self.metadata, queues=["default"], formats=[self.way.kv_format])
        tasks.add_middleware(tenant_middleware())

        @tasks.task(retry_delay=DAY)
        def note(text: str) -> None:
            self.done.append(text)
            if self.is_filling and "failing" in text:
                raise OSError("no server")

        def reserve() -> Address:
            return ADDRESS

        def free(text: str, reserved: Address) -> None:
            expect("the result that an undo gets", reserved, ADDRESS)
            note(text)

        def pack() -> None:
            message: Any = qstore.current_message()
            message.report_progress(1)
            time.sleep(DAY if self.is_filling else 0)

        @tasks.task(atomic=False, retry_delay=DAY)
        def order(session: Session, text: str) -> None:
            steps.options(undo=partial(free, f"stock of {text}")).run("stock", reserve)
            remind = note.options(delay=DAY).send
            steps.options(undo=steps.cancel_calls).run("reminder", remind, session, f"reminder of {text}")
            steps.options(undo=partial(free, "van")).run("van", reserve)
            if text == "killed":
                steps.run("pack", pack)
            if "rejected" not in text:
                steps.wait("decision", text, DAY)
            raise qstore.Reject("zäh 🦆")

        def charge() -> None:
            note("charge")
            raise ConnectionError("no bank")

        @tasks.task(atomic=False, retry_delay=DAY)
        def subscribe(session: Session) -> None:
            made = steps.run("renewal", note.schedule, session, "renewal", cron="@yearly", arguments={"text": "renew"})
            expect("the schedule that a step has returned", made, note.get_schedule(session, "renewal"))
            try:
                steps.options(max_attempts=3).run("charge", charge)
            except ConnectionError:
                steps.run("invoice", note, "invoice")

        @tasks.task(name="report: 100%", atomic=False, retry_delay=DAY)
        def report(key: str, address: Address) -> None:
            expect("the arguments and the header of a tick", (address, TENANT.get()), (ADDRESS, ANSWER))
            note(key)
            report.unschedule(self.engine, key)

        self.report: Any = report
        return tasks.stores

    def rows(self) -> dict[str, list[str]]:
        rows = super().rows()
        rows["steps"] = [
            as_text(call.ref, place, step.name, step.undo, step.waits_for_retry, step.error)
            for call in self.tasks.find(self.engine)
            for place, step in enumerate(self.tasks.steps(self.engine, call))
        ]
        rows["schedules"] = [as_text(*astuple(each)) for each in self.tasks.find_schedules(self.engine)]
        calls = self.tasks.find(self.engine)
        rows["explained calls"] = [self.explained(call.ref) for call in calls if call.arguments.get("text") in ASKED]
        return rows

    def explained(self, ref: str) -> str:
        call = json.loads(succeed("calls", self.place(), ref, "--json"))
        related = {key: [(other["ref"], other["step"]) for other in call[key]] for key in RELATED}
        return as_text(ref, {key: call[key] for key in self.EXPLAINED}, related)

    def schedule(self, key: str, **ticks: Any) -> None:
        self.report.schedule(self.engine, key, arguments={"key": key, "address": ADDRESS}, **ticks)

    def run_until_done(self, text: str) -> None:
        """Run a worker, because `drain` sends no ticks."""
        self.done.clear()
        worker = self.tasks.worker(sessionmaker(self.engine))
        thread = Thread(target=worker.run)
        thread.start()
        try:
            wait_until(lambda: text in self.done)
        finally:
            worker.stop()
            thread.join()

    def fill(self) -> dict[str, Any]:
        engine = self.engine
        tasks = self.tasks
        self.is_filling = True
        token = TENANT.set(ANSWER)
        self.schedule("failing tick", every=0.1)
        self.run_until_done("failing tick")
        sent = {"killed": self.send("order", "killed")}
        self.kill_worker_in(sent["killed"])

        for text in ("waiting", "rejected", "rejected, failing", "cancelled, failing", "cancelled", "cancelling"):
            sent[text] = self.send("order", text)
        sent["dependent"] = self.send("note", "dependent", after=sent["cancelled"], despite_cancelled=False)
        sent["subscription"] = self.send("subscribe")
        sent["outdated"] = self.send("note", "failing draft", unique="page", replace=True)
        self.drain()
        tasks.cancel(engine, sent["cancelled"])
        tasks.cancel(engine, sent["cancelled, failing"])
        self.send("note", "final", unique="page", replace=True)
        self.release(sent["subscription"].ref)
        self.drain()

        # No worker sees the rest.
        tasks.cancel(engine, sent["cancelling"])
        tasks.cancel(engine, sent["killed"])
        self.schedule(DUE_KEY, every=0.1)
        self.schedule("in Berlin", cron="0 0 1 7 *", timezone="Europe/Berlin")
        self.schedule("paused", every=0.1)
        self.report.pause_schedule(engine, "paused")
        TENANT.reset(token)
        self.is_filling = False
        return {name: each.ref for name, each in sent.items()}

    def use(self, stored: dict[str, Any]) -> None:
        self.use_calls(stored)
        self.use_schedules()

    def use_calls(self, stored: dict[str, Any]) -> None:
        engine = self.engine
        tasks = self.tasks

        def ends(name: str, state: str, *wanted: str) -> None:
            expect(f"what runs for the call {name!r}", self.drain(), [*wanted])
            expect(f"the state of the call {name!r}", tasks.status(engine, stored[name]).state, state)

        ends("cancelling", "cancelled", "van", "stock of cancelling")
        self.release(stored["killed"])
        ends("killed", "cancelled", "van", "stock of killed")
        tasks.signal(engine, "waiting", None)
        ends("waiting", "dead", "van", "stock of waiting")
        self.release(stored["rejected, failing"])
        ends("rejected, failing", "dead", "stock of rejected, failing")
        self.release(stored["cancelled, failing"])
        ends("cancelled, failing", "cancelled", "stock of cancelled, failing")
        tasks.retry(engine, stored["rejected"])
        ends("rejected", "dead")
        self.release(stored["subscription"])
        ends("subscription", "succeeded", "charge", "invoice")  # the third attempt is the last one
        self.release(stored["outdated"])
        ends("outdated", "cancelled")
        expect("the reminders that no undo has cancelled", tasks.find(engine, task="note", state="queued"), [])

    def use_schedules(self) -> None:
        engine = self.engine
        report = self.report
        before = report.get_schedule(engine, "failing tick")
        self.run_until_done(DUE_KEY)
        after = report.get_schedule(engine, "failing tick")
        expect("the ticks that were sent", self.done, [DUE_KEY])
        assert after.last_tick > before.last_tick, "a schedule has not ticked"
        expect("the last call of a schedule that skips its ticks", after.last_call, before.last_call)

        self.release(before.last_call)
        report.run_schedule(engine, "in Berlin")
        expect("the calls of schedules", sorted(self.drain()), ["failing tick", "in Berlin"])
        expect("resume_schedule", report.resume_schedule(engine, "paused"), True)
        self.run_until_done("paused")
        expect("the schedules that are left", [each.key for each in self.tasks.find_schedules(engine)], ["renewal"])
