"""claim and receive with `wait=` (lifecycle 4)."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from qstore import Event, InvalidInput
from qstore.backends.database import watcher
from tests.contract.waiting import Queue, each_queue, waits
from tests.support.backends import Backend, ManualClock
from tests.support.hosts import Host


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(8) as threads:
        yield threads


@each_queue
def test_call_returns_without_a_message_after_its_time(shared_backend: Backend, store: str) -> None:
    queue = Queue(shared_backend, store)
    started = time.monotonic()
    assert queue.receive(wait=0.2) is None
    assert time.monotonic() - started >= 0.2


@each_queue
def test_call_returns_at_once_if_there_is_a_message(shared_backend: Backend, store: str) -> None:
    queue = Queue(shared_backend, store)
    sent = queue.send()
    assert queue.receive() == sent


@each_queue
def test_waiting_call_gets_a_message_that_is_sent_later(
    shared_backend: Backend, store: str, threads: ThreadPoolExecutor
) -> None:
    queue = Queue(shared_backend, store)
    waiting = waits(queue.receive, threads)
    sent = queue.send()
    assert waiting.result() == sent


@each_queue
def test_each_waiting_call_gets_its_own_message(
    shared_backend: Backend, store: str, threads: ThreadPoolExecutor
) -> None:
    queue = Queue(shared_backend, store)
    waiting = [waits(queue.receive, threads) for _ in range(4)]
    sent = {queue.send() for _ in range(4)}
    assert {each.result() for each in waiting} == sent


@each_queue
def test_waiting_call_gets_a_message_whose_lease_expires(shared_backend: Backend, store: str) -> None:
    queue = Queue(shared_backend, store)
    sent = queue.send()
    began = time.time()
    assert queue.receive(0.3) == sent
    assert queue.receive() == sent
    assert time.time() - began > 0.29


@each_queue
def test_waiting_call_gets_a_message_whose_delay_ends(shared_backend: Backend, store: str) -> None:
    queue = Queue(shared_backend, store)
    sent = queue.send()
    began = time.time()
    queue.repository.nack(queue.take(), delay=0.3)
    assert queue.receive() == sent
    assert time.time() - began > 0.29


@each_queue
def test_waiting_call_gets_a_message_that_another_worker_gives_back(
    shared_backend: Backend, store: str, threads: ThreadPoolExecutor
) -> None:
    queue = Queue(shared_backend, store)
    sent = queue.send()
    taken = queue.take()
    waiting = waits(queue.receive, threads)
    queue.repository.nack(taken)
    assert waiting.result() == sent


@each_queue
def test_waiting_call_follows_a_clock_that_jumps(
    shared_file_backend: Backend, store: str, clock: ManualClock, threads: ThreadPoolExecutor
) -> None:
    queue = Queue(shared_file_backend, store, clock=clock)
    sent = queue.send()
    assert queue.receive(3600) == sent
    waiting = waits(queue.receive, threads)
    clock.advance(3601)
    assert waiting.result() == sent


@each_queue
def test_waiting_call_ends_when_the_repository_is_closed(
    shared_backend: Backend, store: str, threads: ThreadPoolExecutor
) -> None:
    queue = Queue(shared_backend, store)
    waiting = waits(queue.receive, threads)
    queue.repository.close()
    assert waiting.result() is None


def test_close_ends_all_calls_of_the_repository_and_no_others(
    shared_backend: Backend, threads: ThreadPoolExecutor
) -> None:
    closed, other = Queue(shared_backend, "localqueue"), Queue(shared_backend, "localqueue")
    waiting = waits(other.receive, threads)
    ending = [waits(closed.receive, threads) for _ in range(7)]
    closed.repository.close()
    assert [each.result() for each in ending] == [None] * 7
    assert waiting.running()
    assert other.send() == waiting.result()


@each_queue
def test_waiting_call_also_gets_messages_of_other_repositories(
    shared_backend: Backend, store: str, threads: ThreadPoolExecutor
) -> None:
    queue, other = Queue(shared_backend, store), Queue(shared_backend, store)
    waiting = waits(queue.receive, threads)
    other.repository.close()
    assert waiting.running()
    other = Queue(shared_backend, store)
    sent = other.send()
    assert waiting.result() == sent


@pytest.mark.timing
def test_waiting_claim_gets_only_groups_with_enough_priority(
    shared_backend: Backend, threads: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watcher, "ERROR_PAUSE", 60)  # a watcher that fails would also wake the call, after this pause
    transport = shared_backend.transport()
    waiting = waits(lambda: transport.claim("worker", min_priority=2, wait=60), threads)
    transport.publish("low", Event(kind="placed"), 1)
    time.sleep(0.1)
    assert not waiting.done()
    sent = transport.publish("high", Event(kind="placed"), 2)
    assert waiting.result().seq == sent

    waiting = waits(lambda: transport.claim("worker", min_priority=2, wait=60), threads)
    sent = transport.publish("highest", Event(kind="placed"), 4)
    assert waiting.result(timeout=30).seq == sent


@each_queue
@pytest.mark.parametrize("wait", [-1, float("nan"), "1", True])
def test_invalid_time_to_wait_is_refused(checking_backend: Backend, store: str, wait: object) -> None:
    queue = Queue(checking_backend, store)
    with pytest.raises(InvalidInput, match="wait"):
        queue.receive(wait=wait)  # type: ignore[arg-type]  # tests wrong types


@pytest.mark.parametrize("store", ["transport", "localqueue"])
def test_waiting_in_a_callers_transaction_is_refused(host: Host, store: str) -> None:
    repository = host.joined(store)
    with pytest.raises(InvalidInput, match="your own transaction"):
        repository.claim("worker", wait=1) if store == "transport" else repository.receive(wait=1)
    assert not (repository.claim("worker") if store == "transport" else repository.receive())


def test_claim_many_waits_for_the_first_message(shared_backend: Backend, threads: ThreadPoolExecutor) -> None:
    transport = shared_backend.transport()
    waiting = waits(lambda: transport.claim_many("worker", 10, wait=60), threads)
    sent = transport.publish("group", Event(kind="placed"))
    assert [lease.seq for lease in waiting.result()] == [sent]
    assert transport.claim_many("worker", 10, wait=0.01) == []
