"""Database files that are copied, in memory, deleted or replaced. Cases H07, H08 and H10."""

import os
import sqlite3
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from shutil import copyfile
from typing import Any

import pytest
from sqlalchemy import text
from sqlalchemy.exc import OperationalError

from qstore import Event, FormatError, LocalKvRepository, LocalQueueRepository, TransportRepository, open_engine
from tests.support.situations import (
    STORES,
    disposed,
    host_engine,
    new_store,
    plain,
)
from tests.support.systems import only_unix

pytestmark = pytest.mark.slow


def test_the_trap_is_real_a_copy_without_the_wal_file_has_lost_rows(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path) as kv:
        kv.put_many({f"{number}": b"" for number in range(100)})
        copyfile(tmp_path / "localkv.sqlite", tmp_path / "copy.sqlite")
    with plain(tmp_path / "copy.sqlite") as copy, pytest.raises(sqlite3.OperationalError, match="no such table"):
        copy.execute("SELECT * FROM kv")


def test_a_snapshot_through_an_engine_has_every_committed_row(tmp_path: Path) -> None:
    """Uses VACUUM INTO while the store is in use."""
    with LocalKvRepository.open(tmp_path) as kv, disposed(open_engine(tmp_path / "localkv.sqlite")) as engine:
        kv.put_many({f"{number}": b"" for number in range(100)})
        (tmp_path / "copy").mkdir()
        with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            connection.execute(text("VACUUM INTO :copy"), {"copy": str(tmp_path / "copy" / "localkv.sqlite")})
    with LocalKvRepository.open(tmp_path / "copy", create=False) as copy:
        assert len(copy.scan_prefix("").items) == 100


MEMORY = [
    ":memory:",
    Path(":memory:"),
    "sqlite://",
    "sqlite:///",
    "sqlite:///:memory:",
    "sqlite+pysqlite:///:memory:",
    "file::memory:?cache=shared",
    "file:shared?mode=memory&cache=shared",
    "sqlite:///file::memory:?cache=shared&uri=true",
    "sqlite:///file:shared?mode=memory&cache=shared&uri=true",
    "sqlite:///file:/shared?vfs=memdb&uri=true",
]


