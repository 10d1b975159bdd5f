"""`qstore copy`, `export` and `import` in a shell."""

import json
import os
import pty
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, inspect, make_url

from qstore import LocalKvRepository, Naming, migrate
from qstore.backends.engines import open_application
from tests.support.command import lines, qstore, refused
from tests.support.filled_stores import fill, new_server, rows, shown
from tests.support.marks import on_postgresql

pytestmark = pytest.mark.slow


def with_password(url: str) -> str:
    """Add a password, which the server of the tests ignores."""
    return shown(make_url(url).set(password="s3cret"))


@pytest.mark.postgresql
def test_copy_prints_the_rows_of_each_store_and_no_password(tmp_path: Path) -> None:
    fill(str(tmp_path / "data"))
    server = with_password(new_server())
    done = qstore("copy", "data", server, cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
    found = rows(server)
    counts = {store: sum(len(its) for (name, _), its in found.items() if name == store) for store, _ in found}
    assert done.stdout.splitlines() == [f"{store}: {count} rows copied and compared" for store, count in counts.items()]
    assert lines("copy", server, "back/", cwd=tmp_path) == [counts]
    assert rows(str(tmp_path / "back")) == rows(str(tmp_path / "data"))
    again = refused("copy", "data", server, cwd=tmp_path)
    assert "empty" in again
    assert "s3cret" not in again


@pytest.mark.postgresql
def test_export_and_import_by_way_of_a_server_keep_all_rows(tmp_path: Path) -> None:
    fill(str(tmp_path / "data"))
    [counts] = lines("export", "data", "one.jsonl", cwd=tmp_path)
    server = new_server()
    assert lines("import", "one.jsonl", server, cwd=tmp_path) == [counts]
    assert lines("export", server, "two.jsonl", cwd=tmp_path) == [counts]
    assert (tmp_path / "two.jsonl").read_text() == (tmp_path / "one.jsonl").read_text()
    assert lines("import", "two.jsonl", "back", cwd=tmp_path) == [counts]
    assert rows(str(tmp_path / "back")) == rows(str(tmp_path / "data"))
    assert sorted(each.name for each in tmp_path.iterdir()) == ["back", "data", "one.jsonl", "two.jsonl"]


def test_export_replaces_an_earlier_export_only_with_overwrite(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path / "data") as kv:
        kv.put("balance", b"100")
        qstore("export", "data", "backup.jsonl", cwd=tmp_path)
        kv.put("address", b"new")
    said = refused("export", "data", "backup.jsonl", cwd=tmp_path)
    assert said == "qstore export: FILE: backup.jsonl exists. To replace an earlier export, add --overwrite"
    assert lines("export", "data", "backup.jsonl", "--overwrite", cwd=tmp_path) == [{"localkv": 2}]
    written = [json.loads(line) for line in (tmp_path / "backup.jsonl").read_text().splitlines()[1:]]
    assert [line["row"]["key"] for line in written] == ["address", "balance"]


def test_prefix_chooses_one_of_several_stores_of_a_kind(tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.db'}")
    for prefix in ("a_", "b_"):
        naming = Naming(prefix)
        migrate.upgrade(engine, naming=naming, stores=["localkv"])
        LocalKvRepository(engine, naming=naming).put(f"key of {prefix}", b"value")
    engine.dispose()
    assert lines("export", "shop.db", "all.jsonl", cwd=tmp_path) == [{"a_localkv": 1, "b_localkv": 1}]
    assert "--prefix" in refused("copy", "shop.db", "copied", cwd=tmp_path)
    assert lines("export", "shop.db", "b.jsonl", "--prefix", "b_", cwd=tmp_path) == [{"localkv": 1}]
    assert "key of b_" in (tmp_path / "b.jsonl").read_text()
    assert lines("copy", "shop.db", "copied", "--prefix", "a_", cwd=tmp_path) == [{"localkv": 1}]
    assert lines("kv", "scan", "copied", cwd=tmp_path) == [{"key": "key of a_"}]


def export_for(target: str, tmp_path: Path) -> tuple[Any, str, Engine]:
    """Export filled stores. Returns the counts of rows, and the place and engine of a new application's database."""
    fill(str(tmp_path / "data"))
    [counts] = lines("export", "data", "all.jsonl", cwd=tmp_path)
    there = new_server() if target == "server" else "shop.db"
    return counts, there, open_application(there if target == "server" else tmp_path / there)


@pytest.mark.parametrize("target", ["file", on_postgresql("server")])
def test_import_to_a_database_with_two_prefixes_uses_the_chosen_one(target: str, tmp_path: Path) -> None:
    counts, there, engine = export_for(target, tmp_path)
    for prefix in ("a_", "b_"):
        migrate.upgrade(engine, naming=Naming(prefix), stores=["localkv"])
    assert "--prefix" in refused("import", "all.jsonl", there, cwd=tmp_path)
    assert lines("import", "all.jsonl", there, "--prefix", "b_", cwd=tmp_path) == [counts]
    assert lines("export", there, "again.jsonl", "--prefix", "b_", cwd=tmp_path) == [counts]
    assert (tmp_path / "again.jsonl").read_text() == (tmp_path / "all.jsonl").read_text()
    assert lines("stats", there, "--prefix", "a_", cwd=tmp_path)[0][0]["rows"] == 0
    engine.dispose()


def test_import_to_a_directory_refuses_a_prefix(tmp_path: Path) -> None:
    LocalKvRepository.open(tmp_path / "data").close()
    qstore("export", "data", "all.jsonl", cwd=tmp_path)
    assert "expected no prefix for a data directory" in refused(
        "import", "all.jsonl", "data", "--prefix", "a_", cwd=tmp_path
    )


@pytest.mark.parametrize("target", ["file", on_postgresql("server")])
def test_import_creates_missing_stores_with_the_prefix_of_the_application(target: str, tmp_path: Path) -> None:
    counts, there, engine = export_for(target, tmp_path)
    migrate.upgrade(engine, naming=Naming("shop_"), stores=["localkv"])
    assert lines("import", "all.jsonl", there, cwd=tmp_path) == [counts]
    assert {name.partition("_")[0] for name in inspect(engine).get_table_names()} == {"shop"}
    engine.dispose()


def test_terminal_shows_a_progress_bar(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path / "data") as kv:
        kv.put_many({f"k{number:05}": b"v" for number in range(1500)})
    ours, theirs = pty.openpty()
    environment = {**os.environ, "TERM": "xterm", "COLUMNS": "120"}
    command = [sys.executable, "-m", "qstore", "export", "data", "file"]
    done = subprocess.run(
        command, cwd=tmp_path, stderr=theirs, stdout=subprocess.PIPE, text=True, timeout=60, check=True, env=environment
    )
    os.close(theirs)
    assert b"100%" in os.read(ours, 1 << 16)
    os.close(ours)
    assert done.stdout == "localkv: 1,500 rows exported to file\n"


@pytest.mark.parametrize(
    ("source", "target", "named"),
    [
        ("absent", "postgresql://me:s3cret@host/x", "absent"),
        ("postgresql://me:s3cret@127.0.0.1:1/x", "data", "127.0.0.1"),
        ("full", "postgresql://me:s3cret@127.0.0.1:1/x", "127.0.0.1"),
        ("full", "postgresql://me:s3cret@host:port/x", "URL"),
        ("full", "/proc/nowhere/", "nowhere"),
    ],
)
def test_errors_are_one_line_without_a_password(source: str, target: str, named: str, tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path / "full") as kv:
        kv.put("k", b"v")
    line = refused("copy", source, target, cwd=tmp_path)
    assert "s3cret" not in line
    assert named in line


@pytest.mark.postgresql
def test_server_without_stores_is_refused_without_its_password(tmp_path: Path) -> None:
    assert "s3cret" not in refused("copy", with_password(new_server()), "data/", cwd=tmp_path)


def test_help_of_copy_names_both_arguments(tmp_path: Path) -> None:
    done = qstore("copy", "--help", cwd=tmp_path)
    assert done.returncode == 0
    for word in ("source", "target", "postgresql", "sqlite", "compare"):
        assert word in done.stdout.lower()
    assert qstore("copy", cwd=tmp_path).returncode == qstore("copy", "one", cwd=tmp_path).returncode == 2
