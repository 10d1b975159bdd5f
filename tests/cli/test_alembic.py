"""The `alembic` command on a directory and on one file, and its errors."""

import shutil
from pathlib import Path

import pytest

from qstore import migrate
from tests.support.alembic_command import ROOT, alembic, refusal
from tests.support.backends import MOUNTED
from tests.support.file_state import dump, opened, schema, table_names, unchanged
from tests.support.opening import host_engine, open_store, qstore_engine
from tests.support.reference_files import NEWEST, SIDE_TABLES, STORES, make, make_complete, run

pytestmark = pytest.mark.slow


def succeed(*arguments: str, cwd: Path) -> str:
    done = alembic(*arguments, cwd=cwd)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    return done.stdout


def all_stores(directory: Path, *, filled: bool = False) -> Path:
    """Create the three files of a data directory with the reference implementation, and upgrade them."""
    directory.mkdir()
    for store in STORES:
        make(directory / f"{store}.sqlite", store, filled=filled)
        with qstore_engine(directory / f"{store}.sqlite") as engine:
            migrate.upgrade(engine)
    return directory


def test_upgrade_creates_all_three_files_in_a_relative_directory(tmp_path: Path) -> None:
    succeed("-x", "data_dir=./deep/data", "upgrade", "heads", cwd=tmp_path)
    assert sorted(path.name for path in (tmp_path / "deep" / "data").iterdir()) == sorted(
        f"{store}.sqlite" for store in STORES
    )
    for store in STORES:
        path = tmp_path / "deep" / "data" / f"{store}.sqlite"
        assert schema(path) == schema(make_complete(tmp_path / f"newest of {store}", store))
        open_store(path, store, create=False).close()


def test_second_upgrade_changes_no_byte(tmp_path: Path) -> None:
    all_stores(tmp_path / "data", filled=True)
    with unchanged(tmp_path):
        succeed("-x", "data_dir=data", "upgrade", "heads", cwd=tmp_path)


