"""Exceptions from signal handlers and time limits interrupt writes that share a commit."""

import ctypes
import gc
import signal
import sqlite3
import threading
import time
import warnings
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from qstore import LocalKvRepository
from qstore.backends.sqlite.group_commit import PendingWrite
from tests.concurrency.traced_store import Store
from tests.support.seeds import seed_of

pytestmark = pytest.mark.slow


@pytest.fixture
def kv(tmp_path: Path) -> Iterator[Store]:
    store = Store(tmp_path / "localkv.sqlite", "localkv")
    yield store
    store.engine.dispose()


class Interrupted(Exception):
    """Raised by a signal handler, or in a thread by a time limit."""


@pytest.fixture
def connections_may_be_collected() -> Iterator[None]:
    """Accept that the garbage collector closes a connection, which Python reports.

    If the exception comes right after a caller has taken an idle connection, no `finally` block can give it back.
    """
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "unclosed database in <qstore", ResourceWarning)
        yield
        gc.collect()


@pytest.mark.usefixtures("connections_may_be_collected")
def test_exceptions_from_signal_handlers_reach_the_main_thread_and_no_write_is_lost(kv: Store) -> None:
    """The main thread and others write while signals arrive at random points of the main thread."""
    repository = LocalKvRepository(kv.engine)
    stopped = threading.Event()
    written: list[list[str]] = [[] for _ in range(5)]

    def write(number: int) -> None:
        while not stopped.is_set():
            key = f"{number}/{len(written[number])}"
            repository.put(key, b"v")
            written[number].append(key)

    def interrupt(*_: object) -> None:
        raise Interrupted

    threads = [threading.Thread(target=write, args=(number,)) for number in range(1, 5)]
    before = signal.signal(signal.SIGALRM, interrupt)
    random, interrupted = Random(seed_of(0)), 0
    try:
        for thread in threads:
            thread.start()
        while interrupted < 100:
            try:
                signal.setitimer(signal.ITIMER_REAL, random.uniform(0.0001, 0.01))
                while True:
                    key = f"0/{len(written[0])}"
                    repository.put(key, b"v")
                    written[0].append(key)
            except Interrupted:
                interrupted += 1
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
        stopped.set()
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive(), "a thread hangs"
    found = {key for (key,) in kv.sql("SELECT key FROM kv")}
    assert {key for keys in written for key in keys} <= found
    assert repository.put("after", b"v")


@pytest.mark.usefixtures("connections_may_be_collected")
def test_exceptions_raised_in_worker_threads_stop_no_other_thread(kv: Store) -> None:
    """Task queues enforce their time limits in this way."""
    repository = LocalKvRepository(kv.engine)
    stopped = threading.Event()

    def write(number: int) -> None:
        count = 0
        with suppress(Interrupted):  # between two calls, the exception ends the thread
            while not stopped.is_set():
                with suppress(Interrupted):
                    count += 1
                    repository.put(f"{number}/{count}", b"v")

    threads = [threading.Thread(target=write, args=(number,)) for number in range(6)]
    for thread in threads:
        thread.start()
    random = Random(seed_of(0))
    for _ in range(200):
        # The id of a thread that has ended can now belong to qstore's writer thread.
        victim = random.choice([thread.ident for thread in threads if thread.is_alive()] or [0])
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(victim or 0), ctypes.py_object(Interrupted))
        time.sleep(random.uniform(0, 0.002))
    stopped.set()
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive(), "a thread hangs"
    assert repository.put("after", b"v")


@pytest.mark.parametrize("method", ["read", "write"])
def test_exception_during_the_cleanup_after_an_error_does_not_affect_later_calls(kv: Store, method: str) -> None:
    repository = LocalKvRepository(kv.engine)
    database: Any = repository._database

    class InterruptedCursor(sqlite3.Cursor):
        def close(self) -> None:
            super().close()
            raise Interrupted

    database.writer.release(database.writer.acquire().connection.cursor(InterruptedCursor))
    with pytest.raises(Interrupted):
        getattr(database, method)(lambda _: 1 / 0)
    assert repository.put("after", b"v")


@pytest.mark.parametrize("callers", [12, 300])  # Python allocates memory for a count above 256
def test_all_callers_are_woken_if_there_is_no_memory_after_the_commit(
    kv: Store, monkeypatch: pytest.MonkeyPatch, callers: int
) -> None:
    testcapi = pytest.importorskip("_testcapi", reason="only this module of CPython can let one allocation fail")
    database: Any = LocalKvRepository(kv.engine)._database
    commit = database.writer._commit

    def commit_and_fail_next_allocation(waiting: Any, finished: Any, *, savepoints: bool) -> None:
        commit(waiting, finished, savepoints=savepoints)
        testcapi.set_nomemory(0, 1)

    monkeypatch.setattr(database.writer, "_commit", commit_and_fail_next_allocation)
    woken: set[int] = set()
    writes = [
        PendingWrite(database.context, lambda _: "done", (), None, notify=partial(woken.add, number))
        for number in range(callers)
    ]
    try:
        with suppress(MemoryError):  # as in the background thread
            database.writer._write_batch(deque(writes))
    finally:
        testcapi.remove_mem_hooks()
    assert len(woken) == callers
    assert {(write.result, write.error) for write in writes} == {("done", None)}
