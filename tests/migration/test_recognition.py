"""A database that does not contain the expected store is refused by name, and no file changes."""

from collections.abc import Callable
from pathlib import Path
from shutil import copyfile
from typing import Any

import pytest

from qstore import FormatError, LocalKvRepository, migrate, open_engine
from tests.support.file_state import bytes_of, opened, unchanged
from tests.support.foreign_files import FOREIGN, in_state
from tests.support.made_files import made
from tests.support.opening import REPOSITORIES, WAYS, host_engine, open_store, qstore_engine
from tests.support.reference_files import STORES, SUPPORTED, crash_in_commit, make, rows, run
from tests.support.situations import disposed

SOME = ("a later format", "another application's messages", "another application's tables")


def unreadable(path: Path, kind: str) -> Path:
    """Create a file that is not a database, or a damaged one."""
    if kind == "text":
        path.write_text("Dear diary,\n" * 1000)
    elif kind == "short text":
        path.write_text("Dear diary,\n")
    elif kind == "511 bytes":
        path.write_bytes(b"\xaa" * 511)
    elif kind == "header and garbage":
        path.write_bytes(b"SQLite format 3\x00" + bytes(range(256)) * 40)
    elif kind == "header alone":
        path.write_bytes(b"SQLite format 3\x00")
    else:
        make(path, path.stem, filled=True)
        whole = path.read_bytes()
        path.write_bytes(whole[: len(whole) // 2])
    return path


@pytest.mark.parametrize(
    ("name", "way", "state"),
    [(name, way, ("delete", "wal")[number % 2]) for number, name in enumerate(FOREIGN) for way in WAYS],
)
def test_foreign_database_is_refused_and_not_changed(tmp_path: Path, name: str, state: str, way: str) -> None:
    foreign = FOREIGN[name]
    path = in_state(tmp_path / f"{foreign.store}.sqlite", foreign, state)
    with unchanged(tmp_path), pytest.raises(FormatError) as refused:
        WAYS[way](path, foreign.store)
    assert refused.value.code == "BINDING_SETUP_FAILED"
    assert refused.value.target == str(path)
    assert foreign.found in refused.value.found
    assert refused.value.supported == (foreign.supported or SUPPORTED[foreign.store])
    for said in (refused.value.found, refused.value.supported, refused.value.target):
        assert said in str(refused.value)


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("state", ["crashed", "crashed, no -shm"])
@pytest.mark.parametrize("name", SOME)
def test_foreign_database_with_the_wal_of_a_crashed_process_is_refused_and_not_changed(
    tmp_path: Path, name: str, state: str, way: str
) -> None:
    """The first reader after a crash rebuilds the index of the WAL, which contains no data."""
    foreign = FOREIGN[name]
    path = in_state(tmp_path / f"{foreign.store}.sqlite", foreign, state)
    with unchanged(tmp_path, except_for=f"{path.name}-shm"), pytest.raises(FormatError) as refused:
        WAYS[way](path, foreign.store)
    assert foreign.found in refused.value.found


@pytest.mark.slow
def test_the_trap_is_real_reading_with_plain_sqlite_changes_the_files_of_a_crashed_process(tmp_path: Path) -> None:
    """When the connection is closed, SQLite copies the WAL into the database."""
    path = in_state(tmp_path / "localkv.sqlite", FOREIGN["a later format"], "crashed")
    before = bytes_of(tmp_path)
    run(path, "SELECT value FROM meta", journal_mode="wal")
    assert bytes_of(tmp_path) != before


@pytest.mark.slow
def test_foreign_database_with_an_interrupted_commit_is_refused_and_keeps_committed_rows(
    tmp_path: Path,
) -> None:
    """SQLite rolls the interrupted transaction back before it reads."""
    path = run(tmp_path / "localkv.sqlite", *FOREIGN["a later format"].script, "INSERT INTO kv VALUES ('k', x'00', 7)")
    crash_in_commit(path, "kv")
    with pytest.raises(FormatError) as refused:
        open_store(path, "localkv")
    assert refused.value.found == "localkv.v3"
    assert rows(path, "localkv") == {"meta": [("format", "localkv.v3")], "kv": [("k", b"\x00", 7)]}
    assert [beside.name for beside in tmp_path.iterdir()] == [path.name]


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("kind", ["text", "short text", "511 bytes", "header and garbage", "header alone", "half"])
@pytest.mark.parametrize("store", STORES)
def test_command_refuses_a_file_that_is_not_a_database(tmp_path: Path, store: str, kind: str, way: str) -> None:
    path = unreadable(tmp_path / f"{store}.sqlite", kind)
    with unchanged(tmp_path), pytest.raises(FormatError) as refused:
        WAYS[way](path, store)
    assert refused.value.target == str(path)
    assert refused.value.found not in ("no file", "no complete store")
    assert "SQLite database" in refused.value.supported


@pytest.mark.parametrize("function", [migrate.upgrade, migrate.stamp])
@pytest.mark.parametrize("name", SOME)
def test_foreign_database_is_refused_if_its_file_name_is_that_of_a_store(
    tmp_path: Path, name: str, function: Callable[[Any], None]
) -> None:
    foreign = FOREIGN[name]
    path = run(tmp_path / f"{foreign.store}.sqlite", *foreign.script)
    with unchanged(tmp_path), qstore_engine(path) as engine, pytest.raises(FormatError):
        function(engine)


@pytest.mark.parametrize("function", [migrate.upgrade, migrate.stamp])
def test_database_without_a_recognizable_store_is_not_changed(tmp_path: Path, function: Callable[[Any], None]) -> None:
    path = run(tmp_path / "app.db", *FOREIGN["another application's tables"].script)
    with unchanged(tmp_path), qstore_engine(path) as engine, pytest.raises(FormatError, match="orders"):
        function(engine)


@pytest.mark.parametrize("name", SOME)
def test_foreign_database_on_a_host_engine_is_refused_and_not_changed(tmp_path: Path, name: str) -> None:
    foreign = FOREIGN[name]
    path = run(tmp_path / "app.db", *foreign.script)
    with unchanged(tmp_path), host_engine(path) as engine, pytest.raises(FormatError) as refused:
        migrate.upgrade(engine, stores=[foreign.store])
    assert foreign.found in refused.value.found


@pytest.mark.parametrize("store", STORES)
def test_first_call_of_a_repository_on_a_foreign_database_raises_an_error(tmp_path: Path, store: str) -> None:
    """Creating the repository does not access the database."""
    path = run(tmp_path / "app.db", *FOREIGN["another application's tables"].script)
    calls: dict[str, Callable[[Any], object]] = {
        "transport": lambda repository: repository.claim("w", 1),
        "localkv": lambda repository: repository.put("k", b"v"),
        "localqueue": lambda repository: repository.send("m"),
    }
    with unchanged(tmp_path), host_engine(path) as engine, pytest.raises(FormatError):
        calls[store](REPOSITORIES[store](engine))


def test_directory_in_place_of_the_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "localkv.sqlite").mkdir()
    with unchanged(tmp_path), pytest.raises(FormatError):
        open_store(tmp_path / "localkv.sqlite", "localkv")


@pytest.mark.parametrize("noted", ["''", "x'00ff'", "'localkv.v9'", "7", "CAST(x'ff' AS TEXT)"])
def test_store_with_an_unknown_revision_is_not_upgraded(tmp_path: Path, noted: str) -> None:
    path = tmp_path / "localkv.sqlite"
    copyfile(made("localkv"), path)
    run(path, f"UPDATE qstore_alembic_version SET version_num = {noted}")
    look = "SELECT hex(version_num), typeof(version_num) FROM qstore_alembic_version"
    with opened(path) as connection:
        before = connection.execute(look).fetchall()
    with disposed(open_engine(path)) as engine, pytest.raises(FormatError):
        migrate.upgrade(engine)
    with opened(path) as connection:
        assert connection.execute(look).fetchall() == before


@pytest.mark.parametrize("byte", [5, 9, 255])
def test_file_format_that_this_sqlite_does_not_support_is_refused_by_name(tmp_path: Path, byte: int) -> None:
    """SQLite itself reports only that there was an error."""
    path = tmp_path / "localkv.sqlite"
    file = bytearray(made("localkv").read_bytes())
    file[47] = byte
    path.write_bytes(file)
    with pytest.raises(FormatError):
        LocalKvRepository.open(tmp_path)
    with disposed(open_engine(path)) as engine, pytest.raises(FormatError), engine.connect():
        pass
    assert path.read_bytes() == file


def test_schema_with_invalid_utf8_is_refused_and_not_changed(tmp_path: Path) -> None:
    path = tmp_path / "localkv.sqlite"
    path.write_bytes(made("localkv").read_bytes().replace(b"BLOB", b"BLO\xff"))
    before = path.read_bytes()
    with pytest.raises(FormatError):
        LocalKvRepository.open(tmp_path)
    assert path.read_bytes() == before
