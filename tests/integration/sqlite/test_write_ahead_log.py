"""SQLite's write-ahead log: how it is switched on, and that it does not grow without limit. Cases H04 and H05."""

import multiprocessing
import sqlite3
from collections.abc import Callable
from multiprocessing.synchronize import Barrier
from pathlib import Path
from threading import Timer

import pytest
from sqlalchemy import Engine

import qstore
from qstore import LocalKvRepository, LocalQueueRepository, TransportRepository, open_engine
from tests.support.processes import CONTEXT
from tests.support.situations import ENGINES, disposed, host_engine, new_store, output_of, plain, reader_open
from tests.support.systems import only_unix

pytestmark = pytest.mark.slow

PROCESSES = 12


def _open_all(barrier: Barrier, directory: str, answers: multiprocessing.SimpleQueue[str]) -> None:
    try:
        barrier.wait(90)
        with LocalKvRepository.open(directory) as kv:
            kv.put("a", b"1")
        barrier.wait(90)
        with LocalQueueRepository.open(directory) as queue:
            queue.send("a")
        barrier.wait(90)
        with TransportRepository.open(directory) as transport:
            transport.publish("g", qstore.Event(kind="k"))
        answers.put("")
    except BaseException as error:
        answers.put(repr(error))
        raise


def test_twelve_processes_can_open_the_same_new_files_at_once(tmp_path: Path) -> None:
    spawn = CONTEXT
    barrier, answers = spawn.Barrier(PROCESSES), spawn.SimpleQueue()
    processes = [spawn.Process(target=_open_all, args=(barrier, str(tmp_path), answers)) for _ in range(PROCESSES)]
    for process in processes:
        process.start()
    try:
        for process in processes:
            process.join(100)
        assert [answers.get() for _ in processes if not answers.empty()] == [""] * PROCESSES
        assert [process.exitcode for process in processes] == [0] * PROCESSES
    finally:
        for process in processes:
            process.kill()
            process.join()
            process.close()
    with plain(tmp_path / "localqueue.sqlite") as look:
        assert look.execute("SELECT count(*) FROM messages").fetchall() == [(PROCESSES,)]
        assert look.execute("SELECT count(*) FROM qstore_alembic_version").fetchall() == [(2,)]
        assert look.execute("PRAGMA journal_mode").fetchall() == [("wal",)]


def test_the_trap_is_real_switching_to_wal_mode_does_not_wait_for_a_writer(tmp_path: Path) -> None:
    """The lock timeout is longer than the timeout of the test."""
    path = tmp_path / "new.sqlite"
    with plain(path) as writer, plain(path, timeout=3600) as other:
        writer.execute("BEGIN IMMEDIATE")
        with pytest.raises(sqlite3.OperationalError) as refused:
            other.execute("PRAGMA journal_mode = WAL")
        assert refused.value.sqlite_errorcode == sqlite3.SQLITE_BUSY
        writer.execute("ROLLBACK")


def test_opening_waits_for_a_writer_before_it_switches_to_wal_mode(tmp_path: Path) -> None:
    path = tmp_path / "localkv.sqlite"
    writer = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    writer.execute("BEGIN IMMEDIATE")
    released = Timer(0.5, writer.execute, ["ROLLBACK"])
    released.start()
    try:
        with LocalKvRepository.open(tmp_path) as kv:
            kv.put("a", b"1")
    finally:
        released.join()
        writer.close()
    with plain(path) as look:
        assert look.execute("PRAGMA journal_mode").fetchall() == [("wal",)]


WITHOUT_SHARED_MEMORY = """
import ctypes, ctypes.util, sqlite3, sys
sqlite = ctypes.CDLL(ctypes.util.find_library("sqlite3"))
sqlite.sqlite3_vfs_find.restype = ctypes.c_void_p
found = sqlite.sqlite3_vfs_find(b"unix-dotfile")
sqlite.sqlite3_vfs_register(ctypes.c_void_p(found), 1)
connection = sqlite3.connect(sys.argv[1])
assert connection.execute("PRAGMA journal_mode = WAL").fetchone() == ("delete",), "the trap is not real"
connection.close()
from qstore import LocalKvRepository
try:
    LocalKvRepository.open(sys.argv[2])
except Exception as error:
    print(type(error).__name__, error)
"""


@only_unix("file system `unix-dotfile` in SQLite")
def test_a_file_without_support_for_wal_mode_is_refused(tmp_path: Path) -> None:
    """For example on a network drive, where SQLite has no shared memory.

    SQLite reports no error in this case. It only keeps the old journal mode.
    """
    said = output_of(WITHOUT_SHARED_MEMORY, tmp_path / "bare.sqlite", tmp_path)
    assert said.startswith("FormatError")
    assert str(tmp_path / "localkv.sqlite") in said
    assert "write-ahead log" in said
    assert "found: journal mode delete" in said


