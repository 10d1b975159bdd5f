"""Every operation takes effect completely or not at all. If it may write, it takes the write lock first."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from time import sleep
from typing import Any

import pytest

from qstore import QstoreError, StoreBusy
from qstore.backends.sqlite.group_commit import GroupCommit, PendingWrite
from tests.contract.contents import contents, unchanged
from tests.contract.filled import MULTI_STATEMENT_WRITES, READS, WRITES, WRITES_WITHOUT_CLOCK, fill
from tests.contract.formats import each_format
from tests.contract.locks import lock_is_free, write_locked
from tests.support.backends import STORES, Backend, ManualClock, backend_of, every_backend
from tests.support.events import drained, event

pytestmark = pytest.mark.slow


each_write = pytest.mark.parametrize("write", WRITES)
each_timed_write = pytest.mark.parametrize("write", [write for write in WRITES if write not in WRITES_WITHOUT_CLOCK])
each_read = pytest.mark.parametrize("read", READS)


@pytest.mark.exhaustive_if(backend=["connection", "async host", "async turso", "asyncpg opened on a server"])
@pytest.mark.exhaustive_if(kv_format="localkv.v2")
@each_write
@each_format
@every_backend
def test_a_write_changes_its_store(backend: Backend, clock: ManualClock, write: str) -> None:
    """The other tests rely on this when they check that a failed write changes nothing."""
    store, call = WRITES[write]
    filled = fill(backend, clock)
    before = contents(backend, store)
    call(getattr(backend, store)(clock=clock), filled)
    assert contents(backend, store) != before


@pytest.mark.parametrize("write", MULTI_STATEMENT_WRITES)
@each_format
def test_a_write_that_fails_midway_changes_nothing_and_raises_the_database_error(
    backend: Backend, clock: ManualClock, write: str
) -> None:
    _assert_failure_changes_nothing(backend, clock, write, "ABORT")


@pytest.mark.exhaustive_if(file_backend="async session", resolution="FAIL")
@pytest.mark.parametrize("resolution", ["FAIL", "ROLLBACK"])
@pytest.mark.parametrize("write", MULTI_STATEMENT_WRITES)
@each_format
def test_a_write_that_fails_midway_changes_nothing_whatever_sqlite_rolls_back(
    file_backend: Backend, clock: ManualClock, write: str, resolution: str
) -> None:
    _assert_failure_changes_nothing(file_backend, clock, write, resolution)


def _assert_failure_changes_nothing(backend: Backend, clock: ManualClock, write: str, resolution: str) -> None:
    store, call = WRITES[write]
    filled = fill(backend, clock)
    repository = getattr(backend, store)(clock=clock)
    backend.refuse(store, MULTI_STATEMENT_WRITES[write], resolution)
    with unchanged(backend, *STORES):
        for _ in range(7):
            with pytest.raises(Exception, match="refused here") as caught:
                call(repository, filled)
            assert not isinstance(caught.value, QstoreError)
    assert lock_is_free(backend, store)
    backend.relent(store, MULTI_STATEMENT_WRITES[write])
    before = contents(backend, store)
    call(repository, filled)
    assert contents(backend, store) != before


@each_timed_write
@each_format
def test_an_interrupted_operation_changes_nothing_and_releases_the_lock(
    file_backend: Backend, clock: ManualClock, write: str
) -> None:
    store, call = WRITES[write]
    filled = fill(file_backend, clock)

    def interrupted() -> float:
        raise KeyboardInterrupt

    repository = getattr(file_backend, store)(clock=interrupted)
    with unchanged(file_backend, store), pytest.raises(KeyboardInterrupt):
        call(repository, filled)
    assert lock_is_free(file_backend, store)


@pytest.mark.parametrize("write", ["claim", "receive"])
def test_call_that_failed_in_its_own_thread_leaves_no_undo_for_the_background_thread(
    tmp_path: Path, clock: ManualClock, write: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The undo would take the write lock for nothing."""
    queued: list[PendingWrite] = []
    monkeypatch.setattr(GroupCommit, "enqueue", lambda _, write: queued.append(write))
    with backend_of("opened", tmp_path) as backend:
        store, call = WRITES[write]
        filled = fill(backend, clock)
        with pytest.raises(ZeroDivisionError):
            call(getattr(backend, store)(clock=lambda: 1 / 0), filled)
    assert not queued


@each_timed_write
@each_format
def test_the_time_is_read_with_the_write_lock_held(file_backend: Backend, clock: ManualClock, write: str) -> None:
    """Otherwise the time that a claim waits for the lock would count as part of the lease."""
    store, call = WRITES[write]
    filled = fill(file_backend, clock)
    free: list[bool] = []

    def watching() -> float:
        free.append(lock_is_free(file_backend, store))
        return clock()

    call(getattr(file_backend, store)(clock=watching), filled)
    assert set(free) == {False}