@pytest.mark.parametrize("target", MEMORY, ids=str)
def test_an_in_memory_database_is_refused_with_a_clear_error(
    target: str | Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    openings: list[Callable[[str | Path], object]] = [open_engine, *(kind.open for kind in STORES.values())]  # type: ignore[attr-defined]  # all repositories have it
    for opening in openings:
        with pytest.raises(ValueError, match="memory"):
            opening(target)
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("gone", ["deleted", "replaced by a new file", "replaced by another store"])
@only_unix("way to move or delete an open file")
def test_a_deleted_or_replaced_file_is_not_written_to(gone: str, tmp_path: Path) -> None:
    """A second store that is opened at the path is intact, and has all writes that the first one has reported."""
    path = new_store(tmp_path, "transport")
    other = new_store(tmp_path / "other", "transport") if gone.endswith("store") else tmp_path / "fresh"
    with disposed(open_engine(path)) as engine:
        transport = TransportRepository(engine)
        transport.publish("g", Event(kind="first"))
        for file in tmp_path.glob("transport.sqlite?*"):
            file.unlink()
        if gone == "deleted":
            path.unlink()
        else:
            other.touch()
            other.rename(path)
        for operation in (lambda: transport.publish("g", Event(kind="lost")), lambda: transport.claim("w", 5)):
            with pytest.raises(FormatError, match="deleted or replaced"):
                operation()
        assert path.exists() == (gone != "deleted")
        with TransportRepository.open(path) as second:
            published = [second.publish("g", Event(kind="second"))]
            with suppress(
                FormatError
            ):  # the store may have detected the new file, which can have the inode of the old one
                published.append(transport.publish("g", Event(kind="late")))
            with plain(path) as look:
                assert look.execute("SELECT seq FROM messages").fetchall() == [(seq,) for seq in published]


def _read_for_a_while(kv: LocalKvRepository) -> None:
    deadline = time.monotonic() + 10
    while time.monotonic() < deadline:
        kv.get("a")


@pytest.mark.parametrize("gone", ["deleted", "replaced"])
@only_unix("way to move or delete an open file")
def test_a_deleted_or_replaced_file_is_read_only_for_a_moment(gone: str, tmp_path: Path) -> None:
    """A process that only reads also gets the error."""
    path = new_store(tmp_path, "localkv")
    with disposed(open_engine(path)) as engine:
        kv = LocalKvRepository(engine)
        kv.put("a", b"1")
        assert kv.get("a") == b"1"
        path.rename(tmp_path / "elsewhere")
        if gone == "replaced":
            path.touch()
        with pytest.raises(FormatError, match="deleted or replaced"):
            _read_for_a_while(kv)


@only_unix("way to move or delete an open file")
def test_a_store_whose_file_was_moved_stays_unusable_after_the_file_returns(tmp_path: Path) -> None:
    """A new file can get the inode number of the old one. Here, the old file itself returns."""
    path = new_store(tmp_path, "localkv")
    with disposed(open_engine(path)) as engine:
        kv = LocalKvRepository(engine)
        kv.put("a", b"1")
        path.rename(tmp_path / "elsewhere")
        with pytest.raises(FormatError, match="deleted or replaced"):
            kv.put("a", b"2")
        (tmp_path / "elsewhere").rename(path)
        with pytest.raises(FormatError, match="deleted or replaced"):
            kv.put("a", b"2")


@only_unix("way to move or delete an open file")
def test_a_moved_file_is_noticed_if_its_directory_has_just_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some kernels give both changes of the directory the same time."""
    monkeypatch.setattr("qstore.backends.sqlite.file.CLOCK_TICK", 60)
    now = time.time_ns()
    monkeypatch.setattr("qstore.backends.sqlite.file.getattr", lambda *_: now, raising=False)  # it reads the time
    path = new_store(tmp_path, "localkv")
    with disposed(open_engine(path)) as engine:
        kv = LocalKvRepository(engine)
        kv.put("a", b"1")
        path.rename(tmp_path / "elsewhere")
        with pytest.raises(FormatError, match="deleted or replaced"):
            kv.put("a", b"2")


@only_unix("way to move or delete an open file")
def test_the_trap_is_real_a_write_to_a_deleted_file_commits(tmp_path: Path) -> None:
    path = new_store(tmp_path, "localkv")
    with disposed(host_engine(path)) as engine:
        for number in range(2):
            with engine.begin() as connection:
                connection.execute(text("INSERT INTO kv VALUES (:key, x'', NULL)"), {"key": f"{number}"})
            path.unlink(missing_ok=True)
        with disposed(host_engine(path)) as second, second.connect() as connection:
            assert connection.execute(text("SELECT * FROM sqlite_master")).all() == []


@pytest.mark.parametrize("store", STORES)
def test_a_file_that_is_deleted_after_opening_is_not_created_again(store: str, tmp_path: Path) -> None:
    """Other processes would treat an empty file as a new store."""
    path = new_store(tmp_path, store)
    kind: Any = STORES[store]
    calls: dict[str, Callable[[Any], object]] = {
        "transport": lambda transport: transport.publish("g", Event(kind="k")),
        "localkv": lambda kv: kv.put("a", b""),
        "localqueue": lambda queue: queue.send("a"),
    }
    with kind.open(tmp_path, create=False) as repository:
        path.unlink()
        with pytest.raises(FormatError):
            calls[store](repository)
    assert os.listdir(tmp_path) == []


@only_unix("way to move or delete an open file")
def test_a_deleted_store_can_be_opened_again(tmp_path: Path) -> None:
    path = new_store(tmp_path, "localqueue")
    with LocalQueueRepository.open(tmp_path) as first:
        first.send("a")
        path.unlink()
        with pytest.raises(FormatError):
            first.send("b")
    with LocalQueueRepository.open(tmp_path) as again:
        again.send("c")
        assert [message.payload for message in again.receive(9)] == ["c"]


@pytest.mark.parametrize("code", [None, sqlite3.SQLITE_IOERR_FSYNC], ids=["of no code", "of a sync"])
@only_unix("way to move or delete an open file")
def test_an_unknown_error_is_raised_unchanged_if_the_file_was_deleted_meanwhile(
    code: int | None, tmp_path: Path
) -> None:
    """The error may come from a commit that has taken effect. A FormatError would say that nothing was changed."""
    path = new_store(tmp_path, "localkv")
    error = sqlite3.OperationalError("disk I/O error")
    if code is not None:
        error.sqlite_errorcode = code

    def fails() -> float:
        path.unlink()
        raise error

    with (
        disposed(open_engine(path)) as engine,
        pytest.raises((sqlite3.OperationalError, OperationalError), match="disk I/O error"),
    ):
        LocalKvRepository(engine, clock=fails).put("a", b"1", ttl=60)
