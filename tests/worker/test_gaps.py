"""On SQLite, a busy worker pauses regularly, so that other connections get the write lock."""

import itertools
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from sqlalchemy import create_engine, event
from sqlalchemy.orm import Session, sessionmaker

from qstore import Retry, StoreBusy, Worker
from qstore.backends.database.lock_waits import polls_for_write_lock
from qstore.backends.sqlite.host_transaction import take_write_lock
from qstore.worker.delivery import Delivery
from qstore.worker.runtime import Threads
from qstore.worker.store import gaps
from qstore.worker.store.gaps import SQLiteGaps, Usage
from qstore.worker.store.queue import Queue
from tests.support.shop import STORES, Effect, Shop, id_of, shop_on
from tests.support.write_lock import is_free

pytestmark = pytest.mark.slow

RETRY_INTERVAL = 0.1
"""The most seconds between two tries of a connection that waits in SQLite."""


class Process(Threads):
    """A worker's gaps on a clock that moves only when the worker writes, rests or pauses."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, now: float = 1000.0) -> None:
        super().__init__()
        self.now = now
        monkeypatch.setattr(gaps, "time", Mock(monotonic=lambda: self.now))
        self.probe = Mock()
        self.is_stopped = False
        self.gaps = SQLiteGaps(self, self.probe, lambda: self.is_stopped)
        self.pauses: dict[float, float] = {}
        """The length of each gap, by its start."""

    def pause(self, duration: float) -> None:
        self.now += duration

    def wait(self) -> float:
        """Wait before a write, and return the seconds of the pause."""
        began = self.now
        self.gaps.wait(Mock())
        if self.now > began:
            self.pauses[began] = self.now - began
        return self.now - began

    def work(self, seconds: float, *, held: float, free: float = 0) -> None:
        """Write and rest in turn, for some seconds without the pauses."""
        for _ in range(round(seconds / (held + free))):
            self.wait()
            with self.gaps.counting():
                self.now += held
            self.now += free

    def make_gap_due(self) -> None:
        with self.gaps.counting():
            self.now += 1


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> Process:
    return Process(monkeypatch)


@pytest.mark.parametrize("held", [0.005, 0.02, 0.3])
def test_continuous_writes_leave_a_gap_each_second_and_take_at_most_a_quarter_longer(
    process: Process, held: float
) -> None:
    process.work(12, held=held)
    intervals = [later - earlier for earlier, later in itertools.pairwise(process.pauses)]
    assert max(intervals) < 1.1
    assert min(process.pauses.values()) > RETRY_INTERVAL
    assert sum(process.pauses.values()) <= 12 / 4


@pytest.mark.parametrize("held", [0.004, 0.4])
def test_a_worker_that_leaves_the_lock_free_for_a_fifth_of_the_time_does_not_pause(
    process: Process, held: float
) -> None:
    process.work(12, held=held, free=held / 4)
    assert process.pauses == {}


def test_short_bursts_cause_no_pause(process: Process) -> None:
    for _ in range(10):
        process.work(0.4, held=0.002)
        process.now += 0.2
    assert process.pauses == {}


def test_a_worker_that_has_rested_after_a_backlog_does_not_pause(process: Process) -> None:
    process.work(5, held=0.02)
    process.now += 1
    assert process.wait() == 0


def test_threads_that_wait_for_each_other_count_once(process: Process) -> None:
    for _ in range(100):
        process.wait()
        with process.gaps.counting(), process.gaps.counting():
            process.now += 0.06
        process.now += 0.04
    assert process.pauses == {}


@pytest.mark.parametrize("has_slept", [False, True])
def test_a_claim_counts_unless_it_has_waited_for_a_message(process: Process, has_slept: bool) -> None:
    with process.gaps.counting_unless(lambda: has_slept):
        process.now += 1
    has_paused = process.wait() > 0
    assert has_paused is not has_slept


@pytest.mark.parametrize(("rest", "pauses"), [(0.06, True), (5, False)])
def test_a_short_rest_counts_if_another_process_has_taken_the_lock(process: Process, rest: float, pauses: bool) -> None:
    for _ in range(20):
        process.now += rest
        process.wait()
        with process.gaps.counting():
            with process.gaps.taking_lock():
                process.now += 0.04
            process.now += 0.1
    assert bool(process.pauses) is pauses


def test_processes_that_have_started_at_different_times_pause_together(monkeypatch: pytest.MonkeyPatch) -> None:
    first = Process(monkeypatch, now=1000.0)
    first.work(8, held=0.01)
    second = Process(monkeypatch, now=1000.3)
    second.work(5, held=0.02)
    assert len(second.pauses) > 5
    for start in second.pauses:
        assert min(abs(start - other) for other in first.pauses) < 0.021


def test_a_gap_begins_again_after_the_transaction_of_another_process(process: Process) -> None:
    process.make_gap_due()
    waits = iter([0, 0, 0.3])
    released_at = []

    def probe() -> None:
        waited = next(waits, 0)
        process.now += waited
        if waited:
            released_at.append(process.now)

    process.probe.side_effect = probe
    process.wait()
    assert process.now - released_at[0] > RETRY_INTERVAL


def test_a_gap_ends_although_the_application_keeps_writing(process: Process) -> None:
    process.make_gap_due()
    process.probe.side_effect = lambda: process.pause(0.05)
    assert process.wait() < 1


def test_a_gap_ends_if_the_store_is_not_available(process: Process) -> None:
    process.make_gap_due()
    process.probe.side_effect = StoreBusy("another program has the write lock")
    assert process.wait() == 0


def test_a_stop_ends_a_gap(process: Process) -> None:
    process.make_gap_due()
    process.probe.side_effect = lambda: setattr(process, "is_stopped", True)
    assert process.wait() == pytest.approx(gaps.PROBE_INTERVAL)


def test_a_turn_begins_with_a_gap_only_if_one_is_due(process: Process) -> None:
    process.gaps.wait_for_turn("first", Mock())
    process.gaps.end("first")
    assert process.probe.call_count == 0

    process.make_gap_due()
    process.gaps.wait_for_turn("second", Mock())
    process.gaps.end("second")
    assert process.probe.call_count == gaps.PROBES

    process.gaps.wait_for_turn("third", Mock())
    assert process.probe.call_count == gaps.PROBES, "one gap is enough for a period"


def test_a_turn_waits_for_the_previous_one_but_not_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Process, "new_wakeup", lambda process: Mock(wait=process.pause))
    process = Process(monkeypatch)
    began = process.now
    with process.gaps.in_turn(Mock()):
        pass
    process.gaps.wait_for_turn("first", Mock())
    assert process.now == began
    process.gaps.wait_for_turn("second", Mock())
    assert process.now == began + gaps.LONGEST_TURN


def test_the_wait_for_a_turn_does_not_count_for_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Process, "new_wakeup", lambda process: Mock(wait=process.pause))
    process = Process(monkeypatch)
    pauses = list[float]()
    process.gaps.wait_for_turn("first", Mock())
    process.gaps.wait_for_turn("second", Mock(extend_timeout=pauses.append))
    assert sum(pauses) == pytest.approx(gaps.LONGEST_TURN)


@pytest.mark.parametrize(("held", "waits"), [(0.002, False), (0.06, True)])
def test_only_slow_writes_take_turns(monkeypatch: pytest.MonkeyPatch, held: float, waits: bool) -> None:
    monkeypatch.setattr(Process, "new_wakeup", lambda process: Mock(wait=process.pause))
    process = Process(monkeypatch)
    with process.gaps.in_turn(Mock()):
        process.now += held
    began = process.now
    with process.gaps.in_turn(Mock()), process.gaps.in_turn(Mock()):
        has_waited = process.now > began
    assert has_waited is waits


def test_only_a_busy_worker_polls_for_the_lock(process: Process) -> None:
    with process.gaps.counting():
        assert not polls_for_write_lock.get()
    process.make_gap_due()
    with process.gaps.counting():
        assert polls_for_write_lock.get()
    assert not polls_for_write_lock.get()


def test_a_connection_that_polls_does_not_sleep_in_sqlite(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.sqlite'}")
    token = polls_for_write_lock.set(True)
    try:
        with closing(sqlite3.connect(tmp_path / "shop.sqlite")) as other, engine.connect() as connection:
            other.execute("BEGIN IMMEDIATE")
            clock = Mock(monotonic=time.monotonic, sleep=lambda _: other.rollback())
            monkeypatch.setattr("qstore.backends.sqlite.host_transaction.time", clock)
            take_write_lock(connection)
            assert not is_free(tmp_path / "shop.sqlite")
    finally:
        polls_for_write_lock.reset(token)
        engine.dispose()


def test_a_connection_that_polls_takes_a_free_lock_while_others_sleep(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.sqlite'}")
    clock = Mock(monotonic=time.monotonic, sleep=Mock(side_effect=AssertionError("it waits for a free lock")))
    monkeypatch.setattr("qstore.backends.sqlite.host_transaction.time", clock)
    monkeypatch.setattr("qstore.backends.sqlite.host_transaction._waiting", {engine: ["a sleeping connection"]})
    token = polls_for_write_lock.set(True)
    try:
        with engine.connect() as connection:
            take_write_lock(connection)
            assert not is_free(tmp_path / "shop.sqlite")
    finally:
        polls_for_write_lock.reset(token)
        engine.dispose()


# Real workers


@pytest.fixture
def probes(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Make a short gap due before each write that can wait. The list gets an entry for each probe that succeeds."""
    probes = list[float]()
    timed_probe = SQLiteGaps._timed_probe

    def probe(gaps: SQLiteGaps) -> float:
        probes.append(timed_probe(gaps))
        return 0

    monkeypatch.setattr(SQLiteGaps, "_decide_on_gap", lambda _: True)
    monkeypatch.setattr(SQLiteGaps, "_timed_probe", probe)
    monkeypatch.setattr(gaps, "PROBES", 1)
    return probes


