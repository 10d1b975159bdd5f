"""A worker keeps running if the functions that it calls fail in unusual ways."""

import asyncio
import sys
import time
from typing import Any

import pytest

from qstore import AsyncTransportRepository, AsyncWorker, Event, Lease, StoreBusy, WorkerEvent
from qstore.worker.runtime import Greenlets, Threads
from qstore.worker.store.queue import Queue
from tests.support.shop import Effect, Shop, id_of

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("result", [ValueError("no delay"), SystemExit(1), -1, "soon", None])
def test_default_delay_is_used_if_retry_delay_fails(
    file_shop: Shop, caplog: pytest.LogCaptureFixture, result: Any
) -> None:
    def fail_first(message: Any) -> None:
        if id_of(message) == sent[0]:
            raise ValueError("no such order")

    def retry_delay(_attempt: int) -> Any:
        if isinstance(result, BaseException):
            raise result
        return result

    sent = file_shop.send("a", "b")
    worker = file_shop.worker(fail_first, in_session=False, retry_delay=retry_delay)
    assert worker.drain() == 1
    assert file_shop.waiting() == 1
    assert "retry_delay" in caplog.text


@pytest.mark.parametrize("error", [ValueError("no metrics"), SystemExit(1)])
def test_error_in_on_event_does_not_disturb_the_worker(file_shop: Shop, error: BaseException) -> None:
    def fail(_event: WorkerEvent) -> None:
        raise error

    file_shop.send("a", "b")
    assert file_shop.worker(lambda _: None, in_session=False, on_event=fail).drain() == 2


def test_handler_that_calls_sys_exit_is_rolled_back_and_tried_again(file_shop: Shop) -> None:
    attempts: list[int] = []

    def exit_once(session: Any, message: Any) -> None:
        session.add(Effect(message=id_of(message)))
        session.flush()
        attempts.append(message.attempt)
        if len(attempts) == 1:
            sys.exit("no such order")

    sent = file_shop.send("a")
    assert file_shop.worker(exit_once, retry_delay=lambda _: 0).drain() == 1
    assert (attempts, file_shop.effects()) == ([1, 2], sent)


@pytest.mark.parametrize(("max_attempts", "attempts"), [(1, [1]), (2, [1, 1, 1, 1, 2, 2, 2, 2])])
def test_handler_is_repeated_at_most_three_times_after_conflicts(
    file_shop: Shop, max_attempts: int, attempts: list[int]
) -> None:
    found: list[int] = []

    def always_conflict(message: Any) -> None:
        found.append(message.attempt)
        raise StoreBusy("busy")

    file_shop.send("a")
    file_shop.worker(always_conflict, in_session=False, max_attempts=max_attempts, retry_delay=lambda _: 0).drain()
    assert found == attempts
    assert "busy" in file_shop.dead_letters()[0][1]


def test_handler_is_not_repeated_if_its_message_was_returned_during_the_pause(
    file_shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[int] = []

    def always_conflict(message: Any) -> None:
        calls.append(id_of(message))
        raise StoreBusy("busy")

    for kind in (Threads, Greenlets):

        def pause_until_returned(self: Any, _duration: float, pause: Any = kind.pause) -> None:
            worker.stop()
            while file_shop.leased():
                pause(self, 0.01)

        monkeypatch.setattr(kind, "pause", pause_until_returned)
    sent = file_shop.send("a")
    worker = file_shop.worker(always_conflict, in_session=False, grace=0)
    worker.run()
    assert calls == sent
    assert file_shop.waiting() == 1


def test_async_handler_that_returns_a_coroutine_has_failed(place: str) -> None:
    """For example because of a decorator that does not await the function. The message was not handled."""

    async def greet(_lease: Lease) -> None:
        """Never run."""

    async def forget_to_await(lease: Lease) -> object:
        return greet(lease)

    async def drain() -> None:
        async with AsyncTransportRepository.open(place) as events:
            await events.publish("a", Event(kind="a"))
            assert await AsyncWorker(events, forget_to_await).drain() == 0

    asyncio.run(drain())


def test_worker_logs_that_it_cannot_claim_and_pauses(
    file_shop: Shop, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """While a server restarts, claims fail at once."""
    times: list[float] = []
    errors = [StoreBusy("the server may be starting")]

    for kind in (Threads, Greenlets):

        def claim(self: Any, method: Any, *args: Any, claim: Any = kind.claim, **named: Any) -> Any:
            times.append(time.monotonic())
            if errors:
                raise errors.pop()
            return claim(self, method, *args, **named)

        monkeypatch.setattr(kind, "claim", claim)
    file_shop.send("a")
    assert file_shop.worker(lambda _: None, in_session=False).drain() == 1
    assert "the server may be starting" in caplog.text
    assert times[1] - times[0] >= 1


def test_drain_goes_on_after_a_failed_claim_whose_pause_has_already_passed(
    file_shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A slow log handler can use up the pause."""
    errors = [StoreBusy("it is locked")]
    original = Queue.claim

    def claim(*arguments: Any, **named: Any) -> Any:
        if errors:
            raise errors.pop()
        return original(*arguments, **named)

    monkeypatch.setattr(Queue, "claim", claim)
    monkeypatch.setattr("qstore.worker.dispatching.claiming.CLAIM_INTERVAL", 0)
    file_shop.send("a")
    assert file_shop.worker(lambda _: None, in_session=False).drain() == 1


@pytest.mark.timing
def test_drain_seldom_claims_while_it_waits_for_the_last_handler(
    file_shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    claims: list[float] = []

    def counted(claim: Any) -> Any:
        def count(*args: Any, **kwargs: Any) -> Any:
            claims.append(time.monotonic())
            return claim(*args, **kwargs)

        return count

    for kind in (Threads, Greenlets):
        monkeypatch.setattr(kind, "claim", counted(kind.claim))
    file_shop.send("a")
    assert file_shop.worker(lambda _: time.sleep(0.5), in_session=False, concurrency=2).drain() == 1
    assert len(claims) <= 4 + claims[-1] - claims[0]  # one in a second, and some at the start and end
