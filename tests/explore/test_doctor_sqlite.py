"""`doctor` finds problems of a SQLite file, its disk and its locks, and of an application's engine."""

import os
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import Engine, StaticPool, create_engine, event

from qstore import LocalKvRepository, doctor
from qstore.explore.doctor import sqlite
from tests.support.findings import by_hand, kinds
from tests.support.made_files import made
from tests.support.situations import mounted_disk

pytestmark = pytest.mark.slow


@pytest.fixture
def host(tmp_path: Path) -> Path:
    """Create an application's database in WAL mode, with all stores mounted."""
    path = tmp_path / "host.sqlite"
    path.write_bytes(made("host").read_bytes())
    by_hand(path, "PRAGMA journal_mode = WAL")
    return path


def begin_deferred(engine: Engine) -> None:
    @event.listens_for(engine, "connect")
    def connected(connection: Any, _record: object) -> None:
        connection.isolation_level = None

    @event.listens_for(engine, "begin")
    def begun(connection: Any) -> None:
        connection.exec_driver_sql("BEGIN")


def begin_immediate(engine: Engine) -> None:
    event.listen(engine, "connect", lambda connection, _record: setattr(connection, "isolation_level", None))
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN IMMEDIATE"))


@pytest.mark.parametrize(
    ("arguments", "change", "expected"),
    [
        ({}, lambda engine: None, ["savepoints"]),
        ({"connect_args": {"timeout": 0}}, lambda engine: None, ["no busy timeout", "savepoints"]),
        ({}, begin_deferred, ["deferred"]),
        ({}, begin_immediate, []),
    ],
)
def test_doctor_checks_the_settings_of_an_applications_engine(
    host: Path, arguments: dict[str, Any], change: Callable[[Engine], None], expected: list[str]
) -> None:
    engine = create_engine(f"sqlite:///{host}", **arguments)
    change(engine)
    found = kinds(engine)
    assert list(found) == expected, found
    assert engine.pool.checkedout() == 0  # type: ignore[attr-defined]  # only a QueuePool has it
    engine.dispose()


def test_doctor_reports_an_in_memory_database() -> None:
    for arguments in ({}, {"poolclass": StaticPool}):
        engine = create_engine("sqlite://", **arguments)
        assert list(kinds(engine)) == ["memory"]
        engine.dispose()


def test_doctor_reports_a_file_that_is_not_in_wal_mode(host: Path) -> None:
    by_hand(host, "PRAGMA journal_mode = DELETE")
    assert "the file is not in WAL mode. " in kinds(host)["not in WAL"]


def test_sqlite_version_is_one_hint_and_comes_last(host: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 40, 1))
    assert [(each.kind, each.severity) for each in doctor(host)] == [
        ("SQLite bug", "hint"),
        ("no activity store", "hint"),
    ]
    by_hand(host, "PRAGMA journal_mode = DELETE")
    found, _ = doctor(host)
    assert (found.kind, found.severity) == ("not in WAL", "hint")
    assert "First update SQLite to 3.51.3 or newer" in str(found)


def test_doctor_reports_a_network_drive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    LocalKvRepository.open(tmp_path).close()
    monkeypatch.setattr(sqlite, "_file_system", lambda _: "nfs4")
    assert "nfs4" in kinds(tmp_path)["network"]


def test_doctor_reports_a_full_disk(tmp_path: Path) -> None:
    with mounted_disk(tmp_path / "disk", "2m") as disk:
        LocalKvRepository.open(disk).close()
        assert "the disk has only" in kinds(disk)["full disk"]


@pytest.mark.skipif(not Path("/proc/mounts").exists(), reason="needs /proc/mounts of Linux")
def test_doctor_reads_the_type_of_the_file_system_from_linux() -> None:
    assert sqlite._file_system("/proc/self/status") == "proc"


