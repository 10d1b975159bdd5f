"""Spans for OpenTelemetry."""

import asyncio
import threading
from datetime import UTC, datetime
from typing import Any

import pytest

pytest.importorskip("opentelemetry.sdk", reason="the extra test-all contains it")

from opentelemetry import propagate, trace
from opentelemetry.propagators.composite import CompositePropagator
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode
from sqlalchemy.orm import Session

import qstore
from qstore.tracing import instrument
from tests.support.application import BOTH_KINDS, Application, Note
from tests.support.conditions import wait_until
from tests.support.workflows import pass_sleeps, step_with, workflow
from tests.tasks.scheduling import send_ticks, set_clock

pytestmark = pytest.mark.slow


class Spans:
    """Instruments an application, and collects its spans."""

    def __init__(self, app: Application) -> None:
        self._exporter = InMemorySpanExporter()
        provider = TracerProvider(shutdown_on_exit=False)
        provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.tracer = provider.get_tracer("application")
        instrument(app.tasks, tracer_provider=provider)

    def named(self, name: str) -> list[Any]:
        return [span for span in self._exporter.get_finished_spans() if span.name == name]


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_the_sender_is_the_parent_of_the_first_attempt_and_a_link_of_later_ones(
    each_app: Application, queue: str
) -> None:
    app = each_app
    spans = Spans(app)

    @app.task(queue=queue, retry_delay=0)
    def flaky() -> None:
        message: Any = qstore.current_message()
        app.calls.append((trace.get_current_span().get_span_context().span_id, message.headers))
        if message.attempt == 1:
            raise ConnectionError

    headers = {"tenant": "a"}
    with spans.tracer.start_as_current_span("request") as request:
        sent = flaky.options(headers=headers).send(app.engine)
    app.drain()
    (send,), (first, second) = spans.named(f"send {queue}"), spans.named(f"process {queue}")
    assert (send.kind, first.kind) == (SpanKind.PRODUCER, SpanKind.CONSUMER)
    assert send.parent.span_id == request.get_span_context().span_id
    assert first.parent.span_id == send.context.span_id
    assert (second.parent, [link.context.span_id for link in second.links]) == (None, [send.context.span_id])
    assert (first.status.status_code, second.status.status_code) == (StatusCode.ERROR, StatusCode.UNSET)
    assert [span_id for span_id, _ in app.calls] == [first.context.span_id, second.context.span_id]
    assert (set(app.calls[0][1]), headers) == ({"tenant", "traceparent"}, {"tenant": "a"})
    for span, operation in ((send, "send"), (first, "process")):
        assert dict(span.attributes).items() >= {
            ("messaging.system", "qstore"),
            ("messaging.destination.name", queue),
            ("messaging.operation.name", operation),
            ("messaging.operation.type", operation),
            ("messaging.message.id", str(sent.id)),
        }


def test_a_delayed_call_begins_a_trace_of_its_own(app: Application) -> None:
    spans, record = Spans(app), app.recorder()
    record.options(at=datetime(2020, 1, 1, tzinfo=UTC)).send(app.engine)
    app.drain()
    (send,), (run,) = spans.named("send default"), spans.named("process default")
    assert (run.parent, [link.context.span_id for link in run.links]) == (None, [send.context.span_id])


def test_awaited_sends_and_batches_carry_the_context(app: Application) -> None:
    spans, record = Spans(app), app.recorder()

    async def send() -> None:
        async with app.async_engine() as engine:
            with spans.tracer.start_as_current_span("request"):
                await record.send(engine)
                await record.options().send_many(engine, [{}, {}])

    asyncio.run(send())
    app.drain()
    (request,) = spans.named("request")
    assert [span.context.trace_id for span in spans.named("process default")] == [request.context.trace_id] * 3


def test_the_span_includes_the_commit_but_a_postponement_is_no_error(app: Application) -> None:
    spans = Spans(app)

    @app.task(max_attempts=1)
    def write_twice(session: Session) -> None:
        session.add_all([Note(text="same"), Note(text="same")])

    @app.task()
    def later() -> None:
        raise qstore.Retry(60, count=False)

    app.put("default", kind="write_twice")  # without a context
    later.send(app.engine)
    app.drain()
    assert [span.status.status_code for span in spans.named("process default")] == [StatusCode.ERROR, StatusCode.UNSET]


def test_a_sleep_is_no_error_of_the_span_and_instrumenting_again_adds_no_span(app: Application) -> None:
    Spans(app)
    spans = Spans(app)

    @workflow(app)
    async def pause(flow):
        await flow.sleep("pause", 60)

    pause.send(app.engine)
    pass_sleeps(app)

    assert len(app.tasks.middleware) == 1
    assert [span.status.status_code for span in spans.named("process default")] == [StatusCode.UNSET] * 2


def test_tasks_run_without_propagators(each_app: Application, monkeypatch: pytest.MonkeyPatch) -> None:
    """As with OTEL_PROPAGATORS=none."""
    monkeypatch.setattr(propagate, "get_global_textmap", lambda: CompositePropagator([]))
    spans = Spans(each_app)
    each_app.recorder().send(each_app.engine, "ran")
    assert (each_app.drain(), each_app.calls) == (1, ["ran"])
    assert [span.parent for span in spans.named("process default")] == [None]


def test_the_undos_of_a_cancelled_call_are_no_error(app):
    spans = Spans(app)

    @workflow(app)
    async def travel(flow):
        await step_with(flow, undo=app.calls.append)("flight", app.tasks.cancel, app.engine, call)

    call = travel.send(app.engine)
    app.drain()

    assert app.calls == [True]
    assert [span.status.status_code for span in spans.named("process default")] == [StatusCode.UNSET]


def test_the_tick_of_a_stored_schedule_has_its_own_trace(app: Application) -> None:
    spans = Spans(app)
    set_clock(app, "00:00")
    app.recorder().schedule(app.engine, "a", every=60)
    send_ticks(app, "00:01")
    app.drain()
    (send,), (tick,) = spans.named("send default"), spans.named("process default")
    assert (tick.parent, [link.context.span_id for link in tick.links]) == (None, [send.context.span_id])


def test_a_run_after_a_sleep_or_a_dependency_begins_a_trace_of_its_own(app):
    spans = Spans(app)

    @workflow(app)
    async def pause(flow):
        await flow.sleep("pause", 60)

    app.recorder().options(after=pause.send(app.engine)).send(app.engine)
    pass_sleeps(app)

    runs = spans.named("process default")
    assert [run.parent is None for run in runs] == [False, True, True]
    assert [len(run.links) for run in runs] == [1, 1, 1]


def test_a_failed_send_has_the_type_of_its_error(app):
    spans = Spans(app)
    with pytest.raises(qstore.PayloadTooLarge):
        app.recorder().send(app.engine, "x" * 2**21)
    [send] = spans.named("send default")
    assert send.status.status_code == StatusCode.ERROR
    assert send.attributes["error.type"] == "PayloadTooLarge"


@pytest.mark.timing
def test_a_sync_task_that_returns_after_its_timeout_has_failed(app):
    spans, ended = Spans(app), threading.Event()

    @app.task(timeout=0.2, max_attempts=1)
    def hang() -> None:
        ended.wait(60)

    hang.send(app.engine)
    with app.running(concurrency=2):
        wait_until(lambda: app.tasks.find(app.engine, state="dead"))
        ended.set()
        wait_until(lambda: spans.named("process default"))

    [run] = spans.named("process default")
    assert run.attributes["error.type"] == "TimeoutError"
