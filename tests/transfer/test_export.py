"""`export` writes a complete new file, or none. It does not change any other file."""

import errno
import json
import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from threading import Barrier, Thread
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import MetaData, create_engine
from typer.testing import CliRunner

import qstore
from qstore import InvalidInput, LocalKvRepository, LocalQueueRepository, TransportRepository, migrate
from qstore.cli import app
from qstore.transfer import copy, export, import_
from tests.support.filled_stores import fill, new_server, rows, run_on_file
from tests.support.marks import on_postgresql
from tests.support.situations import ROOT, mounted_disk

pytestmark = pytest.mark.slow


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A data directory with one key."""
    with LocalKvRepository.open(tmp_path / "data") as kv:
        kv.put("key", b"\xffvalue")
    return tmp_path / "data"


def keys(file: Path) -> list[str]:
    return [json.loads(line)["row"]["key"] for line in file.read_text().splitlines()[1:]]


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


def test_first_line_lists_the_stores_and_each_other_line_is_a_row(data: Path, tmp_path: Path) -> None:
    with LocalQueueRepository.open(data) as queue:
        queue.send_many(["deleted", "é\n\u2028"])
        queue.ack(queue.receive()[0].receipt_handle)
    assert export(data, tmp_path / "file") == {"localkv": 1, "localqueue": 1}
    header, kv, message = map(json.loads, (tmp_path / "file").read_bytes().decode().strip("\n").split("\n"))
    assert header == {
        "qstore_export": 1,
        "stores": {"localkv": {"rows": 1, "last_id": 0}, "localqueue": {"rows": 1, "last_id": 2}},
    }
    row = {"key": "key", "value": {"base64": "/3ZhbHVl"}, "expires_at": None}
    assert kv == {"store": "localkv", "table": "kv", "row": row}
    assert message["row"]["payload_data"] == "é\n\u2028"


def test_existing_file_is_refused_and_not_changed(data: Path, tmp_path: Path) -> None:
    export(data, tmp_path / "file")
    before = (tmp_path / "file").read_bytes()
    with LocalKvRepository.open(data) as kv:
        kv.put("new", b"v")
    with pytest.raises(InvalidInput, match="overwrite=True") as caught:
        export(data, tmp_path / "file")
    assert caught.value.field == "file"
    assert (tmp_path / "file").read_bytes() == before
    assert names(tmp_path) == ["data", "file"]


def test_overwrite_replaces_an_earlier_export_and_keeps_its_permissions(data: Path, tmp_path: Path) -> None:
    export(data, tmp_path / "file", overwrite=True)
    (tmp_path / "file").chmod(0o640)
    with LocalKvRepository.open(data) as kv:
        kv.put("before", b"v")
        kv.delete("key")
    export(data, tmp_path / "file", overwrite=True)
    assert keys(tmp_path / "file") == ["before"]
    assert (tmp_path / "file").stat().st_mode & 0o777 == 0o640
    assert names(tmp_path) == ["data", "file"]


@pytest.mark.parametrize("overwrite", [False, True])
@pytest.mark.parametrize("content", ['{"password": "the only copy"}', "", '{"qstore": 1}\n'])
def test_foreign_file_is_never_changed(content: str, overwrite: bool, data: Path, tmp_path: Path) -> None:
    (tmp_path / "settings.json").write_text(content)
    with pytest.raises(InvalidInput):
        export(data, tmp_path / "settings.json", overwrite=overwrite)
    assert (tmp_path / "settings.json").read_text() == content
    assert names(tmp_path) == ["data", "settings.json"]


@pytest.mark.parametrize("overwrite", [False, True])
def test_directory_and_device_are_refused(overwrite: bool, data: Path, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    for target in (data, tmp_path / "pipe", "/dev/null"):
        with pytest.raises(InvalidInput):
            export(data, target, overwrite=overwrite)
    assert not Path("/dev/null").is_file()
    assert names(tmp_path) == ["data", "pipe"]


@pytest.mark.parametrize("overwrite", [False, True])
def test_file_of_the_store_itself_is_refused(overwrite: bool, data: Path) -> None:
    path = data / "localkv.sqlite"
    before = path.read_bytes()
    for source in (data, path):
        with pytest.raises(InvalidInput):
            export(source, path, overwrite=overwrite)
        assert path.read_bytes() == before
    with LocalKvRepository.open(data) as kv:
        assert kv.get("key") == b"\xffvalue"


def test_database_in_use_is_refused_without_opening_it(
    data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If this process opened and closed it, SQLite's locks on it would be lost."""
    opened = []
    monkeypatch.setattr("builtins.open", lambda path, *_: opened.append(path))
    with LocalQueueRepository.open(tmp_path) as queue:
        queue.send("m")
        with pytest.raises(InvalidInput):
            export(data, tmp_path / "localqueue.sqlite", overwrite=True)
    assert opened == []


