"""Events and spans for Sentry, with its real SDK and a transport that collects in memory."""

import json
import logging
import subprocess
import sys
import threading

import pytest

pytest.importorskip("sentry_sdk", reason="the extra test-all contains it")

import sentry_sdk
from sentry_sdk.integrations.dedupe import DedupeIntegration
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

import qstore
from qstore.sentry import instrument
from qstore.tasks.schedules.in_code import Ticker
from tests.support.application import message
from tests.support.conditions import wait_until
from tests.support.manual import DOCS, blocks_of
from tests.support.workflows import pass_sleeps, workflow

pytestmark = pytest.mark.slow


CARD, USER, CRUMB = "4111-1111", "an earlier user", "an earlier breadcrumb"
"""Constants, because an event quotes the source code around each frame."""


class UnknownTenant(Exception):
    pass


class Collector(Transport):
    def __init__(self):
        super().__init__()
        self.items = []

    def capture_envelope(self, envelope):
        self.items += [(item.type, json.loads(item.get_bytes())) for item in envelope.items]

    def events(self):
        return [value for kind, value in self.items if kind == "event"]

    def spans(self, name):
        """Return the trace of each span, and whether it has failed. Version 2 of the SDK sends transactions."""
        sentry_sdk.flush()
        spans = [
            span for kind, value in self.items if kind == "span" for span in value["items"] if span["name"] == name
        ]
        spans += [
            it["contexts"]["trace"] for kind, it in self.items if kind == "transaction" and it["transaction"] == name
        ]
        return [(span["trace_id"], span.get("status", "ok") != "ok") for span in spans]


@pytest.fixture
def sentry(each_app):
    instrument(each_app.tasks)
    transport = Collector()
    sentry_sdk.init(
        transport=transport,
        dsn="http://key@127.0.0.1/1",
        traces_sample_rate=1,
        default_integrations=False,
        integrations=[DedupeIntegration(), LoggingIntegration(event_level=logging.WARNING)],
    )
    instrument(each_app.tasks)
    with sentry_sdk.isolation_scope():
        yield transport
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


def tags_of(event):
    return [event["tags"][f"qstore.{name}"] for name in ("task", "ref", "attempt", "dead")]


def test_each_failure_is_one_event_in_the_scope_of_its_run_and_the_trace_of_its_sender(each_app, sentry):
    app = each_app

    class Users(qstore.Middleware):
        def around_run(self, message):
            if message.kind == "greet":
                sentry_sdk.set_user({"id": USER})
            return super().around_run(message)

    @app.task()
    def greet() -> None:
        sentry_sdk.add_breadcrumb(message=CRUMB)

    @app.task(max_attempts=2, retry_delay=0)
    def fail(card: str) -> None:
        del card
        sentry_sdk.set_tag("own", str(message().attempt))
        raise ValueError

    app.tasks.add_middleware(Users())
    greet.send(app.engine)
    ref = fail.send(app.engine, CARD).ref
    trace = str(sentry_sdk.get_traceparent()).partition("-")[0]
    assert list(app.waiting()[0].payload["headers"]) == ["qstore-sentry"]
    app.drain()

    events = sentry.events()
    assert list(map(tags_of, events)) == [["fail", ref, "1", "false"], ["fail", ref, "2", "true"]]
    assert [(each["tags"]["own"], each["transaction"]) for each in events] == [("1", "fail"), ("2", "fail")]
    assert {each["contexts"]["trace"]["trace_id"] for each in events} == {trace}
    assert [text for text in (CARD, USER, CRUMB) if text in json.dumps(events)] == []
    frames = events[0]["exception"]["values"][-1]["stacktrace"]["frames"]
    assert {"vars" in each for each in frames if each["module"].startswith("qstore.")} == {False}
    assert (sentry.spans("greet"), sentry.spans("fail")) == ([(trace, False)], [(trace, True)] * 2)


def test_a_dead_letter_is_reported_also_if_the_task_has_logged_its_error(each_app, sentry):
    app = each_app

    @app.task(max_attempts=1)
    def fail() -> None:
        try:
            int("no number")
        except ValueError:
            logging.getLogger("shop").exception("it has failed")
            raise

    fail.send(app.engine)
    app.drain()

    assert [each["tags"].get("qstore.dead") for each in sentry.events()] == [None, "true"]


def test_a_retry_is_reported_only_as_a_dead_letter_and_a_sleep_is_no_failure(each_app, sentry):
    app = each_app

    @workflow(app, max_attempts=2)
    async def poll(flow):
        await flow.sleep("pause", 60)
        raise qstore.Retry

    ref = poll.send(app.engine).ref
    pass_sleeps(app)

    assert list(map(tags_of, sentry.events())) == [["poll", ref, "2", "true"]]
    assert [has_failed for _, has_failed in sentry.spans("poll")] == [False, True, True]


