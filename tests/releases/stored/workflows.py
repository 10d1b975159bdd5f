"""An application with what 0.4.0 has added: kept errors, child calls, lists of limits, debouncing and headers.

Like `calls.py`, it reads them only through the public API.
"""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from decimal import Decimal
from enum import Enum
from importlib import import_module
from importlib.util import find_spec
from types import SimpleNamespace
from typing import Any

import pytest
from pydantic import ValidationError
from sqlalchemy.orm import Session

import qstore
from tests.releases.stored.calls import ADDRESS, ANSWER, Address, WithCalls, as_text
from tests.releases.stored.contents import DAY, expect

TENANT: ContextVar[Any] = ContextVar("tenant", default=None)


class Colour(Enum):
    RED = "red"


class Declined(LookupError):
    """An application's error, whose constructor does not take its `args`."""

    def __init__(self, *, amount: Decimal) -> None:
        super().__init__("zäh 🦆", 402)
        self.amount, self.colour, self.earlier = amount, Colour.RED, [KeyError("card")]
        self.response = SimpleNamespace(status_code=402, text='{"why": "zäh"}', json=lambda: {"why": "zäh"})


def fail(text: str) -> None:
    if text == "invalid":
        Address.model_validate({"street": "a street"})
    if text == "group":
        raise ExceptionGroup("two errors", [TimeoutError("slow"), Declined(amount=Decimal(1))])
    raise Declined(amount=Decimal("9.90")) from ConnectionResetError(104, "reset")


def kept_of(error: BaseException) -> list[Any]:
    """What docs/workflows.md promises of a kept error."""
    if isinstance(error, ValidationError):
        return [(each["loc"], each["type"], each["msg"]) for each in error.errors()]
    found = [type(error).__name__, str(error), getattr(error, "errno", None)]
    found += map(kept_of, getattr(error, "exceptions", [error.__cause__] if error.__cause__ else []))
    if isinstance(error, Declined):
        found += [error.args, error.amount, error.colour, *map(kept_of, error.earlier)]
        found += [error.response.status_code, error.response.text, error.response.json()]
    return found


def trace_id() -> str | None:
    """Return the id of the current trace in Sentry. Without a DSN, the SDK sends nothing."""
    if not find_spec("sentry_sdk"):
        return None
    import sentry_sdk

    if not sentry_sdk.is_initialized():
        sentry_sdk.init(dsn="", default_integrations=False, spotlight=False)
    return str(sentry_sdk.get_traceparent()).partition("-")[0]


def tenant_middleware() -> Any:
    class Tenants(qstore.Middleware):
        @contextmanager
        def around_send(self, sending: Any) -> Iterator[None]:
            sending.headers.setdefault("tenant", TENANT.get())
            yield

        @contextmanager
        def around_run(self, message: Any) -> Iterator[None]:
            token = TENANT.set(message.headers.get("tenant"))
            try:
                yield
            finally:
                TENANT.reset(token)

    return Tenants()


