"""Processes share a store with turso, with the same guarantees as with SQLite."""

import fcntl
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import wraps
from importlib import import_module
from pathlib import Path
from random import Random
from typing import Any

import pytest

from qstore import (
    FormatError,
    LocalKvRepository,
    LocalQueueRepository,
    StoreBusy,
    TransportRepository,
    migrate,
    open_engine,
)
from tests.concurrency.harness.shim import preloaded
from tests.support.processes import children
from tests.support.seeds import seed_of
from tests.support.turso_workers import (
    hold_open,
    open_and_publish,
    publish_until_killed,
    put_if_absent,
    receive_messages,
    take_messages,
    try_to_open,
)

pytestmark = pytest.mark.slow


PROCESSES = 4


def _together(worker: Callable[..., object], *arguments: Any) -> list[Any]:
    """Run the same function in all processes at the same time."""
    with children(*((worker, arguments[0], number, *arguments[1:]) for number in range(PROCESSES))) as started:
        for child in started:
            child.wait_until_ready()
        for child in started:
            child.go()
        return [child.result() for child in started]


def _unless_aborted(test: Callable[[Path], None]) -> Callable[[Path], None]:
    """Repeat the test with other files if turso has crashed a process, which happens occasionally."""

    @wraps(test)
    def repeated(tmp_path: Path) -> None:
        for attempt in range(5):
            (directory := tmp_path / f"{attempt}").mkdir()
            with suppress(EOFError):  # from the pipe of a crashed process
                test(directory)
                return
        pytest.fail("turso has crashed a process each time")

    return repeated


def _integrity(path: Path) -> list[Any]:
    """Return SQLite's integrity check. No process may have the file open."""
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute("PRAGMA integrity_check").fetchall()


def _wrong(path: Path) -> tuple[str, ...]:
    engine = open_engine(f"sqlite+turso:///{path}")
    try:
        return migrate.check(engine)
    finally:
        engine.dispose()


def _taken_once(found: list[tuple[list[int], list[int]]], messages: int) -> None:
    published = [seq for some, _ in found for seq in some]
    taken = [seq for _, some in found for seq in some]
    assert len(set(published)) == len(published) == PROCESSES * messages
    assert sorted(taken) == sorted(published)


@_unless_aborted
def test_each_message_is_claimed_exactly_once(tmp_path: Path) -> None:
    path = tmp_path / "transport.sqlite"
    TransportRepository.open(path, backend="turso").close()
    _taken_once(_together(take_messages, path, 40), 40)
    assert _wrong(path) == ()
    assert _integrity(path) == [("ok",)]


@_unless_aborted
def test_each_message_of_the_queue_is_received_exactly_once(tmp_path: Path) -> None:
    LocalQueueRepository.open(tmp_path, backend="turso").close()
    _taken_once(_together(receive_messages, tmp_path, 40), 40)
    assert _wrong(tmp_path / "localqueue.sqlite") == ()
    assert _integrity(tmp_path / "localqueue.sqlite") == [("ok",)]


@_unless_aborted
def test_exactly_one_process_puts_each_key(tmp_path: Path) -> None:
    won = [key for some in _together(put_if_absent, tmp_path, 60) for key in some]
    assert sorted(won, key=int) == list(map(str, range(60)))


@_unless_aborted
def test_all_processes_can_open_a_new_store_at_once(tmp_path: Path) -> None:
    for number in range(5):
        path = tmp_path / f"{number}.sqlite"
        seqs = [seq for some in _together(open_and_publish, path, 5) for seq in some]
        assert sorted(seqs) == list(range(1, PROCESSES * 5 + 1))
        assert _integrity(path) == [("ok",)]


@_unless_aborted
def test_acknowledged_messages_survive_a_kill(tmp_path: Path) -> None:
    """Only one process writes. With several, turso can lose messages that it had acknowledged."""
    path, ledger, random = tmp_path / "transport.sqlite", tmp_path / "ledger", Random(seed_of(1))
    TransportRepository.open(path, backend="turso").close()
    for _ in range(20):
        _kill_one(path, ledger, random)
    _check_ledger(path, ledger)
    with TransportRepository.open(path, backend="turso", event_type=str) as ours:
        assert ours.publish("ours", "event") > max(_noted(ledger))
    assert _integrity(path) == [("ok",)]
    assert _wrong(path) == ()


@_unless_aborted
def test_after_a_kill_sqlite_and_turso_can_open_the_file(tmp_path: Path) -> None:
    """turso would refuse the file because of the files that the killed process left beside it."""
    path, ledger, random = tmp_path / "transport.sqlite", tmp_path / "ledger", Random(seed_of(2))
    TransportRepository.open(path, backend="turso").close()
    for _ in range(6):
        _kill_one(path, ledger, random)
        assert Path(f"{path}-tshm").exists()
        assert _integrity(path) == [("ok",)]
        with TransportRepository.open(path, event_type=str) as sqlite:
            by_sqlite = sqlite.publish("sqlite", "event")
        with TransportRepository.open(path, backend="turso", event_type=str) as turso:
            assert turso.publish("turso", "event") > by_sqlite
    _check_ledger(path, ledger)