def test_a_checkpoint_is_busy_during_a_read_and_empties_the_wal_afterwards(tmp_path: Path) -> None:
    path = new_store(tmp_path, "localkv")
    log = path.with_name(path.name + "-wal")
    with disposed(open_engine(path, durability="normal")) as engine:
        kv = LocalKvRepository(engine)
        with reader_open(path):
            for number in range(3000):
                kv.put(f"{number % 50}", b"%04d" % number * 750)
            pinned = qstore.checkpoint(engine)
            assert pinned.busy
            assert pinned.log_pages > 3000
            assert pinned.done_pages < pinned.log_pages
            assert qstore.log_size(engine) == log.stat().st_size > 3000 * 3000
        assert not qstore.checkpoint(engine).busy
        assert qstore.log_size(engine) == log.stat().st_size == 0


def test_the_wal_file_is_truncated_to_a_size_limit(tmp_path: Path) -> None:
    """By default, SQLite never makes the file smaller."""
    with disposed(open_engine(new_store(tmp_path, "localkv"))) as engine, engine.connect() as connection:
        assert 0 < connection.exec_driver_sql("PRAGMA journal_size_limit").scalar_one() <= 64 * 1024 * 1024
    with plain(tmp_path / "localkv.sqlite") as bare:
        assert bare.execute("PRAGMA journal_size_limit").fetchall() == [(-1,)]


def test_the_trap_is_real_a_partly_read_cursor_blocks_the_checkpoint(tmp_path: Path) -> None:
    """The driver reports that it is not in a transaction."""
    path = new_store(tmp_path, "localkv")
    with disposed(open_engine(path)) as engine, plain(path) as reader:
        kv = LocalKvRepository(engine)
        kv.put_many({f"{number:03}": b"" for number in range(100)})
        cursor = reader.execute("SELECT * FROM kv ORDER BY key")
        cursor.fetchone()
        assert not reader.in_transaction
        kv.put("a", b"1")
        assert qstore.checkpoint(engine).busy
        cursor.fetchall()
        assert not qstore.checkpoint(engine).busy


@pytest.mark.parametrize("make_engine", ENGINES.values(), ids=ENGINES)
def test_reads_of_qstore_never_block_the_checkpoint(make_engine: Callable[[Path], Engine], tmp_path: Path) -> None:
    """Uses an unfinished iteration, pages, and claims that find nothing."""
    paths = {store: new_store(tmp_path, store) for store in ("transport", "localkv", "localqueue")}

    def log_is_emptied(store: str) -> bool:
        with disposed(open_engine(paths[store])) as own:
            return not qstore.checkpoint(own).busy and Path(f"{paths[store]}-wal").stat().st_size == 0

    with (
        disposed(make_engine(paths["localkv"])) as kv_engine,
        disposed(make_engine(paths["localqueue"])) as queue_engine,
        disposed(make_engine(paths["transport"])) as transport_engine,
    ):
        kv = LocalKvRepository(kv_engine)
        kv.put_many({f"{number:03}": b"x" for number in range(100)})
        walk = kv.iter_prefix("")
        for _ in range(3):  # the iteration has begun its second read
            next(walk)
        page = kv.scan_prefix("", limit=2)
        assert page.next_cursor is not None
        kv.get("absent")
        kv.put("more", b"x")
        assert log_is_emptied("localkv")
        assert len(list(walk)) == 98

        queue, transport = LocalQueueRepository(queue_engine), TransportRepository(transport_engine)
        for _ in range(10):
            assert queue.receive() == []
            assert transport.claim("w", 5) is None
        queue.send("a")
        transport.publish("g", qstore.Event(kind="k"))
        assert log_is_emptied("localqueue")
        assert log_is_emptied("transport")


def test_a_checkpoint_of_a_database_without_wal_does_nothing(tmp_path: Path) -> None:
    """The application's database has a rollback journal."""
    path = tmp_path / "host.sqlite"
    with disposed(host_engine(path)) as engine:
        assert not qstore.checkpoint(engine).busy
        assert qstore.log_size(engine) == 0


def test_a_checkpoint_on_a_read_only_engine_returns_no_wrong_result(tmp_path: Path) -> None:
    """The call can do the checkpoint or raise an error, but must not return a wrong result."""
    path = new_store(tmp_path, "localkv")
    with (
        disposed(open_engine(path)) as writing,
        disposed(open_engine(path, read_only=True)) as reading,
    ):
        LocalKvRepository(writing).put("a", b"1")
        try:
            done = qstore.checkpoint(reading)
        except qstore.QstoreError as error:
            assert str(path) in str(error)  # noqa: PT017  an error is one of two correct results
        else:
            assert done.busy or path.with_name(path.name + "-wal").stat().st_size == 0


def test_a_store_with_a_damaged_wal_header_can_be_opened(tmp_path: Path) -> None:
    """A failing disk can leave such a file with its index. SQLite treats the log as empty."""
    log, index = (tmp_path / f"localkv.sqlite-{kind}" for kind in ("wal", "shm"))
    with LocalKvRepository.open(tmp_path) as kv:
        kv.put("a", b"1")
        torn, beside = bytes(16) + log.read_bytes()[16:], index.read_bytes()
    log.write_bytes(torn)
    index.write_bytes(beside)
    with LocalKvRepository.open(tmp_path) as kv:
        assert kv.get("a") == b"1"
        assert kv.put("b", b"2")