@pytest.fixture
def is_counting(monkeypatch: pytest.MonkeyPatch) -> Callable[[], bool]:
    """Return a function that tells whether the worker counts the present moment as a write."""
    usage = Usage()
    monkeypatch.setattr(gaps, "Usage", lambda: usage)
    return lambda: bool(usage._writers)


def write(session: Session, message: Any) -> None:
    session.add(Effect(message=id_of(message)))
    session.flush()


@pytest.mark.parametrize("atomic", [True, False])
@pytest.mark.parametrize("database", ["sqlite", "recipe"])
def test_a_session_pauses_before_its_write_and_its_timeout_ends_later(
    tmp_path: Path, database: str, awaited: bool, atomic: bool, probes: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    started = list[Delivery]()
    start = Delivery.start

    def note_start(delivery: Delivery) -> bool:
        started.append(delivery)
        probes.clear()
        return start(delivery)

    def handle(session: Session, message: Any) -> None:
        write(session, message)
        probes_of_handler.extend(probes)

    probes_of_handler = list[float]()
    monkeypatch.setattr(Delivery, "start", note_start)
    with shop_on(database, tmp_path, "localqueue", awaited=awaited) as shop:
        sent = shop.send("a")
        shop.worker(handle, atomic=atomic, timeout=100).drain()
        assert shop.effects() == sent
    [delivery] = started
    assert len(probes_of_handler) == 1
    assert delivery.started is not None
    assert delivery.ends_at - delivery.started == pytest.approx(100 + gaps.PROBE_INTERVAL)


@pytest.mark.parametrize("atomic", [True, False])
def test_a_session_that_begins_with_the_lock_does_not_wait_for_itself(
    tmp_path: Path, atomic: bool, probes: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    leave_gap = SQLiteGaps._leave_gap
    was_free = []

    def note_gap(gaps: SQLiteGaps) -> None:
        was_free.append(not has_lock)
        leave_gap(gaps)

    def lock(_session: Session, _transaction: object, connection: Any) -> None:
        connection.exec_driver_sql("BEGIN IMMEDIATE")
        has_lock.append(True)

    def handle(session: Session, message: Any) -> None:
        write(session, message)
        has_lock.clear()

    has_lock = list[bool]()
    monkeypatch.setattr(SQLiteGaps, "_leave_gap", note_gap)
    with shop_on("sqlite", tmp_path, "localqueue") as shop:
        sessions = sessionmaker(shop.engine)
        event.listen(sessions, "after_begin", lock, insert=True)
        sent = shop.send("a")
        Worker(STORES.localqueue(shop.engine), handle, session=sessions, atomic=atomic).drain()
        assert shop.effects() == sent
    assert probes
    assert all(was_free)


@pytest.mark.parametrize("atomic", [True, False])
def test_a_session_counts_from_its_write_until_it_ends(
    sqlite_shop: Shop, atomic: bool, is_counting: Callable[[], bool]
) -> None:
    counted = []

    def handle(session: Session, message: Any) -> None:
        counted.append(is_counting())
        write(session, message)
        counted.append(is_counting())
        session.rollback()
        counted.append(is_counting())
        write(session, message)

    sqlite_shop.send("a")
    sqlite_shop.worker(handle, atomic=atomic).drain()
    assert counted == [False, True, False]
    assert not is_counting()


@pytest.mark.parametrize(
    ("method", "error"), [("claim", None), ("ack", None), ("nack", ValueError()), ("give_back", Retry(60, count=False))]
)
def test_the_writes_of_the_worker_count(
    tmp_path: Path,
    method: str,
    error: Exception | None,
    is_counting: Callable[[], bool],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    counted = []
    original = getattr(Queue, method)

    def note(*arguments: Any) -> Any:
        counted.append(is_counting())
        return original(*arguments)

    def handle(_message: Any) -> None:
        if error is not None:
            raise error

    monkeypatch.setattr(Queue, method, note)
    with shop_on("sqlite", tmp_path, "localqueue") as shop:
        shop.send("a")
        shop.worker(handle, in_session=False, retry_delay=60).drain()
    assert set(counted) == {True}