@pytest.mark.parametrize("store", STORES)
def test_upgrade_of_one_url_creates_only_that_store(tmp_path: Path, store: str) -> None:
    succeed("-x", f"url=sqlite:///{store}.sqlite", "upgrade", "heads", cwd=tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == [f"{store}.sqlite"]
    assert schema(tmp_path / f"{store}.sqlite") == schema(make_complete(tmp_path / "newest", store))


def test_upgrade_of_a_branch_creates_that_store_in_a_file_of_any_name(tmp_path: Path) -> None:
    succeed("-x", "url=sqlite:///any.db", "upgrade", "localkv@head", cwd=tmp_path)
    assert schema(tmp_path / "any.db") == schema(make(tmp_path / "reference", "localkv"))


def test_upgrade_of_all_heads_is_refused_if_the_name_of_a_new_file_is_not_a_store(tmp_path: Path) -> None:
    """A native file contains one store. The queue and the transport both have a table `messages`."""
    done = alembic("-x", "url=sqlite:///any.db", "upgrade", "heads", cwd=tmp_path)
    refusal(done)
    assert list(tmp_path.iterdir()) == []


def test_upgrade_with_a_prefix_mounts_all_stores(tmp_path: Path) -> None:
    succeed("-x", "url=sqlite:///host.db", "-x", "prefix=app_", "upgrade", "heads", cwd=tmp_path)
    assert table_names(tmp_path / "host.db") == {
        "app_alembic_version",
        "app_transport_messages",
        "app_transport_groups",
        "app_localkv_meta",
        "app_localkv_kv",
        "app_localqueue_meta",
        "app_localqueue_messages",
        *(f"app_{store}_{table}" for store, tables in SIDE_TABLES.items() for table in tables),
    }


@pytest.mark.parametrize("name", ["a b.sqlite", "a?b.sqlite", "a#b.sqlite", "a%20b.sqlite", "a%b.sqlite", "ünï😀"])
def test_upgrade_creates_exactly_the_named_file_with_any_characters(tmp_path: Path, name: str) -> None:
    succeed("-x", f"url={name}", "upgrade", "localkv@head", cwd=tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == [name]


def test_current_prints_the_revision_of_each_file(tmp_path: Path) -> None:
    all_stores(tmp_path / "data")
    with unchanged(tmp_path):
        said = succeed("-x", "data_dir=data", "current", cwd=tmp_path)
    for revision in NEWEST.values():
        assert f"{revision} (head)" in said


def test_history_and_heads_need_no_database(tmp_path: Path) -> None:
    said = succeed("history", cwd=tmp_path) + succeed("heads", cwd=tmp_path)
    for store, revision in NEWEST.items():
        assert said.count(f"{revision} ({store}) (head)") >= 1, said
    assert list(tmp_path.iterdir()) == []


def test_check_reports_what_migrate_check_finds(tmp_path: Path) -> None:
    data = all_stores(tmp_path / "data")
    with unchanged(tmp_path):
        succeed("-x", "data_dir=data", "check", cwd=tmp_path)
    run(data / "localqueue.sqlite", "DROP INDEX idx_messages_visible", journal_mode="wal")
    with unchanged(tmp_path):
        assert "idx_messages_visible" in refusal(alembic("-x", "data_dir=data", "check", cwd=tmp_path))
        assert "no file" in refusal(alembic("-x", "data_dir=other", "check", cwd=tmp_path))


@pytest.mark.parametrize("target", ["data_dir=data", "url=sqlite:///data/localkv.sqlite"])
def test_current_creates_nothing(tmp_path: Path, target: str) -> None:
    with unchanged(tmp_path):
        done = alembic("-x", target, "current", cwd=tmp_path)
    assert "Traceback" not in done.stderr
    assert "no file" in done.stdout


def test_downgrade_of_mounted_stores_refuses_to_delete_rows(tmp_path: Path) -> None:
    mounted = ("-x", "url=sqlite:///host.db", "-x", "prefix=qstore_")
    succeed(*mounted, "upgrade", "heads", cwd=tmp_path)
    run(tmp_path / "host.db", "INSERT INTO qstore_localkv_kv VALUES ('k', x'00', NULL)")
    with unchanged(tmp_path):
        said = refusal(alembic(*mounted, "downgrade", "base", cwd=tmp_path))
    assert "1 row of kv" in said
    assert "drop_data=yes" in said
    succeed(*mounted, "-x", "drop_data=yes", "downgrade", "base", cwd=tmp_path)
    assert table_names(tmp_path / "host.db") == set()


def test_downgrade_with_drop_data_deletes_rows(tmp_path: Path) -> None:
    path = all_stores(tmp_path / "data", filled=True) / "localkv.sqlite"
    succeed("-x", f"url={path}", "-x", "drop_data=yes", "downgrade", "base", cwd=tmp_path)
    assert table_names(path) == set()


def test_upgrade_after_a_downgrade_creates_the_same_empty_stores(tmp_path: Path) -> None:
    data = all_stores(tmp_path / "data")
    before = {store: sorted(dump(data / f"{store}.sqlite")) for store in STORES}
    succeed("-x", "data_dir=data", "downgrade", "base", cwd=tmp_path)
    succeed("-x", "data_dir=data", "upgrade", "heads", cwd=tmp_path)
    assert {store: sorted(dump(data / f"{store}.sqlite")) for store in STORES} == before


@pytest.mark.parametrize("store", STORES)
def test_printed_sql_creates_the_store(tmp_path: Path, store: str) -> None:
    script = succeed("-x", f"url=sqlite:///{store}.sqlite", "upgrade", "heads", "--sql", cwd=tmp_path)
    assert list(tmp_path.iterdir()) == []
    with opened(tmp_path / f"{store}.sqlite") as connection:
        connection.executescript(script)
    assert schema(tmp_path / f"{store}.sqlite") == schema(make_complete(tmp_path / "newest", store))
    with qstore_engine(tmp_path / f"{store}.sqlite") as engine:
        assert migrate.check(engine) == ()


def test_printed_sql_of_mounted_stores_creates_the_same_schema_as_upgrade(tmp_path: Path) -> None:
    mounted = ("-x", "url=sqlite:///host.db", "-x", "prefix=qstore_")
    script = succeed(*mounted, "upgrade", "heads", "--sql", cwd=tmp_path)
    with opened(tmp_path / "host.db") as connection:
        connection.executescript(script)
    with host_engine(tmp_path / "upgraded") as engine:
        migrate.upgrade(engine, naming=MOUNTED)
    assert schema(tmp_path / "host.db") == schema(tmp_path / "upgraded")


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (["-x", "prefix=app_", "upgrade", "heads"], "url"),
        (["-x", "dir=data", "upgrade", "heads"], "data_dir"),
        (["-x", "url=", "upgrade", "heads"], "data_dir"),
        (["-x", "url=sqlite://", "upgrade", "heads"], "memory"),
        (["-x", "url=sqlite:///:memory:", "upgrade", "heads"], "memory"),
        (["-x", "url=oracle://host/x", "upgrade", "heads"], "oracle"),
        (["-x", "url=sqlite:///x.db", "-x", "prefix=no-good", "upgrade", "heads"], "prefix"),
        (["-x", "data_dir=data", "upgrade", "nothing@head"], "nothing"),
    ],
)
def test_wrong_arguments_give_a_one_line_error_and_create_nothing(
    tmp_path: Path, arguments: list[str], named: str
) -> None:
    with unchanged(tmp_path):
        done = alembic(*arguments, cwd=tmp_path)
    assert named in refusal(done)