def test_symbolic_link_is_followed(data: Path, tmp_path: Path) -> None:
    (tmp_path / "backups").mkdir()
    (tmp_path / "latest").symlink_to(tmp_path / "backups" / "monday")
    export(data, tmp_path / "latest")
    with pytest.raises(InvalidInput):
        export(data, tmp_path / "latest")
    with LocalKvRepository.open(data) as kv:
        kv.put("new", b"v")
    export(data, tmp_path / "latest", overwrite=True)
    assert (tmp_path / "latest").is_symlink()
    assert keys(tmp_path / "backups" / "monday") == ["key", "new"]


def test_exception_leaves_no_file_and_keeps_the_earlier_export(data: Path, tmp_path: Path) -> None:
    def interrupted(lines: Iterable[Any], _total: int) -> Iterable[Any]:
        yield from lines
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        export(data, tmp_path / "file", track=interrupted)
    assert names(tmp_path) == ["data"]
    export(data, tmp_path / "file")
    before = (tmp_path / "file").read_bytes()
    with pytest.raises(KeyboardInterrupt):
        export(data, tmp_path / "file", overwrite=True, track=interrupted)
    assert (tmp_path / "file").read_bytes() == before
    assert names(tmp_path) == ["data", "file"]


KILLED = """
import os, signal, sys
from qstore.transfer import export

def track(lines, total):
    yield from lines
    os.kill(os.getpid(), signal.SIGKILL)

export(*sys.argv[1:], track=track)
"""


def test_export_succeeds_after_an_earlier_one_was_killed(data: Path, tmp_path: Path) -> None:
    command = [sys.executable, "-c", KILLED, str(data), str(tmp_path / "file")]
    assert subprocess.run(command, cwd=ROOT, check=False, timeout=60).returncode == -signal.SIGKILL
    assert not (tmp_path / "file").exists()
    export(data, tmp_path / "file")
    assert keys(tmp_path / "file") == ["key"]
    assert [name for name in names(tmp_path) if name.endswith(".partial")]


def test_full_disk_leaves_no_file_and_keeps_the_earlier_export(data: Path, tmp_path: Path) -> None:
    with mounted_disk(tmp_path / "disk", "64k") as disk:
        export(data, disk / "file")
        before = (disk / "file").read_bytes()
        with LocalKvRepository.open(data) as kv:
            kv.put("large", bytes(100_000))
        for file, overwrite in ((disk / "new", False), (disk / "file", True)):
            with pytest.raises(OSError, match="No space left") as caught:
                export(data, file, overwrite=overwrite)
            assert caught.value.errno == errno.ENOSPC
            assert names(disk) == ["file"]
            assert (disk / "file").read_bytes() == before


