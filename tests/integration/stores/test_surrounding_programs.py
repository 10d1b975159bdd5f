"""Semantics 30 to 32: signals, garbage collection, and sessions of the application."""

import gc
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Barrier, BrokenBarrierError, Event, Thread
from typing import Any

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

import qstore
from qstore import LocalKvRepository, LocalQueueRepository, QstoreError, StoreBusy, TransportRepository, migrate
from tests.support.situations import write_lock_held
from tests.support.systems import only_linux, only_unix

pytestmark = pytest.mark.slow

REPOSITORIES: list[Any] = [TransportRepository, LocalKvRepository, LocalQueueRepository]


def test_write_in_a_finalizer_during_a_write_of_the_same_thread_works_or_is_refused_at_once(tmp_path: Path) -> None:
    outcomes: list[object] = []

    class Held:
        def __init__(self) -> None:
            self.itself = self  # only the garbage collector can delete it

        def __del__(self) -> None:
            try:
                kv.delete("key")
                outcomes.append(None)
            except QstoreError as error:
                outcomes.append(error)

    def clock() -> float:
        gc.collect()  # an operation calls the clock while it has the write lock
        return time.time()

    with LocalKvRepository.open(tmp_path, clock=clock) as kv:
        Held()
        kv.put("other", b"value", ttl=60)
        assert len(outcomes) == 1
        assert outcomes[0] is None or "this thread is already writing" in str(outcomes[0])
        kv.put("other", b"value")


@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit, TimeoutError])
@only_unix("SIGUSR1")
def test_exception_of_a_signal_handler_ends_a_call_that_waits_for_the_write_lock(
    error: type[BaseException], tmp_path: Path
) -> None:
    def interrupt(*_: object) -> None:
        raise error

    with LocalKvRepository.open(tmp_path) as kv:
        before = signal.signal(signal.SIGUSR1, interrupt)
        try:
            with write_lock_held(tmp_path / "localkv.sqlite"):
                timer = threading.Timer(0.2, os.kill, (os.getpid(), signal.SIGUSR1))
                timer.start()
                with pytest.raises(error):
                    kv.put("key", b"value")
                timer.join()
        finally:
            signal.signal(signal.SIGUSR1, before)
        kv.put("later", b"value")
        assert not kv.exists("key")


@pytest.mark.filterwarnings("ignore:unclosed database:ResourceWarning")  # from sqlite3
@only_linux
@pytest.mark.parametrize("repository", REPOSITORIES)
def test_store_without_a_reference_closes_its_files(repository: Any, tmp_path: Path) -> None:
    def open_files() -> list[str]:
        return [link for fd in os.listdir("/proc/self/fd") if (link := _target(fd)).startswith(str(tmp_path))]

    store = repository.open(tmp_path)
    assert open_files()
    del store
    gc.collect()
    assert open_files() == []


def _target(fd: str) -> str:
    try:
        return os.readlink(f"/proc/self/fd/{fd}")
    except FileNotFoundError:
        return ""


def test_sessions_of_several_threads_can_read_and_then_write_on_an_engine_from_open_engine(tmp_path: Path) -> None:
    engine = qstore.open_engine(tmp_path / "shop.sqlite")
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE orders (id INTEGER PRIMARY KEY)"))
    have_read = Barrier(4)

    def order() -> None:
        with Session(engine) as session:
            session.scalar(text("SELECT count(*) FROM orders"))
            with suppress(BrokenBarrierError):  # the other threads may wait for the write lock before they read
                have_read.wait(0.5)
            session.execute(text("INSERT INTO orders DEFAULT VALUES"))
            session.commit()

    with ThreadPoolExecutor(4) as threads:
        for done in [threads.submit(order) for _ in range(4)]:
            done.result()
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM orders")) == 4
    engine.dispose()


def test_error_in_a_write_session_after_its_commit_does_not_affect_another_thread(tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.sqlite'}")
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE orders (id INTEGER PRIMARY KEY)"))
    committed, written, failed = Event(), Event(), Event()

    def order() -> None:
        committed.wait(60)
        with Session(engine) as session:
            session.execute(text("INSERT INTO orders VALUES (2)"))
            written.set()
            failed.wait(60)
            session.commit()

    other = Thread(target=order)
    other.start()
    with suppress(ConnectionError), qstore.write_session(engine) as session:
        session.execute(text("INSERT INTO orders VALUES (1)"))
        session.commit()
        committed.set()
        written.wait(60)
        raise ConnectionError
    failed.set()
    other.join()
    with engine.connect() as connection:
        assert connection.scalars(text("SELECT id FROM orders ORDER BY id")).all() == [1, 2]
    engine.dispose()


def test_busy_error_names_the_callers_own_transaction_as_a_possible_cause(tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path / 'localkv.sqlite'}", connect_args={"timeout": 0.1})
    migrate.upgrade(engine)
    with engine.begin() as connection:
        LocalKvRepository(connection).put("key", b"value")
        with pytest.raises(StoreBusy, match=r"If your own session holds the lock, call .*\.within\(session\)"):
            LocalKvRepository(engine).put("other", b"value")
    engine.dispose()
