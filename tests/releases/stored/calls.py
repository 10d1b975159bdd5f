"""An application with what 0.3.0 has added: results, deadlines, cancelling, limits, `after=`, steps and signals.

It reads them only through the public API, so a later release may change their tables and keys with a migration.
"""

import json
import multiprocessing
import time
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import count
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel
from sqlalchemy import Engine
from sqlalchemy.orm import sessionmaker

import qstore
from tests.releases.stored.contents import DAY, expect
from tests.releases.stored.features import WithActivity


class Address(BaseModel):
    city: str
    since: datetime


PAST = datetime(2020, 1, 1, tzinfo=UTC)
ADDRESS = Address(city="zäh 🦆", since=PAST)
ANSWER = {"by": "zäh 🦆", "sums": [1, 2.5, None]}
UNTYPED = {"id": UUID(int=17), "parts": [Decimal("9.90"), timedelta(seconds=1.5), "2020-01-02"]}
IN_ZONE = datetime(2020, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))

STATUS = ("ref", "task", "group", "state", "arguments", "attempts", "error", "sent_at", "started_at", "finished_at")
"""The attributes of a call that no upgrade and no import may change."""


def as_text(*values: Any) -> str:
    """Times are cut to seconds: the transport stores floats, which the databases round to other microseconds."""
    cut = (f"{each.astimezone(UTC):%F %T}" if isinstance(each, datetime) else each for each in values)
    return json.dumps([*cut], sort_keys=True, default=str)


def status_as_text(call: Any) -> str:
    """Before 0.7.0, a dead call could finish just before its start. The corrected time counts as the same."""
    values = {name: getattr(call, name) for name in STATUS}
    if call.state == "dead" and call.started_at is not None:
        values["finished_at"] = max(call.started_at, call.finished_at)
    return as_text(*values.values())