FAILING_COMMIT = """
import errno, os, sys
from pathlib import Path
from qstore import LocalKvRepository
from sqlalchemy.exc import OperationalError
from tests.concurrency.harness.shim import Calls, Files, Mode, Shim

path, mode = sys.argv[1:]
shim = Shim(Path(os.environ["QSTORE_SHIM"]))
kv = LocalKvRepository.open(path, backend="turso")
kv.put("key", b"old")
shim.fail(os.getpid(), Mode[mode], Calls.SYNCS, Files.LOG, number=errno.EIO)
try:
    kv.put("key", b"new")
except OperationalError:
    shim.stop()
    print(kv.get("key").decode(), flush=True)
os._exit(0)  # turso does not close the file, as after a kill
"""


@pytest.mark.parametrize("mode", ["FAIL_ONCE", "FAIL_ON"])
def test_a_change_that_turso_could_not_sync_does_not_appear_later(tmp_path: Path, mode: str) -> None:
    """The log contains the whole commit, and turso reads the log when the file is opened again."""
    with preloaded(tmp_path) as shim:
        if shim is None:
            pytest.skip("the library that lets a sync fail needs Linux and a C compiler")
        command = [sys.executable, "-c", FAILING_COMMIT, str(tmp_path / "kv.sqlite"), mode]
        seen = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout
    assert seen == "old\n"
    with LocalKvRepository.open(tmp_path / "kv.sqlite", backend="turso") as kv:
        assert kv.get("key") == b"old"


def _kill_one(path: Path, ledger: Path, random: Random) -> None:
    before = ledger.stat().st_size if ledger.exists() else 0
    with children((publish_until_killed, path, ledger)) as [victim]:
        victim.wait_until_ready()
        victim.go()
        deadline = time.monotonic() + 60
        while not ledger.exists() or ledger.stat().st_size == before:
            assert time.monotonic() < deadline
            if not victim.process.is_alive():
                return  # turso has crashed the process before the kill
            time.sleep(0.001)
        time.sleep(random.uniform(0, 0.05))
        victim.kill()


def _noted(ledger: Path) -> list[int]:
    return [int(line) for line in ledger.read_text().splitlines()]


def _check_ledger(path: Path, ledger: Path) -> None:
    with closing(sqlite3.connect(path)) as connection:
        there = {seq for (seq,) in connection.execute("SELECT seq FROM messages")}
    noted = _noted(ledger)
    assert len(set(noted)) == len(noted) > 0
    assert set(noted) <= there, "an acknowledged message is lost"


@pytest.mark.parametrize(("first", "second"), [("turso", "sqlite"), ("sqlite", "turso")])
def test_only_one_engine_can_open_a_file_at_the_same_time(tmp_path: Path, first: str, second: str) -> None:
    path = tmp_path / "transport.sqlite"
    with children((hold_open, path, first), (try_to_open, path, second), (try_to_open, path, first)) as [one, *others]:
        one.wait_until_ready()
        refused, taken = (other.result() for other in others)
        assert refused.startswith("FormatError: "), refused
        assert "open with turso" in refused or "open with SQLite" in refused
        assert taken == ""
        with pytest.raises(FormatError):
            open_engine(path if second == "sqlite" else f"sqlite+turso:///{path}").connect()
        one.go()
        one.result()
    with TransportRepository.open(path, backend=second, event_type=str) as transport:  # type: ignore[arg-type]  # a str
        assert transport.publish("g", "event") == 2


def test_killed_process_does_not_lock_out_the_other_engine(tmp_path: Path) -> None:
    path = tmp_path / "transport.sqlite"
    with children((hold_open, path, "turso")) as [one]:
        one.wait_until_ready()
        one.kill()
    with TransportRepository.open(path, event_type=str) as transport:
        assert transport.publish("g", "event") == 2


def test_turso_used_without_qstore_is_detected(tmp_path: Path) -> None:
    turso = import_module("turso")
    path = tmp_path / "transport.sqlite"
    TransportRepository.open(path).close()
    theirs = turso.connect(str(path), experimental_features="multiprocess_wal")
    try:
        with pytest.raises(FormatError, match="open with turso"):
            TransportRepository.open(path)
        assert not Path(f"{path}.lock").exists()
    finally:
        theirs.close()
        del theirs
    with TransportRepository.open(path, event_type=str) as transport:
        assert transport.publish("g", "event") == 1


def test_sqlite_waits_for_a_process_that_is_opening_the_file_with_turso(tmp_path: Path) -> None:
    """While turso is opening the file, only qstore's lock file shows this."""
    path = tmp_path / "transport.sqlite"
    TransportRepository.open(path, backend="turso").close()
    with open(f"{path}.lock", "rb") as guard, ThreadPoolExecutor(1) as thread:
        fcntl.flock(guard, fcntl.LOCK_EX)
        opening = thread.submit(lambda: TransportRepository.open(path).close())
        with pytest.raises(TimeoutError):
            opening.result(0.3)
        fcntl.flock(guard, fcntl.LOCK_UN)
        opening.result(30)


def test_error_names_the_lock_file_if_an_application_has_locked_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("qstore.backends.sqlite.file_lock.BUSY_TIMEOUT", 0.01)
    path = tmp_path / "transport.sqlite"
    with open(f"{path}.lock", "wb") as lock_file:
        fcntl.flock(lock_file, fcntl.LOCK_EX)
        with pytest.raises(StoreBusy, match=r"transport\.sqlite\.lock.*another name"):
            TransportRepository.open(path)
