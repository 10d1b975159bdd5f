"""A worker keeps its promises with code that was not written for it."""

import asyncio
import gc
import logging
import signal
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from functools import wraps
from typing import Any
from weakref import WeakSet

import pytest

from qstore import (
    AsyncLocalQueueRepository,
    AsyncWorker,
    Event,
    InvalidInput,
    LocalQueueRepository,
    Reject,
    Retry,
    TransportRepository,
    Worker,
    WorkerEvent,
)
from qstore.worker.logs import logger
from tests.support.shop import Shop, id_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.exhaustive_if(shop="postgresql"),
    pytest.mark.exhaustive_if(place="emptied postgresql"),
]


CUSTOMER: ContextVar[int | None] = ContextVar("customer", default=None)


def raising(error: BaseException) -> Callable[..., None]:
    def handle(*_: Any) -> None:
        raise error

    return handle


@pytest.fixture
def queue(place: str) -> Iterator[LocalQueueRepository]:
    with LocalQueueRepository.open(place) as queue:
        queue.send("order 17")
        yield queue


def test_each_message_has_context_variables_of_its_own(file_shop: Shop) -> None:
    seen: list[int | None] = []

    def handle(_session: Any, message: Any) -> None:
        seen.append(CUSTOMER.get())
        CUSTOMER.set(id_of(message))

    file_shop.send("a", "b")
    assert (file_shop.worker(handle).drain(), seen) == (2, [None, None])


def test_a_decorated_handler_is_judged_by_its_outermost_function(queue: LocalQueueRepository, place: str) -> None:
    seen: list[str] = []

    def send(mailer: str, _message: Any) -> None:
        seen.append(mailer)

    async def fetch(_message: Any) -> None:
        seen.append("fetched")

    @wraps(send)
    async def in_thread(message: Any) -> None:
        await asyncio.to_thread(send, "in a thread", message)

    async def alert(event: WorkerEvent) -> None:
        seen.append(event.name)

    async def main() -> None:
        async with AsyncLocalQueueRepository.open(place) as twin:
            await AsyncWorker(twin, in_thread, on_event=alert).drain()

    for handler in (wraps(send)(lambda it: send("mailer", it)), wraps(fetch)(lambda it: asyncio.run(fetch(it)))):
        Worker(queue, handler).drain()
        queue.send("order 18")
    asyncio.run(main())
    assert seen == ["mailer", "fetched", "started", "in a thread", "succeeded"]
    with pytest.raises(InvalidInput, match="on_event"):
        Worker(queue, print, on_event=alert)


class NoSuchOrder(Reject):
    def __init__(self, order: int) -> None:
        self.order = order


def caused(error: Exception, cause: Exception) -> Exception:
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "attempts", "reason"),
    [
        (ExceptionGroup("", [ExceptionGroup("", [Reject("no address")])]), 1, "no address"),
        (ExceptionGroup("", [KeyError(1), Reject("no address")]), 1, "KeyError: 1; no address"),
        (ExceptionGroup("", [KeyError(1), OSError("no disk")]), 2, "KeyError: 1; OSError: no disk"),
        (caused(ValueError("no order"), OSError("no disk")), 2, "ValueError: no order (caused by OSError: no disk)"),
        (NoSuchOrder(17), 1, f"{__name__}.NoSuchOrder: 17"),
    ],
)
def test_the_reason_names_the_errors_of_a_group_and_their_causes(
    file_shop: Shop, error: Exception, attempts: int, reason: str
) -> None:
    file_shop.send("a")
    file_shop.worker(raising(error), max_attempts=2, retry_delay=lambda _: 0).drain()
    assert file_shop.dead_letters() == [(attempts, reason)]