class WithCalls(WithActivity):
    """The release stops in the middle of each kind of workflow, and the checkout brings it to its end."""

    engine: Engine
    tasks: Any

    def mount(self) -> Any:
        from qstore import Limit, steps  # earlier releases import this module, too

        self.done: list[str] = []
        self.is_filling = False
        self.tasks = tasks = qstore.Tasks(
            self.metadata, queues=["default", "reports"], ordered_queues=["orders"], formats=[self.way.kv_format]
        )

        def note(text: str) -> None:
            self.done.append(text)
            if self.is_filling and text.startswith(("dead", "retried")):
                raise qstore.Reject("zäh 🦆") if text.startswith("dead") else OSError("no server")
            if self.is_filling and text.startswith("running"):
                message = qstore.current_message()
                assert message
                message.report_progress(2, of=5.5, note="zäh 🦆")
                time.sleep(DAY)

        def of_customer(customer: str, text: str) -> None:
            note(text)

        def address(text: str) -> Address:
            note(text)
            return ADDRESS

        def untyped(value: Any, when: datetime) -> None:
            note(f"untyped {value == UNTYPED} {when.tzinfo} {when.isoformat()}")

        runs = count()

        def flow(text: str) -> None:
            if next(runs) > 50:
                raise qstore.Reject("a call is woken again and again")  # otherwise, `drain` would never return
            seconds = DAY if self.is_filling else 0.001  # a sleep or a wait that was lost would end at once
            expect("the result of a step", steps.run("first", address, f"first of {text}"), ADDRESS)
            if text == "sleeping":
                steps.sleep("nap", seconds)
            elif text in ("waiting", "signalled", "answered"):
                expect("the value of a signal", steps.wait("answer", f"for {text}", seconds), ANSWER)
            steps.run("last", note, "retried after its signal" if text == "answered" else text)

        def with_errors() -> None:
            try:
                steps.run("parse", int, "no number")
            except ValueError:
                steps.run("fall back", note, "fallback")
            try:
                steps.wait("answer", "for errors", DAY)
                steps.run("use", note, "between errors")
            finally:
                steps.run("clean up", note, "cleanup")

        tasks.task(note, retry_delay=DAY)
        tasks.task(of_customer, name="ordered", queue="orders", group="customer", retry_delay=DAY)
        tasks.task(note, name="alone", limit=Limit(at_once=1))
        tasks.task(of_customer, name="twice a day", limit=Limit(name="sms", rate=2, period=DAY, by="customer"))
        tasks.task(note, name="secret", keep_arguments=False)
        tasks.task(address, queue="reports", keep_result=DAY)
        tasks.task(untyped)
        tasks.task(flow, atomic=False, retry_delay=DAY)
        tasks.task(with_errors, atomic=False)
        return tasks.stores

    def rows(self) -> dict[str, list[str]]:
        calls = self.tasks.find(self.engine, limit=1000)
        with qstore.open_view(self.place()) as view:
            steps = {it.ref: view.browse.steps(it.queue, it.id) for it in calls if it.task.endswith("flow")}
        activity = super().rows()
        return {
            "attempts": activity["attempts"],
            "calls": [status_as_text(call) for call in calls],
            "parked calls": [call.ref for call in calls if call.waits_for],
            "progress": [as_text(call.ref, float(it.done), it.of, it.note) for call in calls if (it := call.progress)],
            "steps": [as_text(ref, [name for name, *_ in kept]) for ref, kept in steps.items()],
        }

    def send(self, task: str, *arguments: Any, **options: Any) -> Any:
        return self.tasks[task].options(**options).send(self.engine, *arguments)

    def queue(self, name: str) -> Any:
        return (self.mounted.transport if name == "orders" else self.mounted.localqueue)(self.engine, name=name)

    def release(self, *refs: str) -> None:
        for queue, _, id in (ref.partition(":") for ref in refs):
            expect(f"release of {queue}:{id}", self.queue(queue).release(int(id)), True)

    def drain(self) -> list[str]:
        self.done.clear()
        self.tasks.worker(sessionmaker(self.engine)).drain()
        return [*self.done]

    def kill_worker_in(self, *calls: Any) -> None:
        """Leave calls running, with their progress and with leases for a day."""
        self.engine.dispose()
        process = multiprocessing.get_context("fork").Process(
            target=lambda: self.tasks.worker(sessionmaker(self.engine), visibility=DAY, timeout=2 * DAY).run()
        )
        process.start()
        try:
            end = time.monotonic() + 60
            while not all(self.tasks.status(self.engine, call).progress for call in calls):
                assert time.monotonic() < end, "the calls have reported no progress"
                time.sleep(0.05)
        finally:
            process.kill()
            process.join()

    def fill(self) -> dict[str, Any]:
        engine, tasks, send, self.is_filling = self.engine, self.tasks, self.send, True
        sent = {"running": send("alone", "running"), "stopped": send("ordered", "ada", "running and cancelled")}
        self.kill_worker_in(*sent.values())
        tasks.cancel(engine, sent["stopped"])
        send("ordered", "ada", "behind a cancelled call")
        sent["without a place"] = send("alone", "without a place")
        for customer in ("ada", "bob", "ada", "ada"):
            sent["beyond its rate"] = send("twice a day", customer, f"sms for {customer}")

        sent["result"], sent["cancelled"] = send("address", "result"), send("address", "cancelled")
        tasks.cancel(engine, sent["cancelled"])
        sent["expired"], sent["secret"] = send("address", "expired", expires=PAST), send("secret", "secret")
        sent["dead"], sent["delayed"] = send("note", "dead"), send("note", "delayed", delay=DAY)
        sent["retried"] = send("ordered", "bob", "retried in order")
        send("note", "after two queues", after=[sent["delayed"], sent["retried"], sent["result"]])
        send("note", "after a dead call", after=sent["dead"])
        send("note", "despite a dead call", after=[sent["dead"], sent["delayed"]], despite_dead=True)
        tasks.signal(engine, "for answered", ANSWER, keep=7 * 86_400)  # without `keep`, its receipt would free its name
        for text in ("sleeping", "waiting", "signalled", "answered", "dead with a step"):
            sent[text] = send("flow", text)
        sent["with errors"] = send("with_errors")
        has_cleaned_up = "cleanup" in self.drain()  # 0.3.0 does that too early

        tasks.signal(engine, "for signalled", ANSWER)  # no worker has seen it
        sent["late"], sent["later secret"] = send("note", "late", expires=PAST), send("secret", "later secret")
        send("note", "in time", expires=DAY)
        send("untyped", UNTYPED, IN_ZONE)
        sent["unique"] = send("ordered", "cy", "to be replaced", unique="key")
        return {"has cleaned up": has_cleaned_up, **{name: each.ref for name, each in sent.items()}}

    def use(self, stored: dict[str, Any]) -> None:
        engine, tasks, send = self.engine, self.tasks, self.send

        def status(name: str) -> Any:
            return tasks.status(engine, stored[name])

        def release(*names: str) -> None:
            self.release(*(stored[name] for name in names))

        def runs(when: str, *wanted: str) -> None:
            expect(f"what runs {when}", sorted(self.drain()), sorted(wanted))

        expect("a kept result", tasks["address"].result(engine, stored["result"]), ADDRESS)
        for name in ("cancelled", "expired"):
            with pytest.raises(qstore.CallFailed) as failed:
                tasks["address"].result(engine, stored[name])
            expect("the state of a call without a result", failed.value.state, name)
        progress = status("running").progress
        expect("progress", (progress.done, progress.of, progress.note), (2, 5.5, "zäh 🦆"))
        expect("a second signal of a name", tasks.signal(engine, "for answered", "another value"), False)
        assert send("address", "new").id > status("expired").id, "a ref is used a second time"
        expect("replace", send("ordered", "cy", "replaced", unique="key", replace=True).ref, stored["unique"])
        untyped = f"untyped True Europe/Berlin {IN_ZONE.isoformat()}"
        runs("at first", "in time", "later secret", "new", "replaced", "signalled", untyped)
        expect("a call beyond its deadline", status("late").state, "expired")
        expect("secret arguments", [status(name).arguments for name in ("secret", "later secret")], [None, None])

        release("sleeping", "waiting", "without a place", "beyond its rate")
        for customer in ("ada", "bob", "bob"):
            send("twice a day", customer, f"sms for {customer}")
        runs("if parked calls are woken too early, and of new calls with a rate", "sms for bob")
        tasks.signal(engine, "for waiting", ANSWER)
        release("answered")
        runs("after a signal, and at a retry", "retried after its signal", "waiting")
        tasks.signal(engine, "for errors", None)
        runs("after a caught error, and in finally", "between errors", *["cleanup"] * (not stored["has cleaned up"]))
        trail = {each.name: bool(each.error) for each in tasks.steps(engine, stored["with errors"])}
        expect("a trail", trail, {"parse": True, "fall back": False, "answer": False, "use": False, "clean up": False})
        release("delayed")
        runs("after a delay", "delayed", "despite a dead call")
        release("retried")
        expect("the order of after=", self.drain(), ["retried in order", "after two queues"])
        expect("retry_all", tasks.retry_all(engine, state="dead"), 2)
        runs("after a redrive", "after a dead call", "dead", "dead with a step")
        release("running", "stopped")
        runs("after the leases of the killed worker", "behind a cancelled call", "running", "without a place")
        expect("the call that was cancelled while it ran", status("stopped").state, "cancelled")
        left = sorted(
            (each.task, bool(each.waits_for)) for each in tasks.find(engine, state=["queued", "running", "dead"])
        )
        expect("the calls that wait for a day", left, [("flow", True), *[("twice a day", True)] * 3])
