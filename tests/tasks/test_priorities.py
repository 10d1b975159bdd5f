"""`total_concurrency` and `priorities`: the queues of a worker share its threads."""

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest
from sqlalchemy import Engine, MetaData
from sqlalchemy.ext.asyncio import async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

import qstore
from qstore import FormatError, InvalidInput, QstoreError, StoreBusy
from qstore.queues.watching import seconds_until_messages
from qstore.worker.process import Quota
from qstore.worker.store.queue import Queue
from tests.support.application import BOTH_KINDS, QUEUES, Application, message
from tests.support.conditions import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.exhaustive_if(each_app="async postgresql"),
    pytest.mark.exhaustive_if(empty_engine="postgresql"),
]

PRIORITIES = {"orders": 1, "reports": -1}
"""The ordered queue is the highest, and `default` is in the middle."""

ONE_THREAD: dict[str, Any] = {"total_concurrency": 1, "priorities": PRIORITIES}


class Gate:
    """A task whose calls run until the test lets them end."""

    def __init__(self, app: Application, **options: Any) -> None:
        self.started: list[str] = []
        self._engine, self._passes = app.engine, threading.Semaphore(0)

        def wait(queue: str) -> None:
            self.started.append(queue)
            assert self._passes.acquire(timeout=60)

        self.task = app.task(**options)(wait)

    def send(self, queue: str, count: int = 1) -> None:
        for number in range(count):
            group = {"group": str(number)} if queue in self.task.tasks.ordered_queues else {}
            self.task.options(queue=queue, **group).send(self._engine, queue)

    def wait_for(self, count: int) -> None:
        wait_until(lambda: len(self.started) >= count)

    def let_pass(self, count: int = 1000) -> None:
        self._passes.release(count)


@pytest.fixture
def app(each_app: Application) -> Application:
    return each_app


@pytest.fixture
def gate(app: Application) -> Iterator[Gate]:
    gate = Gate(app)
    yield gate
    gate.let_pass()


@pytest.fixture
def send(app: Application) -> Callable[..., None]:
    """Sends a call to each of some queues. It adds the name of its queue to `app.calls`."""
    record = app.recorder()

    def send(*queues: str) -> None:
        for queue in queues:
            record.options(queue=queue).send(app.engine, queue)

    return send