@pytest.mark.exhaustive_if(impatient_backend=["host", "async session"])
@each_write
@each_format
def test_a_locked_store_raises_store_busy_and_the_call_can_be_repeated(
    impatient_backend: Backend, clock: ManualClock, write: str
) -> None:
    store, call = WRITES[write]
    filled = fill(impatient_backend, clock)
    repository = getattr(impatient_backend, store)(clock=clock)
    with write_locked(impatient_backend, store), unchanged(impatient_backend, *STORES):
        for _ in range(2):
            with pytest.raises(StoreBusy):
                call(repository, filled)
    before = contents(impatient_backend, store)
    call(repository, filled)
    assert contents(impatient_backend, store) != before


def test_a_repository_can_be_used_after_many_busy_calls(impatient_backend: Backend) -> None:
    """There are more calls than the pool has connections."""
    transport = impatient_backend.transport()
    with write_locked(impatient_backend, "transport"):
        for _ in range(16):
            with pytest.raises(StoreBusy):
                transport.publish("g", event("a"))
    transport.publish("g", event("b"))
    assert len(impatient_backend.sql("transport", "SELECT * FROM {messages}")) == 1


@each_read
@each_format
def test_a_read_does_not_need_the_write_lock(impatient_backend: Backend, clock: ManualClock, read: str) -> None:
    store, call = READS[read]
    filled = fill(impatient_backend, clock)
    repository = getattr(impatient_backend, store)(clock=clock)
    with write_locked(impatient_backend, store), unchanged(impatient_backend, store):
        assert call(repository, filled)


@each_read
@each_format
def test_a_read_of_live_keys_never_takes_the_write_lock(file_backend: Backend, clock: ManualClock, read: str) -> None:
    store, call = READS[read]
    filled = fill(file_backend, clock)
    file_backend.sql("localkv", "DELETE FROM {kv} WHERE key = 'expired'")
    free: list[bool] = []

    def watching() -> float:
        free.append(lock_is_free(file_backend, store))
        return clock()

    with unchanged(file_backend, store):
        assert call(getattr(file_backend, store)(clock=watching), filled)
    assert set(free) <= {True}


@pytest.mark.exhaustive_if(kv_format="localkv.v2", backend=["async session", "asyncpg session", "mysql session"])
@pytest.mark.parametrize("write", ["publish", "claim", "put", "conditional put", "send", "receive"])
@each_format
def test_a_write_waits_for_the_write_lock(backend: Backend, clock: ManualClock, write: str) -> None:
    store, call = WRITES[write]
    filled = fill(backend, clock)
    repository = getattr(backend, store)(clock=clock)
    before = contents(backend, store)
    locked = threading.Event()

    def hold() -> None:
        with write_locked(backend, store):
            locked.set()
            sleep(0.3)

    holder = threading.Thread(target=hold)
    holder.start()
    assert locked.wait(30)
    try:
        call(repository, filled)
    finally:
        holder.join(30)
    assert contents(backend, store) != before


def test_threads_can_share_one_transport(shared_backend: Backend) -> None:
    transport = shared_backend.transport()
    published = {f"{thread}.{n}" for thread in range(8) for n in range(6)}

    def work(thread: int) -> list[str]:
        done = []
        for n in range(6):
            _retry_while_busy(transport.publish, f"g{n}", event(f"{thread}.{n}"))
        while (lease := _retry_while_busy(transport.claim, f"w{thread}", 600)) is not None:
            done.append(lease.event.kind)
            _retry_while_busy(transport.ack, lease)
        return done

    with ThreadPoolExecutor(8) as pool:
        done = [kind for part in pool.map(work, range(8)) for kind in part]
    done += drained(transport)
    assert sorted(done) == sorted(published)
    assert contents(shared_backend, "transport") == {"messages": [], "groups": []}


@pytest.mark.exhaustive_if(kv_format="localkv.v2", shared_backend="mysql")
@each_format
def test_threads_can_share_one_localkv(shared_backend: Backend) -> None:
    kv = shared_backend.localkv()

    def work(thread: int) -> None:
        for n in range(10):
            _retry_while_busy(kv.put, f"{thread}.{n}", str(n).encode())
            assert kv.get(f"{thread}.{n}") == str(n).encode()
            assert [value for _, value in kv.iter_prefix(f"{thread}.")] == [str(m).encode() for m in range(n + 1)]

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, range(8)))
    assert len(kv.scan_prefix("").items) == 80


def _retry_while_busy[R](call: Callable[..., R], *arguments: Any) -> R:
    """Repeat a call until the store is not busy."""
    while True:
        with suppress(StoreBusy):
            return call(*arguments)