@pytest.mark.parametrize("target", ["data_dir=data", "url=sqlite:///localkv.sqlite"])
def test_downgrade_creates_no_file(tmp_path: Path, target: str) -> None:
    with unchanged(tmp_path):
        done = alembic("-x", target, "downgrade", "base", cwd=tmp_path)
    assert "Traceback" not in done.stderr


def test_stamp_creates_no_file(tmp_path: Path) -> None:
    with unchanged(tmp_path):
        assert "no file" in succeed("-x", "url=sqlite:///localkv.sqlite", "stamp", "heads", cwd=tmp_path)


def test_stamp_creates_missing_tables(tmp_path: Path) -> None:
    """Otherwise the version table would be wrong."""
    path = make(tmp_path / "transport.sqlite", "transport", filled=True)
    succeed("-x", f"url={path}", "stamp", "heads", cwd=tmp_path)
    with qstore_engine(path) as engine:
        assert migrate.current(engine) == ("activity.v1.1", NEWEST["transport"])
        assert migrate.check(engine) == ()


def test_stamp_of_a_complete_store_records_its_revision(tmp_path: Path) -> None:
    make(tmp_path / "localkv.sqlite", "localkv", filled=True)
    succeed("-x", "url=sqlite:///localkv.sqlite", "stamp", "heads", cwd=tmp_path)
    assert "localkv.v1 (head)" in succeed("-x", "url=sqlite:///localkv.sqlite", "current", cwd=tmp_path)
    with open_store(tmp_path / "localkv.sqlite", "localkv", create=False) as kv:
        assert kv.get("k") == b"\x00\xff"


def test_unknown_revision_in_the_file_gives_a_one_line_error(tmp_path: Path) -> None:
    path = all_stores(tmp_path / "data") / "localkv.sqlite"
    run(path, "UPDATE qstore_alembic_version SET version_num = 'localkv.v9'", journal_mode="wal")
    with unchanged(tmp_path):
        done = alembic("-x", f"url={path}", "upgrade", "heads", cwd=tmp_path)
    assert "localkv.v9" in refusal(done)


def test_commands_work_while_the_store_is_in_use(tmp_path: Path) -> None:
    path = all_stores(tmp_path / "data") / "localkv.sqlite"
    with open_store(path, "localkv") as kv:
        kv.put("k", b"v")
        succeed("-x", f"url={path}", "upgrade", "heads", cwd=tmp_path)
        succeed("-x", f"url={path}", "current", cwd=tmp_path)
        assert kv.get("k") == b"v"


def test_alembic_revision_uses_the_template_of_the_package(tmp_path: Path) -> None:
    """Runs on a copy, because `alembic revision` writes into the folder of the revisions."""
    shutil.copytree(ROOT / "migrations", tmp_path / "migrations", ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "alembic.ini", tmp_path)
    done = alembic(
        *("revision", "--head", "localkv@head", "--rev-id", "localkv.v1.1", "-m", "an index"),
        cwd=tmp_path,
        ini=tmp_path / "alembic.ini",
    )
    assert done.returncode == 0, done.stderr
    [file] = set((tmp_path / "migrations" / "versions").glob("*an_index.py"))
    compile(file.read_text(), str(file), "exec")
    assert "down_revision = 'localkv.v1'" in file.read_text()