class WithWorkflows(WithCalls):
    """Steps that have failed while the release ran would succeed now, so a lost error takes the other branch."""

    def mount(self) -> Any:
        from qstore import Limit, steps  # earlier releases import this module, too

        self.done, self.is_filling = [], False
        self.tenants, self.traces = set[str](), dict[str, str | None]()
        queues: Any = {"queues": ["default", "reports", "mails"], "ordered_queues": ["orders"]}
        self.tasks = tasks = qstore.Tasks(self.metadata, **queues, formats=[self.way.kv_format])

        tasks.add_middleware(tenant_middleware())
        if trace_id():
            import_module("qstore.sentry").instrument(tasks)

        def note(text: str) -> None:
            self.done.append(text)
            self.tenants.add(json.dumps(TENANT.get()))
            self.traces[text] = trace_id()
            if self.is_filling and text.startswith(("dead", "retried")):
                raise qstore.Reject("zäh 🦆") if text.startswith("dead") else OSError("no server")
            if self.is_filling and text.startswith("running"):
                message: Any = qstore.current_message()
                message.report_progress(1)
                time.sleep(DAY)

        def of_customer(customer: str, text: str) -> None:
            note(text)

        def address(text: str) -> Address:
            note(text)
            return ADDRESS

        def pause(text: str) -> None:  # a wait that was not kept would end at once
            expect("the value of a signal", steps.wait("pause", text, DAY if self.is_filling else 0.001), ANSWER)

        def hotel(text: str) -> None:
            fail(text) if self.is_filling else note(f"hotel of {text}")

        def trip(text: str) -> None:
            steps.run("flight", note, f"flight of {text}")
            try:
                steps.run("hotel", hotel, text)
            except Exception as error:
                with pytest.raises((Declined, ValidationError, ExceptionGroup)) as original:
                    fail(text)
                expect("the class of a kept error", isinstance(error, original.type), True)
                expect("a kept error", kept_of(error), kept_of(original.value))
                steps.run("refund", note, "retried refund" if text == "refunding" else f"refund of {text}")
                if text == "forgotten":
                    raise qstore.Retry(DAY) from error
                if text == "rejected":
                    raise qstore.Reject from error
                pause("go")
                steps.run("mail", note, f"mail about {text}")

        def counted() -> None:
            message: Any = qstore.current_message()
            steps.run("first", note, "retried first step" if message.attempt == 1 else "first step")
            steps.run("second", note, f"retried second step in attempt {message.attempt}, {message.is_last_attempt}")

        def timed_out() -> None:
            try:
                steps.wait("approval", "too late", 0.001 if self.is_filling else DAY)
            except steps.NoSignal:
                pause("go")
                steps.run("last", note, "without approval")

        def parent(session: Session, text: str) -> None:
            send = tasks["address"].options
            many = steps.run("many", tasks["address"].send_many, session, [{"text": f"child {n}"} for n in range(2)])
            late = steps.run("late", send(queue="default", delay=DAY).send, session, f"late child of {text}")
            dead = steps.run("dead", send().send, session, "dead child") if "dead" in text else late
            expect("what a step has sent", {type(each) for each in (*many, late, dead)}, {qstore.Sent})
            try:
                steps.wait_for("children", [*many, late, dead], despite_dead=text == "despite dead")
            except qstore.CallFailed as error:
                pause("go")
                steps.run("last", note, f"{text}: a child is {error.state}")
            else:
                results = [tasks["address"].result(session, each) for each in (*many, late)]
                expect("the results of children", results, [ADDRESS] * 3)
                steps.run("last", note, f"{text}: all children have ended")

        def waiting(text: str) -> None:
            steps.run("first", note, f"first of {text}")
            pause(text)
            steps.run("last", note, text)

        limits = [Limit(name="alone", at_once=1), Limit(name="thrice", rate=3, period=DAY)]
        tasks.task(note, retry_delay=DAY)
        tasks.task(address, queue="reports", keep_result=DAY)
        tasks.task(name="ordered", queue="orders", group="customer")(of_customer)
        tasks.task(name="limited", limit=limits)(note)
        for function in (trip, timed_out, parent, waiting):
            tasks.task(function, atomic=False, retry_delay=DAY)
        tasks.task(counted, atomic=False, retry_delay=DAY, max_attempts=3)
        tasks.task(name="ordered parent", queue="orders", group="text", atomic=False, retry_delay=DAY)(parent)
        tasks.task(name="limited flow", atomic=False, retry_delay=DAY, limit=limits)(waiting)
        tasks.task(name="secret trip", atomic=False, retry_delay=DAY, keep_arguments=False)(trip)
        return tasks.stores

    def rows(self) -> dict[str, list[str]]:
        fields = ["name", "kind", "started_at", "finished_at", "result"]
        steps = [
            # Later releases hide the input that an error of pydantic quotes.
            as_text(call.ref, place, *(getattr(step, name) for name in fields), str(step.error).partition("input_")[0])
            for call in self.tasks.find(self.engine, limit=1000)
            for place, step in enumerate(self.tasks.steps(self.engine, call))
        ]
        with qstore.open_view(self.place()) as view:
            columns = ["limit", "key", "running", "waiting", "waiting_since", "first_call"]
            limits = [as_text(*(row[column] for column in columns)) for row in view.activity.limits()]
        return super().rows() | {"all steps": sorted(steps), "all limits": sorted(limits)}

    def late_child(self, text: str) -> str:
        [call] = self.tasks.find(self.engine, arguments={"text": f"late child of {text}"})
        return str(call.ref)

    def debounce(self, text: str, days: int) -> Any:
        return self.send("note", text, unique="page", replace=True, delay=days * DAY, max_delay=3 * DAY)

    def due_at(self, ref: str) -> float:
        with qstore.open_view(self.place()) as view:
            [row] = (row for row in view.peek("queue", 1000, queue="default") if f"default:{row['id']}" == ref)
        return float(row["visible_at"].timestamp())

    def fill(self) -> dict[str, Any]:
        engine, tasks, send, self.is_filling = self.engine, self.tasks, self.send, True
        token = TENANT.set(ANSWER)
        sent = {"resumed": send("limited flow", "resumed"), "counted": send("counted")}
        self.drain()
        sent["running"] = send("limited", "running")
        self.kill_worker_in(sent["running"])
        tasks.signal(engine, "resumed", ANSWER)  # it finds the slot taken
        self.release(sent["counted"].ref)

        for text in ("declined", "invalid", "group", "refunding", "forgotten", "rejected", "cancelled"):
            sent[text] = send("trip", text)
        sent["secret"], sent["finished"] = send("secret trip", "secret"), send("waiting", "finished")
        tasks.signal(engine, "finished", ANSWER)
        send("timed_out")
        send("waiting", "signalled")
        for text in ("plain", "with dead", "despite dead", "has failed", "will fail"):
            sent[text] = send("parent", text)
        send("ordered parent", "in order")
        send("ordered", "in order", "behind a parent")
        self.drain()
        time.sleep(0.01)
        tasks.cancel(engine, self.late_child("has failed"))
        tasks.cancel(engine, sent["cancelled"])
        tasks.cancel(engine, sent["secret"])
        self.drain()

        for text in ("charged", "to be cancelled", "half cancelled"):
            sent[text] = send("note", text, delay=DAY)
            after = [sent[text], *([sent["cancelled"]] if text == "half cancelled" else [])]
            sent[f"after {text}"] = send("note", f"after {text}", after=after, despite_cancelled=False)
        sent["debounced"] = self.debounce("first draft", 1)
        self.debounce("second draft", 2)
        send("note", "after a debounced call", after=sent["debounced"])
        self.drain()

        tasks.signal(engine, "signalled", ANSWER, keep=0.001)  # no worker sees it before it expires
        send("note", "traced")
        send("note", "paused", queue="mails")
        self.queue("mails").pause("a reason")
        TENANT.reset(token)
        self.is_filling = False
        times = [tasks.status(engine, sent["debounced"]).sent_at.timestamp(), self.due_at(sent["debounced"].ref)]
        time.sleep(1)  # so that a `max_delay` that counts from a later send ends in another second
        return {name: each.ref for name, each in sent.items()} | {"trace": trace_id(), "times": times}

    def use(self, stored: dict[str, Any]) -> None:
        engine, tasks, (sent_at, due_at) = self.engine, self.tasks, stored["times"]

        def runs(what: str, *wanted: str) -> None:
            found = self.drain()
            failed = [call.error for call in tasks.find(engine) if "AssertionError" in (call.error or "")]
            expect(f"the errors {what}", failed, [])
            expect(f"what runs {what}", sorted(found), sorted(wanted))

        self.tenants.clear()
        runs("at first", "signalled", "traced")
        if stored["trace"]:
            expect("the trace in Sentry", self.traces["traced"], stored["trace"])

        tasks.signal(engine, "too late", ANSWER)
        tasks.signal(engine, "go", ANSWER)
        mails = [f"mail about {text}" for text in ("declined", "invalid", "group")]
        runs("after kept errors", *mails, "without approval", "has failed: a child is cancelled")
        self.release(stored["refunding"], stored["forgotten"], stored["counted"])
        second = "retried second step in attempt 3, False"  # the attempt before the first step no longer counts
        runs("at retries", "retried refund", "mail about refunding", "hotel of forgotten", second)

        self.release(stored["plain"], stored["after charged"])
        runs("if calls that wait for others are woken too early")
        tasks.cancel(engine, self.late_child("will fail"))
        texts = ("plain", "with dead", "despite dead", "in order")
        self.release(*map(self.late_child, texts))
        ended = [f"{text}: all children have ended" for text in texts if text != "with dead"]
        children = [f"late child of {text}" for text in texts]
        runs("after children", *children, *ended, "will fail: a child is cancelled", "behind a parent")
        expect("the order in a parent's group", self.done.index(ended[-1]) < self.done.index("behind a parent"), True)
        expect("retry_all", tasks.retry_all(engine, task="address", state="dead"), 2)
        runs("after dead children", "dead child", "dead child", "with dead: all children have ended")

        tasks.cancel(engine, stored["to be cancelled"])
        self.release(stored["charged"], stored["half cancelled"])
        runs("with despite_cancelled=False", "charged", "after charged", "half cancelled")
        states = [tasks.status(engine, stored[f"after {text}"]).state for text in ("to be cancelled", "half cancelled")]
        expect("the calls after a cancelled one", states, ["cancelled"] * 2)

        self.release(stored["running"])
        expect("resume", self.queue("mails").resume(), True)
        runs("after the lease of the killed worker", "running", "resumed", "paused")
        expect("the tenants of the calls", self.tenants, {json.dumps(ANSWER)})
        self.send("limited", "a fourth start")
        runs("beyond the rate")

        expect("seconds by which a debounced call has moved", round(self.due_at(stored["debounced"]) - due_at), 0)
        expect("the ref of a debounced call", self.debounce("final", 3).ref, stored["debounced"])
        expect("max_delay, from the first send", round(self.due_at(stored["debounced"]) - sent_at), 3 * DAY)
        self.release(stored["debounced"])
        expect("the order after a debounced call", self.drain(), ["final", "after a debounced call"])
        left = tasks.find(engine, state=["queued", "running", "dead"])
        wanted = [("limited", "queued"), ("trip", "dead")]
        expect("the calls that are left", sorted((each.task, each.state) for each in left), wanted)