@pytest.fixture
def statements(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """For each claim, the name of its queue. For each look at several queues, `look`."""
    seen: list[str] = []
    claim = Queue.claim

    def note_claim(queue: Queue, *args: Any) -> Any:
        seen.append(queue.name)
        return claim(queue, *args)

    def note_look(repositories: Any) -> Any:
        seen.append("look")
        return seconds_until_messages(repositories)

    monkeypatch.setattr(Queue, "claim", note_claim)
    monkeypatch.setattr("qstore.worker.dispatching.dispatcher.seconds_until_messages", note_look)
    return seen


@contextmanager
def started(
    app: Application, method: str = "run", change: Callable[[Any], Any] = lambda worker: worker, **options: Any
) -> Iterator[tuple[Any, Future[Any]]]:
    """Call `run` or `drain` in a thread. Yields the worker and its result. `change`: returns the worker to start."""
    created: Future[Any] = Future()

    def start(sessions: Any) -> Any:
        created.set_result(change(app.tasks.worker(sessions, **options)))
        return getattr(created.result(), method)()

    async def start_async() -> Any:
        async with app.async_engine() as engine:
            return await start(async_sessionmaker(engine))

    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(lambda: asyncio.run(start_async()) if app.is_async else start(app.sessions))
        worker = created.result(60)
        try:
            yield worker, result
        finally:
            worker.stop()


@contextmanager
def running(app: Application, gate: Gate | None = None, **options: Any) -> Iterator[Any]:
    """Run a worker. At the end, the calls of the gate can finish."""
    with started(app, **options) as (worker, result):
        try:
            yield worker
        finally:
            if gate:
                gate.let_pass()
    result.result()


def wait_until_idle(worker: Any) -> None:
    wait_until(
        lambda: worker._worker_loop and all(queue_state.consumer.is_idle for queue_state in worker._worker_loop.queues)
    )


def states(app: Application) -> Counter[str]:
    return Counter(call.state for call in app.tasks.find(app.engine))


def break_claims(monkeypatch: pytest.MonkeyPatch, name: str, error: Exception) -> list[str]:
    """Let the claims of one queue fail until the test empties the returned list."""
    claim, broken = Queue.claim, [name]

    def fail(queue: Queue, *args: Any) -> Any:
        if queue.name in broken:
            raise error
        return claim(queue, *args)

    monkeypatch.setattr(Queue, "claim", fail)
    return broken


# Threads


def test_all_queues_share_the_threads(app: Application, gate: Gate) -> None:
    for queue in QUEUES:
        gate.send(queue, 2)
    with running(app, gate, total_concurrency=4):
        gate.wait_for(4)
        assert set(gate.started) == set(QUEUES)
        assert states(app) == {"running": 4, "queued": 2}
        gate.let_pass()
        wait_until(lambda: states(app) == {"succeeded": 6})


def test_a_queue_without_a_number_can_use_all_threads(app: Application, gate: Gate) -> None:
    with running(app, gate, total_concurrency=3) as worker:
        wait_until_idle(worker)
        gate.send("reports", 4)
        gate.wait_for(3)
        assert states(app) == {"running": 3, "queued": 1}


def test_the_concurrency_of_a_queue_reserves_threads_for_the_others(app: Application, gate: Gate, send: Any) -> None:
    gate.send("orders", 4)
    with running(app, gate, total_concurrency=3, priorities=PRIORITIES, concurrency={"orders": 2}):
        gate.wait_for(2)
        send("reports")
        wait_until(lambda: app.calls)
        assert len(gate.started) == 2
        gate.let_pass(1)
        gate.wait_for(3)


@pytest.mark.parametrize("is_async", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["sync", "async"])
def test_24_queues_and_8_shared_threads_need_at_most_20_threads(
    empty_engine: Engine, clock: Any, is_async: bool
) -> None:
    names, app = [f"q{number}" for number in range(24)], Application(empty_engine, clock, is_async=is_async)
    app.tasks = qstore.Tasks(metadata := MetaData(), queues=["default", *names[1:20]], ordered_queues=names[20:])
    metadata.create_all(empty_engine)
    gate, before = Gate(app), threading.active_count()
    for name in names[16:]:
        gate.send(name)
    with running(app, gate, total_concurrency=8):
        gate.wait_for(8)
        assert threading.active_count() - before <= 20


# Priorities


def test_drain_follows_the_priorities(app: Application, send: Any) -> None:
    send("reports", "default", "orders", "reports", "default", "orders")
    assert app.drain(**ONE_THREAD) == 6
    assert app.calls == ["orders", "orders", "default", "default", "reports", "reports"]


def test_a_call_gets_its_priority_from_its_queue(app: Application) -> None:
    record = app.recorder()
    with pytest.raises(TypeError, match="priority"):
        record.options(priority=1)
    record.send(app.engine, "usual")
    record.options(queue="orders").send(app.engine, "urgent")
    app.drain(**ONE_THREAD)
    assert app.calls == ["urgent", "usual"]


def test_equal_queues_take_turns(app: Application, send: Any) -> None:
    send(*sorted(QUEUES * 3))
    assert app.drain(total_concurrency=1) == 9
    assert app.calls == [*QUEUES] * 3


@pytest.mark.parametrize("urgent", BOTH_KINDS)
def test_a_free_thread_takes_a_higher_call_that_was_sent_just_now(
    app: Application, send: Any, urgent: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("qstore.backends.database.watcher._wake", lambda *_: False)  # the watcher is too late

    @app.task(queue="reports")
    def report() -> None:
        app.calls.append("reports")
        send(urgent)

    report.send_many(app.engine, [{}] * 3)
    with running(app, **ONE_THREAD):
        wait_until(lambda: len(app.calls) == 6)
    assert app.calls == ["reports", urgent] * 3


def test_calls_that_were_claimed_in_advance_go_back(
    app: Application, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("qstore.worker.dispatching.claiming.BATCH_TIME", 1000)
    monkeypatch.setattr("qstore.worker.dispatching.claiming.LONGEST_WAIT", 0)
    gate.send("reports", 5)
    with running(app, gate, **ONE_THREAD):
        gate.wait_for(1)
        gate.send("orders")
        wait_until(lambda: states(app) == {"running": 1, "queued": 5})
        gate.let_pass(1)
        gate.wait_for(2)
        assert gate.started == ["reports", "orders"]
    assert {call.attempts for call in app.tasks.find(app.engine)} <= {0, 1}


def test_drain_goes_on_while_calls_send_to_other_queues(app: Application) -> None:
    @app.task()
    def hop(session: Session, left: int) -> None:
        if left:
            hop.options(queue=QUEUES[left % 3]).send(session, left - 1)

    hop.send(app.engine, 6)
    assert app.drain(total_concurrency=3, concurrency=1) == 7


# One queue holds up no other


def test_a_paused_queue_holds_up_no_other(app: Application, send: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("qstore.worker.store.pauses.PAUSES_INTERVAL", 0.02)
    app.queue("orders").pause()
    send("orders", "reports")
    assert app.drain(**ONE_THREAD) == 1
    with running(app, **ONE_THREAD):
        send("reports")
        wait_until(lambda: len(app.calls) == 2)
        app.queue("orders").resume()
        wait_until(lambda: len(app.calls) == 3)
    assert app.calls == ["reports", "reports", "orders"]


def test_a_queue_whose_claims_fail_holds_up_no_other(
    app: Application, send: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("qstore.worker.dispatching.claiming.CLAIM_INTERVAL", 0.02)
    broken = break_claims(monkeypatch, "orders", StoreBusy("it is locked"))
    send("orders", "reports", "reports")
    with running(app, **ONE_THREAD):
        wait_until(lambda: len(app.calls) == 2)
        broken.clear()
        wait_until(lambda: len(app.calls) == 3)
    assert "cannot claim messages, trying again: it is locked" in caplog.text


def test_an_error_at_the_late_first_claim_of_a_low_queue_does_not_end_the_worker(
    app: Application, send: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    break_claims(monkeypatch, "reports", ValueError("a bug"))
    with running(app, **ONE_THREAD):
        wait_until(lambda: "goes on after an error: ValueError" in caplog.text)
        send("default")
        wait_until(lambda: app.calls)


def test_a_missing_table_of_a_low_queue_ends_the_start(app: Application, send: Any) -> None:
    send("default")
    app.tasks = qstore.Tasks(MetaData(), queues=["default", "albums"])
    app.recorder()
    with started(app, total_concurrency=1, priorities={"albums": -1}) as (_, result):
        error = result.exception(60)
    assert isinstance(error, FormatError)
    assert "albums" in str(error)
    assert app.calls == []


def test_a_call_that_is_handled_alone_holds_up_no_other_queue(app: Application, gate: Gate, send: Any) -> None:
    """The suspect waits for the running call of its queue, and must not take the second thread meanwhile."""
    gate.task.send(app.engine, "suspect")
    for seconds in (1, 100):
        app.clock.advance(2)
        app.queue("default").receive(visibility_timeout=seconds)  # a worker that crashes
    gate.send("default")
    with running(app, gate, total_concurrency=2, priorities=PRIORITIES, visibility=1000) as worker:
        gate.wait_for(1)
        app.clock.advance(101)
        gate.send("default")
        wait_until(lambda: worker._worker_loop.queues[0].isolation.expects_poison)
        send("reports")
        wait_until(lambda: app.calls)
        assert gate.started == ["default"]
        gate.let_pass(1)
        gate.wait_for(2)
        send("reports")
        wait_until(lambda: len(app.calls) == 2)
        assert gate.started == ["default", "suspect"]
        gate.let_pass()
        wait_until(lambda: states(app) == {"succeeded": 5})
    assert max(call.attempts for call in app.tasks.find(app.engine)) == 3


def test_calls_that_wait_for_a_limit_hold_no_thread(app: Application, send: Any) -> None:
    limited = Gate(app, limit=qstore.Limit(at_once=1))
    limited.send("orders", 3)
    send("reports")
    with running(app, limited, total_concurrency=2, priorities=PRIORITIES):
        wait_until(lambda: app.calls and limited.started)
        assert len(limited.started) == 1
        limited.let_pass()
        limited.wait_for(3)


def test_a_call_that_waits_in_a_step_holds_no_thread(app: Application, send: Any) -> None:
    def approve() -> None:
        app.calls.append(qstore.steps.wait("approval", "approved", 1000))

    async def approve_async() -> None:
        app.calls.append(await qstore.steps.wait_async("approval", "approved", 1000))

    app.task(queue="orders", atomic=False)(approve_async if app.is_async else approve).send(app.engine)
    send("reports")
    with running(app, **ONE_THREAD):
        wait_until(lambda: app.calls)
        app.tasks.signal(app.engine, "approved", "ada")
        wait_until(lambda: len(app.calls) == 2)
    assert app.calls == ["reports", "ada"]


# Health, and the end of a run


def test_a_worker_with_a_starved_queue_is_healthy(app: Application, gate: Gate, send: Any) -> None:
    gate.send("orders")
    send("reports")
    with running(app, gate, **ONE_THREAD) as worker:
        gate.wait_for(1)
        wait_until(lambda: worker.is_healthy)
        assert app.calls == []


def test_a_worker_whose_queues_are_all_paused_is_healthy(app: Application) -> None:
    for queue in QUEUES:
        app.queue(queue).pause()
    with running(app, **ONE_THREAD) as worker:
        wait_until(lambda: worker.is_healthy)


def test_a_worker_is_not_healthy_while_the_claims_of_one_queue_keep_failing(
    app: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("qstore.worker.dispatching.claiming.CLAIM_INTERVAL", 0.02)
    broken = break_claims(monkeypatch, "reports", StoreBusy("it is locked"))
    with running(app, **ONE_THREAD) as worker:
        wait_until(lambda: worker.is_healthy)
        [shared], others = worker._worker_loop.dispatchers, worker._worker_loop.queues[0].consumer
        wait_until(lambda: others.answered_at > shared.progress_at + 0.1)
        broken.clear()
        now = time.monotonic()
        wait_until(lambda: shared.progress_at > now)


def test_a_stop_leaves_no_call_in_flight(app: Application, gate: Gate, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("qstore.worker.dispatching.claiming.BATCH_TIME", 3)
    for queue in QUEUES:
        gate.send(queue, 4)
    with running(app, gate, total_concurrency=2) as worker:
        gate.wait_for(2)
        worker.stop()
    assert states(app) == {"succeeded": len(gate.started), "queued": 12 - len(gate.started)}


@pytest.mark.parametrize("reason", ["cancel", "timeout"])
def test_the_thread_of_a_call_that_was_ended_serves_the_next_queue(
    app: Application, send: Any, reason: str, monkeypatch: pytest.MonkeyPatch, time_out
) -> None:
    monkeypatch.setattr("qstore.worker.store.pauses.PAUSES_INTERVAL", 0.02)
    has_started = threading.Event()

    @app.task(queue="orders", max_attempts=1)
    def endless() -> None:
        has_started.set()
        wait_until(lambda: message().should_stop or app.calls)

    call = endless.send(app.engine)
    send("reports")
    with running(app, **ONE_THREAD):
        assert has_started.wait(60)
        if reason == "timeout":
            time_out()
        else:
            assert app.tasks.cancel(app.engine, call)
        wait_until(lambda: app.calls)
    assert states(app) == {"cancelled" if reason == "cancel" else "dead": 1, "succeeded": 1}


@pytest.mark.timing
@pytest.mark.parametrize("limits", [{"total_concurrency": 2}, {"total_concurrency": 3, "concurrency": 1}])
def test_the_worker_ends_if_all_threads_hang_or_all_of_one_queue(
    app: Application, limits: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("qstore.worker.worker.TIME_TO_STOP", 0)
    for name in ("LONGEST_CLEANUP", "CANCELLATION_TIME"):
        monkeypatch.setattr(f"qstore.worker.async_worker.{name}", 0)
    may_end = threading.Event()

    async def ignore_cancellation() -> None:
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            await asyncio.sleep(60)

    def block() -> None:
        may_end.wait(60)

    hang = app.task(timeout=0.05, retry_delay=0)(ignore_cancellation if app.is_async else block)
    for queue in BOTH_KINDS:
        hang.options(queue=queue).send(app.engine)
    with started(app, **limits) as (_, result), pytest.raises(QstoreError, match="longer than the timeout"):
        result.result(30)
    may_end.set()
    wait_until(lambda: not any(each.name.startswith("qstore-worker") for each in threading.enumerate()))


def test_the_queues_share_the_quota_of_max_messages(app: Application, send: Any) -> None:
    def with_quota(worker: Any) -> Any:
        quota = Quota(3)
        for settings in worker.all_settings:
            settings.quota = quota
        return worker

    send(*QUEUES * 2)
    with started(app, change=with_quota, **ONE_THREAD) as (_, result):
        result.result(60)
    assert app.calls == ["orders", "orders", "default"]


# Costs


def test_a_claim_costs_one_look_and_none_in_the_empty_queues(
    app: Application, send: Any, statements: list[str]
) -> None:
    send(*["reports"] * 4)
    assert app.drain(**ONE_THREAD) == 4
    assert statements[:10] == ["look", "orders", "default", "reports", *["look", "reports"] * 3]


@pytest.mark.timing
def test_free_threads_do_not_poll(app: Application, statements: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("qstore.worker.dispatching.dispatcher.PAUSED_INTERVAL", 0.001)
    monkeypatch.setattr("qstore.worker.store.consumer.LONGEST_UNWATCHED", 3600)
    with running(app, total_concurrency=4) as worker:
        wait_until_idle(worker)
        statements.clear()
        time.sleep(0.1)
        assert statements == []


def test_the_watcher_wakes_a_free_thread(app: Application, send: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (
        "dispatching.dispatcher.PAUSED_INTERVAL",
        "dispatching.dispatcher.IDLE_WAIT",
        "store.consumer.LONGEST_UNWATCHED",
    ):
        monkeypatch.setattr(f"qstore.worker.{name}", 3600)
    with running(app, total_concurrency=2) as worker:
        for count, queue in enumerate(QUEUES * 2, 1):
            wait_until_idle(worker)
            send(queue)
            wait_until(lambda: len(app.calls) == count)  # noqa: B023  it is called at once


# Arguments


def test_only_and_combine_keep_the_total_and_the_priorities(app: Application, send: Any) -> None:
    def rebuild(worker: Any) -> Any:
        return type(worker).combine([worker.only(["reports"]), worker.only(["orders"])])

    send(*QUEUES * 2)
    with started(app, "drain", rebuild, **ONE_THREAD) as (worker, result):
        assert result.result(60) == 4
    assert app.calls == ["orders", "orders", "reports", "reports"]
    assert "tasks, 1 of 1 at a time with priority -1 from reports" in str(worker)


def test_a_combined_worker_drains_queues_with_shared_and_with_own_threads(app: Application) -> None:
    @app.task()
    def hop(session: Session, left: int) -> None:
        if left:
            hop.options(queue=QUEUES[left % 3]).send(session, left - 1)

    def with_own_threads(worker: Any) -> Any:
        return type(worker).combine([worker, app.tasks.worker(worker.settings.session, queues=["reports"])])

    hop.send(app.engine, 6)
    with started(app, "drain", with_own_threads, queues=BOTH_KINDS, total_concurrency=2) as (_, result):
        assert result.result(60) == 7


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"priorities": PRIORITIES}, "priorities: .* Add total_concurrency="),
        ({"total_concurrency": 0}, "total_concurrency"),
        ({"total_concurrency": "8"}, "total_concurrency"),
        ({"total_concurrency": 2, "priorities": {"mails": 1}}, "priorities: .*mails"),
        ({"total_concurrency": 2, "priorities": {"default": "high"}}, "priorities"),
        ({"total_concurrency": 2, "priorities": ["default"]}, "priorities: expected a dict by queue"),
    ],
)
def test_wrong_arguments_are_refused(options: dict[str, Any], error: str) -> None:
    with pytest.raises(InvalidInput, match=error):
        qstore.Tasks(MetaData()).worker(sessionmaker(), **options)
