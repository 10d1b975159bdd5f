"""`close` leaves no connection open, whatever other threads or tasks are doing with the repository."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy.util import await_only

from qstore.backends.mysql.database import MySQLEngineDatabase
from qstore.backends.postgresql.database import PostgreSQLEngineDatabase
from qstore.backends.sqlite.database import OpenedSQLiteDatabase
from qstore.backends.sqlite.host_engine import SQLiteEngineDatabase
from tests.contract.waiting import Queue, waits
from tests.support.backends import Backend, MySQLServerBackend, ServerBackend, backend_of, parameters
from tests.support.systems import only_linux

DESCRIPTORS = Path("/proc/self/fd")
OPENED = ("opened", "async", "turso", "async turso", "opened on a server", "asyncpg opened on a server")
"""Back ends whose repositories own their engine."""
AWAITED = {("async", "write"), ("async", "take"), ("asyncpg opened on a server", "take")}
"""Calls that cannot end after `close`, because it waits for them."""

pytestmark = only_linux


@pytest.fixture(params=parameters(OPENED))
def opened(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Backend]:
    with backend_of(request.param, tmp_path) as backend:
        yield backend


class Gate:
    """Stops the first call that reaches it, until the test lets it go on."""

    def __init__(self) -> None:
        self.reached, self.opened = threading.Event(), threading.Event()

    def wait(self) -> None:
        if self.reached.is_set():
            return
        self.reached.set()
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            self.opened.wait(60)
        else:
            await_only(asyncio.to_thread(self.opened.wait, 60))

    def stop_in(self, monkeypatch: pytest.MonkeyPatch, method: str, *, is_connected: bool) -> None:
        """Stop a `read` or `write` before it takes a connection, or while it has one."""

        def stopping(original: Callable[..., Any]) -> Callable[..., Any]:
            def run(database: object, operation: Callable[..., Any], *args: Any, **options: Any) -> Any:
                def late(*values: Any) -> Any:
                    self.wait()
                    return operation(*values)

                if not is_connected:
                    self.wait()
                return original(database, late, *args, **options)

            return run

        for kind in (OpenedSQLiteDatabase, SQLiteEngineDatabase, PostgreSQLEngineDatabase, MySQLEngineDatabase):
            monkeypatch.setattr(kind, method, stopping(getattr(kind, method)))


def connections(backend: Backend) -> list[Any]:
    """Return the sessions on the database except the one that asks, or the store's files that are open."""
    if isinstance(backend, ServerBackend):
        others = "datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
        return backend.sql("localqueue", f"SELECT query FROM pg_stat_activity WHERE {others}")
    if isinstance(backend, MySQLServerBackend):
        others = "db = database() AND id <> connection_id()"
        return backend.sql("localqueue", f"SELECT info FROM information_schema.processlist WHERE {others}")
    files = []
    for descriptor in DESCRIPTORS.iterdir():
        with suppress(FileNotFoundError):  # it was closed in the meantime
            files.append(descriptor.readlink())
    return [file for file in files if file.parent == backend.directory]


def assert_disconnected(backend: Backend) -> None:
    """The server and the thread that wakes calls end their part a little later."""
    deadline = time.monotonic() + 30
    while (left := connections(backend)) and time.monotonic() < deadline:
        time.sleep(0.01)
    assert left == []


@pytest.mark.parametrize("is_connected", [False, True], ids=["connecting", "connected"])
@pytest.mark.parametrize(
    ("opened", "method"),
    [
        pytest.param(*case.values, method, marks=case.marks)
        for case in parameters(OPENED)
        for method in ("read", "write", "take")
        if (case.id, method) not in AWAITED
    ],
    indirect=["opened"],
)
def test_a_call_that_ends_after_close_leaves_no_connection(
    opened: Backend, method: str, is_connected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, gate = Queue(opened, "localqueue"), Gate()
    call = {"read": queue.repository.peek, "write": queue.send, "take": queue.receive}[method]
    gate.stop_in(monkeypatch, "read" if method == "read" else "write", is_connected=is_connected)
    with ThreadPoolExecutor(1) as threads:
        running = threads.submit(call)
        assert gate.reached.wait(60)
        queue.repository.close()
        gate.opened.set()
        assert not running.result() or method == "write"
    assert_disconnected(opened)


def test_close_leaves_no_connection_for_the_calls_that_waited(opened: Backend) -> None:
    queue = Queue(opened, "localqueue")
    with ThreadPoolExecutor(1) as threads:
        waiting = waits(queue.receive, threads)
        queue.repository.close()
        assert waiting.result() is None
    assert_disconnected(opened)
