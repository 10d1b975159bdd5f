"""Processes that wait for SQLite's write lock queue up in an empty file beside the database."""

import fcntl
import os
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from qstore import LocalKvRepository
from qstore.backends.sqlite import lock_queue
from qstore.backends.sqlite.lock_queue import LockQueue
from tests.support.cancelling import lock_held

pytestmark = pytest.mark.slow


@pytest.fixture
def path(tmp_path: Path) -> Path:
    LocalKvRepository.open(tmp_path).close()
    return tmp_path / "localkv.sqlite"


@pytest.fixture
def connection(path: Path) -> Iterator[sqlite3.Connection]:
    """A connection that does not wait for locks."""
    with closing(sqlite3.connect(path, isolation_level=None, timeout=0)) as connection:
        yield connection


def waiting_file(path: Path) -> Path:
    return path.with_name(f"{path.name}-waiting")


def other_process_waits(path: Path) -> None:
    """Lock the first byte of the file in a child process, until this process ends."""
    ready, writing = os.pipe()
    parent = os.getpid()
    if os.fork() == 0:  # pragma: no cover  coverage does not measure a process that ends with os._exit
        file = os.open(waiting_file(path), os.O_RDWR | os.O_CREAT)
        fcntl.lockf(file, fcntl.LOCK_EX, 1, 0)
        os.write(writing, b"x")
        while os.getppid() == parent:
            time.sleep(0.01)
        os._exit(0)
    os.read(ready, 1)


def test_writer_that_never_waits_creates_no_file(path: Path) -> None:
    with LocalKvRepository.open(path.parent) as kv:
        kv.put("k", b"v")
    assert not waiting_file(path).exists()


@pytest.mark.parametrize("fair", [True, False])
def test_writer_that_waits_creates_the_file_unless_fair_is_false(
    path: Path, connection: sqlite3.Connection, fair: bool
) -> None:
    with lock_held(path), pytest.raises(sqlite3.OperationalError, match="locked"):
        LockQueue(str(path), fair=fair).begin(connection.execute, timeout=0.02)
    assert waiting_file(path).exists() is fair
    assert not fair or waiting_file(path).stat().st_size == 0


def test_writer_gets_the_lock_although_the_file_cannot_be_created(path: Path, connection: sqlite3.Connection) -> None:
    waiting_file(path).mkdir()
    with lock_held(path) as other:
        lock = LockQueue(str(path))
        assert not lock.try_begin(connection.execute)
        other.execute("ROLLBACK")
        lock.begin(connection.execute, timeout=5)
    assert connection.in_transaction


def test_writer_whose_time_slice_is_over_lets_a_waiting_process_go_first(
    path: Path, connection: sqlite3.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock_queue, "TIME_SLICE", 3600)
    lock = LockQueue(str(path))
    assert lock.try_begin(connection.execute)
    connection.execute("COMMIT")
    other_process_waits(path)
    assert lock.try_begin(connection.execute), "its time slice is not over"
    connection.execute("COMMIT")
    lock._slice_ends = 0.0
    assert not lock.try_begin(connection.execute)


def test_writer_passes_a_stopped_process_at_the_front_of_the_line(
    path: Path, connection: sqlite3.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    sleeps = list[float]()
    monkeypatch.setattr(lock_queue, "time", Mock(monotonic=lambda: sum(sleeps), sleep=sleeps.append))
    other_process_waits(path)
    LockQueue(str(path)).begin(connection.execute, timeout=5)
    assert connection.in_transaction
    assert sum(sleeps) == pytest.approx(lock_queue.QUEUE_TIMEOUT, abs=0.01)


@pytest.mark.parametrize("mode", [0o600, 0o660])
def test_processes_that_may_write_to_the_store_may_wait_for_the_lock(
    path: Path, connection: sqlite3.Connection, mode: int
) -> None:
    path.chmod(mode)
    with lock_held(path), pytest.raises(sqlite3.OperationalError, match="locked"):
        LockQueue(str(path)).begin(connection.execute, timeout=0.02)
    assert waiting_file(path).stat().st_mode & 0o777 == mode


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to other users")
def test_file_that_root_creates_belongs_to_the_owner_of_the_store(path: Path, connection: sqlite3.Connection) -> None:
    os.chown(path, 65534, 65533)
    with lock_held(path), pytest.raises(sqlite3.OperationalError, match="locked"):
        LockQueue(str(path)).begin(connection.execute, timeout=0.02)
    assert waiting_file(path).stat()[4:6] == (65534, 65533)


def test_symbolic_link_in_place_of_the_file_is_not_followed(
    path: Path, connection: sqlite3.Connection, tmp_path: Path
) -> None:
    waiting_file(path).symlink_to(tmp_path / "elsewhere")
    with lock_held(path), pytest.raises(sqlite3.OperationalError, match="locked"):
        LockQueue(str(path)).begin(connection.execute, timeout=0.02)
    assert not (tmp_path / "elsewhere").exists()


def test_writer_that_uses_a_symbolic_link_waits_in_the_same_queue(path: Path, connection: sqlite3.Connection) -> None:
    link = path.with_name("link.sqlite")
    link.symlink_to(path)
    other_process_waits(path)
    assert not LockQueue(str(link)).try_begin(connection.execute)
