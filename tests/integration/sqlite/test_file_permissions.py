"""Permissions of new files, symbolic links, and paths that are not regular files."""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from qstore import (
    LocalKvRepository,
    Naming,
    QstoreError,
    TransportRepository,
    migrate,
    open_engine,
)
from qstore.transfer import copy, export, import_
from tests.support.alembic_command import alembic
from tests.support.command import qstore
from tests.support.situations import STORES
from tests.support.systems import only_unix

pytestmark = only_unix("umask, named pipes in directories, or symbolic links for each user")


@contextmanager
def _umask(mask: int) -> Iterator[None]:
    before = os.umask(mask)
    try:
        yield
    finally:
        os.umask(before)


def _mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.parametrize("mask", [0o077, 0o027, 0o022])
@pytest.mark.parametrize("store", STORES)
def test_new_files_and_side_files_follow_the_umask_and_have_no_rights_for_others(
    store: str, mask: int, tmp_path: Path
) -> None:
    directory = tmp_path / "made"
    kind: Any = STORES[store]
    with _umask(mask), kind.open(directory / f"{store}.sqlite" if store == "transport" else directory):
        found = {path.name: _mode(path) for path in directory.iterdir()}
        assert {f"{store}.sqlite", f"{store}.sqlite-wal", f"{store}.sqlite-shm"} >= set(found) >= {f"{store}.sqlite"}
        assert set(found.values()) == {0o640 & ~mask}
        assert _mode(directory) == 0o777 & ~mask


def test_side_files_of_a_private_file_are_private(tmp_path: Path) -> None:
    """SQLite gives the side files the permissions of the database, whatever the umask of a later process is."""
    with _umask(0o077):
        LocalKvRepository.open(tmp_path).close()
    with _umask(0), LocalKvRepository.open(tmp_path) as kv:
        kv.put("a", b"1")
        assert len(list(tmp_path.iterdir())) == 3
        assert {_mode(path) for path in tmp_path.iterdir()} == {0o600}


def test_copies_and_exports_have_no_rights_for_others(tmp_path: Path) -> None:
    LocalKvRepository.open(tmp_path / "source").close()
    with _umask(0o022):
        copy(tmp_path / "source", f"{tmp_path}/target/")
        export(tmp_path / "source", tmp_path / "backup.jsonl")
        import_(tmp_path / "backup.jsonl", tmp_path / "mounted.sqlite", naming=Naming("qstore_"))
    assert {_mode(path) for path in (tmp_path / "target").iterdir()} == {0o640}
    assert _mode(tmp_path / "backup.jsonl") == 0o600
    assert _mode(tmp_path / "mounted.sqlite") == 0o640


@pytest.mark.slow
def test_a_migration_creates_files_without_rights_for_others(tmp_path: Path) -> None:
    with _umask(0o022):
        assert qstore("migrate", "upgrade", "data/", cwd=tmp_path).returncode == 0
        assert qstore("migrate", "upgrade", "mounted.sqlite", "--prefix", "qstore_", cwd=tmp_path).returncode == 0
        assert alembic("-x", "data_dir=by_alembic", "upgrade", "head", cwd=tmp_path).returncode == 0
    assert {_mode(path) for path in tmp_path.rglob("*.sqlite")} == {0o640}


def test_existing_files_and_the_database_of_an_application_keep_their_mode(tmp_path: Path) -> None:
    with _umask(0o022):
        (tmp_path / "localkv.sqlite").touch()
        LocalKvRepository.open(tmp_path).close()
        engine = open_engine(tmp_path / "shop.sqlite")
        migrate.upgrade(engine, naming=Naming("qstore_"))
        engine.dispose()
    assert {_mode(path) for path in tmp_path.glob("*.sqlite")} == {0o644}


def test_a_symbolic_link_and_its_target_are_the_same_store(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "real")
    (tmp_path / "file").mkdir()
    (tmp_path / "file" / "localkv.sqlite").symlink_to(tmp_path / "real" / "localkv.sqlite")
    with LocalKvRepository.open(tmp_path / "real") as real:
        for other in ("link", "file"):
            with LocalKvRepository.open(tmp_path / other, create=False) as linked:
                linked.put(other, b"1")
                assert real.get(other) == b"1"
                assert real.put(other, b"2", if_not_exists=True) is False
    assert sorted(path.name for path in (tmp_path / "file").iterdir()) == ["localkv.sqlite"]


def test_circular_links_and_links_to_missing_files_are_refused(tmp_path: Path) -> None:
    circle = tmp_path / "circle" / "localkv.sqlite"
    circle.parent.mkdir()
    circle.symlink_to(circle)
    with pytest.raises(QstoreError):
        LocalKvRepository.open(circle.parent)
    assert os.readlink(circle) == str(circle)
    nowhere = tmp_path / "nowhere" / "localkv.sqlite"
    nowhere.parent.mkdir()
    nowhere.symlink_to(tmp_path / "elsewhere.sqlite")
    with pytest.raises(QstoreError):
        LocalKvRepository.open(nowhere.parent, create=False)
    assert not (tmp_path / "elsewhere.sqlite").exists()


@pytest.mark.parametrize("special", ["/dev/null", "/dev/zero"])
def test_a_path_that_is_not_a_regular_file_is_refused_without_reading_it(special: str) -> None:
    for opening in (TransportRepository.open, lambda path: open_engine(path).connect()):
        with pytest.raises(QstoreError):
            opening(special)


def test_a_named_pipe_is_refused_without_waiting(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "localkv.sqlite")
    with pytest.raises(QstoreError):
        LocalKvRepository.open(tmp_path)