def test_a_postponed_message_uses_no_attempt_and_logs_no_warning(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    attempts: list[int] = []

    def postpone(_session: Any, message: Any) -> None:
        attempts.append(message.attempt)
        retry = Retry(delay=0 if len(attempts) < 3 else 3600, count=False)
        raise ExceptionGroup("", [retry]) if len(attempts) == 2 else retry

    shop.send("a")
    assert shop.worker(postpone, max_attempts=1).drain() == 0
    assert (attempts, shop.waiting(), caplog.text) == ([1, 1, 1], 1, "")


@pytest.mark.parametrize("in_session", [True, False])
@pytest.mark.parametrize(("call", "waiting", "dead"), [("nack", 1, 0), ("dead_letter", 0, 1), ("extend", 0, 0)])
def test_a_handler_can_call_the_queue_for_its_own_message(
    file_shop: Shop, in_session: bool, call: str, waiting: int, dead: int
) -> None:
    runs: list[int] = []

    def handle(*arguments: Any) -> None:
        runs.append(arguments[-1].attempt)
        getattr(file_shop.queue, call)(arguments[-1], "a reason" if call == "dead_letter" else 3600)

    file_shop.send("a")
    file_shop.worker(handle, in_session=in_session).drain()
    assert (runs, file_shop.waiting(), len(file_shop.dead_letters())) == ([1], waiting, dead)


def test_messages_at_their_last_attempt_are_held_only_by_free_threads(file_shop: Shop) -> None:
    """So a crash makes dead letters only of those whose handlers run."""
    held: list[int] = []

    def handle(_message: Any) -> None:
        if len(held) >= 60:  # by now, the worker would take many quick messages at a time
            held.append(file_shop.leased())
        else:
            held.append(1)

    file_shop.send(*map(str, range(80)))
    assert file_shop.worker(handle, in_session=False, max_attempts=1).drain() == 80
    assert set(held) == {1}


def test_the_variables_of_a_failed_handler_are_freed_without_the_garbage_collector(file_shop: Shop) -> None:
    class Picture:
        """Stands for many megabytes."""

    alive, counts = WeakSet[Picture](), list[int]()

    def upload(_session: Any, _message: Any) -> None:
        alive.add(picture := Picture())
        counts.append(len(alive))
        raise ConnectionError(f"no storage server for {picture}")

    file_shop.send(*"abcdefgh")
    gc.disable()
    logging.disable()  # pytest keeps the records
    try:
        file_shop.worker(upload, retry_delay=lambda _: 3600).drain()
    finally:
        logging.disable(logging.NOTSET)
        gc.enable()
    assert (len(counts), max(counts) <= 2) == (8, True)


def test_the_setup_of_logging_neither_hides_failures_nor_ends_the_worker(
    queue: LocalQueueRepository, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def with_context(*arguments: Any) -> logging.LogRecord:
        record = logging.LogRecord(*arguments)
        record.message_id = "-"
        return record

    monkeypatch.setattr(logger, "disabled", True)  # as `dictConfig` does
    logging.setLogRecordFactory(with_context)
    try:
        assert Worker(queue, raising(Reject("no such order"))).drain() == 1
    finally:
        logging.setLogRecordFactory(logging.LogRecord)
    assert "no such order" in caplog.text
    monkeypatch.setattr(logger, "callHandlers", raising(OSError("no log server")))
    queue.send("order 18")
    assert Worker(queue, raising(Reject())).drain() == 1


def test_min_priority_leaves_the_other_groups(place: str, queue: LocalQueueRepository) -> None:
    with TransportRepository.open(place) as transport:
        transport.publish_many([("low", Event(kind="a"), 0), ("high", Event(kind="a"), 3)])
        groups: list[str] = []
        Worker(transport, lambda lease: groups.append(lease.group_id), min_priority=2).drain()
        assert groups == ["high"]
    with pytest.raises(InvalidInput, match="no priorities"):
        Worker(queue, print, min_priority=2)


def test_a_worker_can_leave_the_signals_alone(queue: LocalQueueRepository) -> None:
    before, seen = signal.getsignal(signal.SIGTERM), list[object]()
    Worker(queue, lambda _: seen.append(signal.getsignal(signal.SIGTERM)), handle_signals=False).drain()
    assert seen == [before]
