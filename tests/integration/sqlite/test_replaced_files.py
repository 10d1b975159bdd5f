"""Stores whose files are replaced in ways that are hard to notice. The store raises an error and writes nothing."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from qstore import FormatError, LocalKvRepository, open_engine
from tests.support.situations import disposed, new_store
from tests.support.systems import only_unix


def _wait_for_the_next_tick(directory: Path) -> None:
    """Wait until the kernel gives another time to changes than to the last change of a directory."""
    other = directory.parent / "tick"
    other.touch()
    while other.stat().st_ctime_ns <= directory.stat().st_ctime_ns:
        other.touch()


def _restore_backup(data: Path) -> None:
    """As `cp -a` and `rsync -a` do: the directory gets the time back that it had when the backup was made."""
    changed = data.stat().st_mtime_ns
    backup = shutil.copytree(data, data.parent / "backup")
    for file in data.iterdir():
        file.unlink()
    for file in backup.iterdir():
        shutil.copy2(file, data)
    os.utime(data, ns=(changed, changed))


def _replace_directory(data: Path) -> None:
    """As `mv data old; cp -a old data` does."""
    data.rename(data.parent / "old")
    shutil.copytree(data.parent / "old", data)


@pytest.mark.parametrize("replace", [_restore_backup, _replace_directory])
@only_unix("way to move or delete an open file")
def test_a_copy_with_the_same_times_is_not_taken_for_the_store(
    replace: Callable[[Path], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("qstore.backends.sqlite.file.CLOCK_TICK", 0)
    path = new_store(tmp_path / "data", "localkv")
    with disposed(open_engine(path)) as engine:
        kv = LocalKvRepository(engine)
        kv.put("a", b"1")
        _wait_for_the_next_tick(path.parent)
        replace(path.parent)
        with pytest.raises(FormatError, match="deleted or replaced"):
            kv.put("a", b"2")


def _link_to_another_store(link: Path) -> None:
    other = new_store(link.parent.parent / "other", "localkv")
    (link.parent / "new").symlink_to(other)
    (link.parent / "new").rename(link)


def _replace_target(link: Path) -> None:
    new_store(link.parent.parent / "other", "localkv").rename(os.readlink(link))


@pytest.mark.parametrize("is_target_open", [False, True])
@pytest.mark.parametrize("replace", [_link_to_another_store, _replace_target])
@only_unix("way to move or delete an open file")
def test_a_store_behind_a_symbolic_link_is_not_written_to_after_it_was_replaced(
    replace: Callable[[Path], None], is_target_open: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("qstore.backends.sqlite.file.CLOCK_TICK", 0)
    target = new_store(tmp_path / "target", "localkv")
    link = tmp_path / "data" / "localkv.sqlite"
    link.parent.mkdir()
    link.symlink_to(target)
    with disposed(open_engine(target)) as other, disposed(open_engine(link)) as engine:
        if is_target_open:
            LocalKvRepository(other).put("a", b"1")
        kv = LocalKvRepository(engine)
        kv.put("a", b"1")
        _wait_for_the_next_tick(link.parent)
        replace(link)
        with pytest.raises(FormatError, match="deleted or replaced"):
            kv.put("a", b"2")


@pytest.mark.parametrize("use", [lambda kv: kv.put("a", b"2"), lambda kv: kv.get("a")], ids=["write", "read"])
def test_emptied_file_raises_an_error(
    use: Callable[[LocalKvRepository], object], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SQLite goes on with its write-ahead log. When the file is opened again, everything is lost."""
    monkeypatch.setattr("qstore.backends.sqlite.file.CHECK_INTERVAL", 0)
    with LocalKvRepository.open(tmp_path) as kv:
        kv.put("a", b"1")
        os.truncate(tmp_path / "localkv.sqlite", 0)
        with pytest.raises(FormatError, match="emptied"):
            use(kv)
