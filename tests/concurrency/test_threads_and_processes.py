"""Many threads share one repository, and many processes share one file."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from qstore import TransportRepository
from qstore.backends.sql import Statement
from qstore.backends.sqlite import lock_queue
from qstore.transport.sqlite import statements
from tests.concurrency import ledger
from tests.concurrency.workers import LEASE, drain, draining_worker
from tests.support.backends import Backend
from tests.support.processes import children

pytestmark = pytest.mark.slow


MESSAGES, GROUPS = 5_000, 50
THREADS, PROCESSES = 8, 4
SHORT = 0.2
"""A lease that expires while its worker still has the message."""


@pytest.mark.exhaustive_if(shared_backend=["async", "postgres", "mysql"])
def test_eight_threads_on_one_repository_process_each_message_once_and_in_order(
    shared_backend: Backend, tmp_path: Path
) -> None:
    transport = shared_backend.transport(event_type=str)
    messages = 1_200  # with more, these threads keep the cores from other tests for minutes
    ledgers = _in_threads(transport, tmp_path, messages, GROUPS)
    _check(ledgers, messages)
    assert shared_backend.sql("transport", "SELECT * FROM {messages}") == []
    assert shared_backend.sql("transport", "SELECT * FROM {groups}") == []


def test_four_processes_on_one_file_process_each_message_once_and_in_order(tmp_path: Path) -> None:
    store = tmp_path / "transport.sqlite"
    TransportRepository.open(store).close()
    ledgers = [tmp_path / f"{number}.ledger" for number in range(PROCESSES)]
    calls = [
        (draining_worker, store, path, MESSAGES // PROCESSES, GROUPS, number) for number, path in enumerate(ledgers)
    ]
    with children(*calls) as running:
        for child in running:
            child.wait_until_ready()
        for child in running:
            child.go()
        for child in running:
            child.result()
    _check(ledgers, MESSAGES)


def test_order_and_exclusivity_hold_if_leases_expire(tmp_path: Path) -> None:
    with TransportRepository.open(tmp_path / "transport.sqlite", event_type=str) as transport:
        ledgers = _in_threads(transport, tmp_path, messages=160, groups=4, lease=SHORT, stall=1.5 * SHORT)
    _check(ledgers, 160, lease=SHORT)
    assert any(ledger.ids(ledger.read(path), "stale") for path in ledgers), "no lease has expired"


"""Replaces the first statement of the claim, which would take the write lock."""


def test_logs_detect_an_ack_without_a_fence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In the reference implementation, a late worker deletes the message of another one, and so unblocks its group."""
    fenced = "AND locked_by = :worker_id AND lock_expiry = :lock_expiry"
    assert fenced in statements.ACK.text
    unfenced = statements.ACK.text.replace(fenced, "AND :worker_id IS NOT NULL AND :lock_expiry > 0")
    monkeypatch.setattr(statements, "ACK", Statement(unfenced))
    reports = []
    for attempt in range(5):  # two workers must be late at the same time
        (directory := tmp_path / f"{attempt}").mkdir()
        with pytest.raises(AssertionError) as caught:
            test_order_and_exclusivity_hold_if_leases_expire(directory)
        reports.append(str(caught.value))
        if "Holding" in reports[-1]:
            return
    pytest.fail(f"the error was not detected: {reports}")


def test_logs_detect_a_deferred_transaction_that_fails_without_waiting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock_queue.LockQueue, "try_begin", lambda _, execute, **__: execute("BEGIN") is not None)
    with (
        TransportRepository.open(tmp_path / "transport.sqlite", event_type=str) as transport,
        pytest.raises(AssertionError, match="did not wait"),
    ):
        _in_threads(transport, tmp_path, messages=1_000, groups=5)


def _in_threads(
    transport: Any, directory: Path, messages: int, groups: int, lease: float = LEASE, stall: float = 0
) -> list[Path]:
    ledgers = [directory / f"{number}.ledger" for number in range(THREADS)]
    with ThreadPoolExecutor(THREADS) as pool:
        running = [
            pool.submit(drain, transport, path, messages // THREADS, groups, number, lease, stall)
            for number, path in enumerate(ledgers)
        ]
        for each in running:
            each.result()
    return ledgers


def _check(ledgers: list[Path], messages: int, lease: float = LEASE) -> None:
    entries = [ledger.read(path) for path in ledgers]
    every = [entry for each in entries for entry in each]
    sent = ledger.ids(every, "sent")
    assert len(set(sent)) == len(sent) == messages
    acked = ledger.ids(every, "acked")
    assert set(acked) == set(sent), "lost"
    assert lease < LEASE or len(acked) == len(sent), "acked twice"  # a late ack of a deleted message is not an error
    held = [holding for each in entries for holding in ledger.holdings(each, lease)]
    assert ledger.overlaps(held) == []
    assert ledger.disorder(held) == []