@pytest.mark.skipif(not Path("/proc/locks").exists(), reason="needs /proc/locks of Linux")
def test_doctor_names_the_process_that_keeps_the_wal_from_shrinking(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path, durability="normal") as kv:
        kv.put("a", b"")
        with closing(sqlite3.connect(tmp_path / "localkv.sqlite", isolation_level=None)) as reader:
            reader.execute("BEGIN")
            reader.execute("SELECT * FROM kv").fetchall()
            for number in range(20):
                kv.put(f"{number}", os.urandom(1_000_000))
            found = kinds(tmp_path)["pinned log"]
            assert f"process {os.getpid()} (" in found
            assert "has a read transaction open" in found
            reader.execute("ROLLBACK")
        assert "no process was found that reads from it" in kinds(tmp_path)["pinned log"]


def test_doctor_accepts_the_usual_size_of_the_wal_with_normal_durability(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path, durability="normal") as kv:
        for _ in range(20):
            kv.put("a", os.urandom(1_000_000))
        assert kinds(tmp_path) == {}


@pytest.mark.parametrize(
    ("version", "has_bug"),
    [
        *(((3, 40, 1), True), ((3, 44, 5), True), ((3, 44, 6), False), ((3, 45, 0), True), ((3, 50, 6), True)),
        *(((3, 50, 7), False), ((3, 51, 2), True), ((3, 51, 3), False), ((3, 52, 0), False)),
    ],
)
def test_doctor_reports_sqlite_versions_with_the_wal_reset_bug(
    version: tuple[int, int, int], has_bug: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    LocalKvRepository.open(tmp_path).close()
    monkeypatch.setattr(sqlite3, "sqlite_version_info", version)
    monkeypatch.setattr(sqlite3, "sqlite_version", ".".join(map(str, version)))
    found = [each.sentence for each in doctor(tmp_path) if each.kind == "SQLite bug"]
    assert len(found) == has_bug
    if has_bug:
        assert found[0].startswith(f"SQLite {sqlite3.sqlite_version} can corrupt a database in WAL mode in rare cases")
        assert found[0].endswith("use SQLite 3.51.3 or newer, or 3.50.7 or 3.44.6")


@pytest.mark.skipif(not Path("/proc/locks").exists(), reason="needs /proc/locks of Linux")
@pytest.mark.parametrize("mode", ["WAL", "DELETE"])
def test_doctor_names_the_process_that_holds_the_write_lock(mode: str, host: Path) -> None:
    by_hand(host, f"PRAGMA journal_mode = {mode}")
    with closing(sqlite3.connect(host, isolation_level=None)) as writer:
        writer.execute("BEGIN IMMEDIATE")
        found = kinds(host)["write lock"]
        assert f"process {os.getpid()} (" in found
        assert "holds the write lock, so every write fails after 5 seconds, and workers send no" in found
        writer.execute("ROLLBACK")
        assert "write lock" not in kinds(host)


def test_doctor_names_the_process_if_its_lock_also_prevents_reading(host: Path) -> None:
    by_hand(host, "PRAGMA journal_mode = DELETE")
    engine = create_engine(f"sqlite:///{host}", connect_args={"timeout": 0})
    with closing(sqlite3.connect(host, isolation_level=None)) as writer:
        writer.execute("BEGIN EXCLUSIVE")
        assert f"process {os.getpid()} (" in kinds(engine)["write lock"]
    engine.dispose()


def test_doctor_finds_nothing_if_a_process_holds_the_write_lock_again_and_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A busy process has the lock each time that `doctor` looks, but it commits in between."""
    with LocalKvRepository.open(tmp_path) as kv:
        monkeypatch.setattr(sqlite, "_lock_holders", lambda *_: {os.getpid()})
        monkeypatch.setattr(sqlite, "time", SimpleNamespace(sleep=lambda _: kv.put("k", b"")))
        assert kinds(tmp_path) == {}
        monkeypatch.setattr(sqlite, "time", SimpleNamespace(sleep=lambda _: None))
        assert list(kinds(tmp_path)) == ["write lock"]