@pytest.mark.timing
def test_a_timeout_and_a_crash_have_the_task_in_their_fingerprint(each_app, sentry):
    app, ended = each_app, threading.Event()

    @app.task(timeout=0.5, max_attempts=1)
    def hang() -> None:
        ended.wait(60)

    app.recorder(max_attempts=1).send(app.engine)
    app.queue("default").receive(visibility_timeout=30)  # by a worker that then crashes
    app.clock.advance(31)
    hang.send(app.engine)
    with app.running(concurrency=2):
        wait_until(lambda: len([each for each in sentry.events() if "fingerprint" in each]) == 2)
        ended.set()
        wait_until(lambda: sentry.spans("hang"))

    assert [has_failed for _, has_failed in sentry.spans("hang")] == [True]
    found = [(each["fingerprint"][1], each["tags"]["qstore.dead"]) for each in sentry.events() if "fingerprint" in each]
    assert sorted(found) == [("hang", "true"), ("record", "true")]
    [timeout] = [each["exception"]["values"][-1] for each in sentry.events() if "hang" in each.get("fingerprint", ())]
    assert timeout["stacktrace"]["frames"][0]["context_line"].strip() == "ended.wait(60)"


def test_an_error_of_a_middleware_is_one_event(each_app, sentry):
    class Tenants(qstore.Middleware):
        def around_run(self, message):
            raise UnknownTenant(message.ref)

    each_app.tasks.add_middleware(Tenants())
    ref = each_app.recorder(max_attempts=1).send(each_app.engine).ref
    each_app.drain()

    assert list(map(tags_of, sentry.events())) == [["record", ref, "1", "true"]]


def test_each_tick_has_a_trace_of_its_own(each_app, sentry):
    app = each_app
    app.tasks.schedule(app.recorder(), every=60)
    ticker = Ticker(app.tasks.schedules, "default")
    for _ in range(3):
        ticker(app.engine)
        app.drain()
        app.clock.advance(61)

    assert len(set(sentry.spans("record"))) == 2


def test_the_other_records_of_a_worker_are_still_events(each_app, sentry):
    each_app.recorder().send(each_app.engine)
    each_app.drain(on_event=lambda event: 1 / (event.name != "started"))

    assert [each["exception"]["values"][-1]["type"] for each in sentry.events()] == ["ZeroDivisionError"]


def test_the_sampler_of_the_manual_drops_the_spans_of_sql(tmp_path):
    [code] = [each.code for each in blocks_of(DOCS / "monitoring.md") if each.title == "monitored.py"]
    program = f"""{code[code.index("def sample") : code.index("sentry_sdk.init")]}
rates = []
sentry_sdk.init(traces_sampler=lambda context: rates.append(sample(context)) or 0, trace_lifecycle="stream")
sqlalchemy.create_engine("sqlite://").connect().exec_driver_sql("SELECT 1")
with sentry_sdk.traces.start_span(name="task", attributes={{"sentry.op": "queue.process"}}):
    print(sorted(set(rates)))"""
    command = [sys.executable, "-c", f"import sentry_sdk, sqlalchemy\nfrom typing import Any\n{program}"]

    assert subprocess.check_output(command, cwd=tmp_path, text=True, timeout=100).strip() == "[0, 0.1]"


SHOP = """
import pathlib, sentry_sdk, qstore, qstore.sentry
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import sessionmaker

class OnlyAtFlush(sentry_sdk.Transport):
    kept = []
    def capture_envelope(self, envelope):
        self.kept.append(envelope.get_event())
    def flush(self, *_, **__):
        if events := [each["tags"]["qstore.task"] for each in self.kept if each]:
            pathlib.Path("events").write_text(" ".join(events))

sentry_sdk.init(dsn="http://key@127.0.0.1/1", transport=OnlyAtFlush, default_integrations=False)
engine, metadata = create_engine("sqlite:///shop.sqlite"), MetaData()
qstore.sentry.instrument(tasks := qstore.Tasks(metadata))

@tasks.task(max_attempts=1)
def fail() -> None:
    import os, signal
    os.kill(os.getppid() if os.environ["PARENT"] else os.getpid(), signal.SIGTERM)
    raise ValueError

def worker():
    metadata.create_all(engine)
    fail.send(engine)
    return tasks.worker(sessionmaker(engine))
"""


@pytest.mark.parametrize("options", [[], ["--processes=1"]], ids=["one process", "processes"])
def test_the_command_flushes_the_events_before_it_exits(tmp_path, monkeypatch, options):
    (tmp_path / "shop.py").write_text(SHOP)
    monkeypatch.setenv("PARENT", "yes" if options else "")

    done = subprocess.run(
        [sys.executable, "-m", "qstore", "work", "shop:worker", *options], cwd=tmp_path, timeout=100, check=False
    )

    assert (done.returncode, (tmp_path / "events").read_text()) == (0, "fail")
