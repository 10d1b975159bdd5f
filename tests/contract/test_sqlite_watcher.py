"""What the thread that watches an application's SQLite file runs while a call waits for a message."""

import asyncio
import logging
import sqlite3
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import aiosqlite
import pytest
from sqlalchemy import Engine, create_engine, event
from sqlalchemy.ext.asyncio import create_async_engine

from qstore import AsyncLocalQueueRepository, LocalQueueRepository, migrate
from qstore.backends.database.waits import EndableWait
from qstore.backends.database.watcher import Watcher, _watchers
from qstore.backends.sqlite.watcher import DataVersionWatcher
from tests.support.backends import MOUNTED
from tests.support.cancelling import GUARD, Tracing
from tests.support.conditions import wait_until

each_driver = pytest.mark.parametrize("driver", ["pysqlite", "aiosqlite"])

Looks = list[list[str]]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    engine = create_engine(f"sqlite:///{tmp_path / 'app.sqlite'}")
    migrate.upgrade(engine, naming=MOUNTED, stores=("localqueue",))
    engine.dispose()
    return tmp_path / "app.sqlite"


@contextmanager
def waiting_call(path: Path, driver: str, **connect_args: Any) -> Iterator[Looks]:
    """Let a call wait during the block, and then check that it gets a message. Gives the statements of each look."""
    tracing, looks, wait = Tracing(), Looks(), EndableWait(GUARD)
    url, look = f"sqlite+{driver}:///{path}", Watcher._poll

    def traced_look(watcher: Watcher, calls: Any) -> float:
        before = len(tracing.seen)
        pause = look(watcher, calls)
        looks.append(tracing.seen[before:])
        return pause

    def receive() -> list[Any]:
        engine = create_engine(url, connect_args=connect_args)
        event.listen(engine, "connect", lambda connection, _: connection.set_trace_callback(tracing.seen.append))
        try:
            with LocalQueueRepository(engine, naming=MOUNTED) as queue:
                return queue.receive(wait=wait)
        finally:
            engine.dispose()

    async def receive_async() -> list[Any]:
        engine = create_async_engine(url, connect_args=connect_args)
        tracing.attach(engine)
        try:
            async with AsyncLocalQueueRepository(engine, naming=MOUNTED) as queue:
                return await queue.receive(wait=wait)
        finally:
            await engine.dispose()

    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(1) as thread:
        patch.setattr(Watcher, "_poll", traced_look)
        received = thread.submit(receive if driver == "pysqlite" else lambda: asyncio.run(receive_async()))
        sender = create_engine(f"sqlite:///{path}")
        try:
            wait_until(lambda: looks)
            yield looks
            LocalQueueRepository(sender, naming=MOUNTED).send("text")
            assert [message.payload for message in received.result()] == ["text"]
        finally:
            wait.end()
            sender.dispose()


def next_look(looks: Looks) -> list[str]:
    """Return the statements of a look that begins after this call."""
    number = len(looks) + 1
    wait_until(lambda: len(looks) > number)
    return looks[number]


@pytest.fixture(autouse=True)
def _no_other_watcher() -> Iterator[None]:
    """These tests trace all watchers, and the watcher of an earlier test can linger."""
    earlier = list(_watchers)
    for watcher in earlier:
        watcher.stop()
    yield
    for watcher in earlier:
        watcher.resume()


@pytest.fixture(autouse=True)
def _frequent_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DataVersionWatcher, "slow_poll", 0.01)


@each_driver
def test_polls_and_looks_pass_neither_sqlalchemy_nor_the_thread_of_aiosqlite(
    path: Path, driver: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    detours: list[object] = []
    with waiting_call(path, driver) as looks, monkeypatch.context() as patch:
        patch.setattr("sqlalchemy.Connection.exec_driver_sql", lambda *args: detours.append(args))
        patch.setattr(aiosqlite.Connection, "_execute", lambda *args: detours.append(args))  # each trip passes it
        wait_until(lambda: detours or len(looks) > 5)
        next_look(looks)
        assert detours == []


@each_driver
@pytest.mark.parametrize("name", ["before_cursor_execute", "after_cursor_execute"])
def test_listener_of_all_engines_sees_the_looks(path: Path, driver: str, name: str) -> None:
    seen: list[str] = []

    def note(*execution: Any) -> None:
        seen.append(execution[2])

    event.listen(Engine, name, note)
    try:
        with waiting_call(path, driver) as looks:
            seen.clear()
            next_look(looks)
            assert any("localqueue_messages" in statement for statement in seen)
    finally:
        event.remove(Engine, name, note)


def test_log_of_sqlalchemy_shows_the_looks(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, "sqlalchemy.engine"), waiting_call(path, "pysqlite") as looks:
        caplog.clear()
        next_look(looks)
        assert "localqueue_messages" in caplog.text


@each_driver
def test_call_gets_its_message_with_check_same_thread(path: Path, driver: str) -> None:
    with waiting_call(path, driver, check_same_thread=True) as looks:
        assert next_look(looks)


@each_driver
def test_looks_do_not_use_the_row_factory_of_the_application(path: Path, driver: str) -> None:
    rows: list[object] = []

    def noted(_cursor: sqlite3.Cursor, row: object) -> object:
        rows.append(row)
        return row

    class Connection(sqlite3.Connection):
        def __init__(self, *args: Any, **named: Any) -> None:
            super().__init__(*args, **named)
            self.row_factory = noted

    with waiting_call(path, driver, factory=Connection) as looks:
        rows.clear()
        next_look(looks)
        assert rows == []


@each_driver
@pytest.mark.parametrize("check_same_thread", [False, True])
def test_watcher_holds_no_lock_between_its_polls_without_autocommit(
    path: Path, driver: str, check_same_thread: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_polled, may_go_on = threading.Event(), threading.Event()
    wait_for_change = DataVersionWatcher.wait_for_change

    def stop_after_polling(watcher: DataVersionWatcher, timeout: float) -> None:
        wait_for_change(watcher, timeout)
        has_polled.set()
        may_go_on.wait(GUARD)

    monkeypatch.setattr(DataVersionWatcher, "wait_for_change", stop_after_polling)
    with waiting_call(path, driver, autocommit=False, check_same_thread=check_same_thread):
        assert has_polled.wait(GUARD)
        try:
            with closing(sqlite3.connect(path, timeout=0)) as other:
                other.execute("BEGIN EXCLUSIVE")
        finally:
            may_go_on.set()


@each_driver
def test_look_at_an_empty_queue_is_one_statement(path: Path, driver: str) -> None:
    with waiting_call(path, driver) as looks:
        statements = [each for each in next_look(looks) if not each.startswith("--")]  # not SQLite's inner ones
        assert len(statements) == 1