@pytest.mark.parametrize("hard_links", [True, False])
def test_file_that_appears_during_the_export_is_not_replaced(
    hard_links: bool, data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not hard_links:
        monkeypatch.setattr(os, "link", _without_hard_links)

    def track(lines: Iterable[Any], _total: int) -> Iterable[Any]:
        (tmp_path / "file").write_text("theirs")
        return lines

    for overwrite in (False, True):
        (tmp_path / "file").unlink(missing_ok=True)
        with pytest.raises(InvalidInput):
            export(data, tmp_path / "file", overwrite=overwrite, track=track)
        assert (tmp_path / "file").read_text() == "theirs"
    assert names(tmp_path) == ["data", "file"]


def _without_hard_links(*_: object) -> None:
    raise PermissionError(errno.EPERM, "Operation not permitted")


def test_export_works_on_a_file_system_without_hard_links(
    data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "link", _without_hard_links)
    export(data, tmp_path / "file")
    assert keys(tmp_path / "file") == ["key"]
    assert names(tmp_path) == ["data", "file"]


@pytest.mark.parametrize("is_supported", [True, False])
def test_export_empties_the_cache_of_the_drive_on_macos(
    is_supported: bool, data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[str] = []

    def fcntl(_: int, command: str) -> None:
        calls.append(command)
        if not is_supported:
            raise OSError(errno.ENOTSUP, "Operation not supported")

    monkeypatch.setattr("qstore.transfer.files.fcntl", SimpleNamespace(fcntl=fcntl, F_FULLFSYNC="full"))
    monkeypatch.setattr(os, "fsync", lambda _: calls.append("plain"))
    export(data, tmp_path / "file")
    assert calls == (["full"] if is_supported else ["full", "plain"]) * 2  # the file and its directory
    assert keys(tmp_path / "file") == ["key"]


@pytest.mark.parametrize("overwrite", [False, True])
def test_export_syncs_the_directory_after_the_rename(
    overwrite: bool, data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[tuple[int, list[str]]] = []
    monkeypatch.setattr("qstore.transfer.files.fcntl", None)
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append((os.fstat(descriptor).st_ino, names(tmp_path))))
    export(data, tmp_path / "file", overwrite=overwrite)
    assert synced[-1] == (tmp_path.stat().st_ino, ["data", "file"])


def test_command_counts_one_row_in_the_singular(data: Path, tmp_path: Path) -> None:
    assert "localkv: 1 row exported" in CliRunner().invoke(app, ["export", str(data), str(tmp_path / "file")]).output


def test_error_for_a_missing_directory_names_the_file_that_was_passed(data: Path, tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError, match=r"backup\.jsonl'$"):
        export(data, tmp_path / "missing" / "backup.jsonl")


def test_command_asks_for_a_file_in_place_of_a_directory(data: Path, tmp_path: Path) -> None:
    result = CliRunner().invoke(app, ["export", str(data), str(tmp_path)])
    assert "expected the name of a file, found the directory" in str(result.exception)
    assert names(tmp_path) == ["data"]


def test_of_two_exports_to_one_name_at_once_one_is_refused(data: Path, tmp_path: Path) -> None:
    LocalKvRepository.open(tmp_path / "other").close()
    both, ended = Barrier(2), list[object]()

    def run(source: Path) -> None:
        def track(lines: Iterable[Any], _total: int) -> Iterable[Any]:
            both.wait()  # both have found that the name is free
            return lines

        try:
            ended.append(export(source, tmp_path / "file", track=track))
        except InvalidInput as error:
            ended.append(error)

    threads = [Thread(target=run, args=(source,)) for source in (data, tmp_path / "other")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len([result for result in ended if isinstance(result, InvalidInput)]) == 1
    [written] = [result for result in ended if isinstance(result, dict)]
    assert {"localkv": len(keys(tmp_path / "file"))} == written


@pytest.mark.parametrize("source", ["directory", on_postgresql("server")])
def test_export_is_one_snapshot_while_other_processes_write(source: str, data: Path, tmp_path: Path) -> None:
    there = new_server() if source == "server" else data
    with LocalKvRepository.open(there) as kv:
        kv.put("key", b"v")

        def track(lines: Iterable[Any], total: int) -> Iterable[Any]:
            kv.put("a", b"written first")
            kv.put("z", b"written last")
            kv.delete("key")
            assert total == 1
            return lines

        assert export(there, tmp_path / "file", track=track) == {"localkv": 1}
    assert keys(tmp_path / "file") == ["key"]


def test_text_that_is_not_utf8_is_exported_imported_and_copied(tmp_path: Path) -> None:
    """Another program can write such text, in any column."""
    for repository in (TransportRepository, LocalQueueRepository, LocalKvRepository):
        repository.open(tmp_path / "data").close()
    text = "CAST(x'61ff62' AS TEXT)"
    for store, table, values in (
        ("transport", "groups", f"({text}, 1, 2), ('good', 1, 2)"),
        ("transport", "messages", f"(7, {text}, {text}, {text}, 9.5), (8, 'good', '{{}}', NULL, NULL)"),
        ("localqueue", "messages", f"(7, {text}, {text}, 1, 2, 3, {text}), (8, 'text', 'ö', 1, 2, 3, NULL)"),
        ("localkv", "kv", f"({text}, x'ff', NULL), ('good', x'ff', 5)"),
    ):
        run_on_file(tmp_path / "data" / f"{store}.sqlite", f"INSERT INTO {table} VALUES {values}")
    export(tmp_path / "data", tmp_path / "file")
    import_(tmp_path / "file", tmp_path / "imported")
    copy(tmp_path / "data", tmp_path / "copied")
    for store, table in (
        *(("transport", "groups"), ("transport", "messages"), ("localqueue", "messages"), ("localkv", "kv")),
    ):
        found = []
        for directory in ("data", "imported", "copied"):
            with closing(sqlite3.connect(tmp_path / directory / f"{store}.sqlite")) as connection:
                connection.text_factory = bytes
                found.append(connection.execute(f"SELECT * FROM {table} ORDER BY 1").fetchall())
        assert b"a\xffb" in found[0][0] + found[0][1]
        assert found[0] == found[1] == found[2]


def test_stores_in_the_database_of_an_application_are_exported(tmp_path: Path) -> None:
    fill(str(tmp_path / "data"))
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.sqlite'}")
    migrate.upgrade(engine, naming=qstore.mount(MetaData()).naming)
    engine.dispose()
    copy(tmp_path / "data", tmp_path / "shop.sqlite")
    export(tmp_path / "shop.sqlite", tmp_path / "file")
    import_(tmp_path / "file", tmp_path / "back")
    assert rows(str(tmp_path / "back")) == rows(str(tmp_path / "data"))
