"""Missing and incomplete stores are created or completed. With `create=False` they are refused."""

from pathlib import Path

import pytest

from qstore import FormatError, LocalKvRepository, LocalQueueRepository, TransportRepository, migrate
from tests.support.backends import MOUNTED
from tests.support.file_state import opened, schema, table_names, unchanged
from tests.support.opening import WAYS, host_engine, open_store
from tests.support.reference_files import (
    FILLING,
    MARKERS,
    STORES,
    TABLES,
    crash,
    make,
    make_complete,
    rows,
    run,
    statements,
)

pytestmark = pytest.mark.slow

MAKING = ("open", "upgrade")
INCOMPLETE = [(store, count) for store in STORES for count in range(1, len(statements(store)))]


@pytest.mark.parametrize("way", MAKING)
@pytest.mark.parametrize("store", STORES)
def test_missing_file_is_created(tmp_path: Path, store: str, way: str) -> None:
    path = tmp_path / f"{store}.sqlite"
    WAYS[way](path, store)
    assert schema(path) == schema(make_complete(tmp_path / "complete", store))


@pytest.mark.parametrize("way", MAKING)
@pytest.mark.parametrize("store", STORES)
def test_empty_file_becomes_a_store(tmp_path: Path, store: str, way: str) -> None:
    path = tmp_path / f"{store}.sqlite"
    path.touch()
    WAYS[way](path, store)
    assert schema(path) == schema(make_complete(tmp_path / "complete", store))


@pytest.mark.parametrize("way", MAKING)
@pytest.mark.parametrize("store", STORES)
def test_database_without_tables_becomes_a_store(tmp_path: Path, store: str, way: str) -> None:
    path = run(tmp_path / f"{store}.sqlite", "CREATE TABLE gone (a)", "DROP TABLE gone")
    assert path.stat().st_size > 0
    WAYS[way](path, store)
    assert schema(path) == schema(make_complete(tmp_path / "complete", store))


@pytest.mark.parametrize("repository", [LocalKvRepository, LocalQueueRepository, TransportRepository])
def test_missing_file_is_refused_with_create_false_and_nothing_is_created(
    tmp_path: Path, repository: type[LocalKvRepository | LocalQueueRepository]
) -> None:
    with unchanged(tmp_path), pytest.raises(FormatError) as refused:
        repository.open(tmp_path / "new" / "deep", create=False)
    assert refused.value.found == "no file"
    assert refused.value.supported in MARKERS.values()


@pytest.mark.parametrize("store", STORES)
def test_empty_file_is_refused_with_create_false_and_not_changed(tmp_path: Path, store: str) -> None:
    path = tmp_path / f"{store}.sqlite"
    path.touch()
    with unchanged(tmp_path), pytest.raises(FormatError) as refused:
        open_store(path, store, create=False)
    assert refused.value.supported == MARKERS[store]


@pytest.mark.parametrize("journal_mode", ["delete", "wal"])
@pytest.mark.parametrize(("store", "count"), [each for each in INCOMPLETE if each != ("localqueue", 3)])
def test_incomplete_store_is_refused_with_create_false_and_not_changed(
    tmp_path: Path, store: str, count: int, journal_mode: str
) -> None:
    path = run(tmp_path / f"{store}.sqlite", *statements(store)[:count], journal_mode=journal_mode)
    with unchanged(tmp_path), pytest.raises(FormatError) as refused:
        open_store(path, store, create=False)
    assert refused.value.found == "no complete store"


@pytest.mark.parametrize("way", MAKING)
@pytest.mark.parametrize("crashed", [False, True], ids=["closed", "crashed"])
@pytest.mark.parametrize(("store", "count"), INCOMPLETE)
def test_store_whose_creation_was_interrupted_is_completed(
    tmp_path: Path, store: str, count: int, crashed: bool, way: str
) -> None:
    path = tmp_path / f"{store}.sqlite"
    (crash if crashed else run)(path, *statements(store)[:count])
    WAYS[way](path, store)
    complete = make_complete(tmp_path / "complete", store)
    assert schema(path) == schema(complete)
    assert rows(path, store) == rows(complete, store)


@pytest.mark.parametrize(("store", "missing"), [("localkv", "meta"), ("localqueue", "meta"), ("transport", "groups")])
def test_missing_table_is_created_and_the_rows_of_the_other_stay(tmp_path: Path, store: str, missing: str) -> None:
    path = make(tmp_path / f"{store}.sqlite", store, filled=True)
    other = next(table for table in TABLES[store] if table != missing)
    before = rows(path, store)[other]
    run(path, f"DROP TABLE {missing}")
    open_store(path, store).close()
    assert schema(path) == schema(make_complete(tmp_path / "complete", store))
    assert rows(path, store)[other] == before


@pytest.mark.parametrize("store", ["localkv", "localqueue"])
def test_missing_marker_is_written_and_other_rows_of_meta_stay(tmp_path: Path, store: str) -> None:
    path = make(tmp_path / f"{store}.sqlite", store)
    run(path, "UPDATE meta SET key = 'note', value = 'mine'")
    open_store(path, store).close()
    assert rows(path, store)["meta"] == [("format", MARKERS[store]), ("note", "mine")]


@pytest.mark.parametrize("way", ["open", "open existing", "upgrade"])
def test_table_names_in_another_case_are_accepted(tmp_path: Path, way: str) -> None:
    """SQLite ignores the case of names, also in the statements of the reference implementation."""
    script = [each.replace("EXISTS messages", "EXISTS Messages") for each in statements("transport")]
    path = run(tmp_path / "transport.sqlite", *script)
    WAYS[way](path, "transport")
    with open_store(path, "transport", create=False) as transport:
        assert transport.claim("w", 1) is None
    assert table_names(path) >= {"Messages", "groups"}


@pytest.mark.parametrize("store", STORES)
def test_store_with_additional_indexes_tables_and_meta_rows_is_accepted(tmp_path: Path, store: str) -> None:
    path = make(tmp_path / f"{store}.sqlite", store, filled=True)
    run(path, f"CREATE INDEX mine ON {TABLES[store][1]} (1)", "CREATE TABLE notes (text)", "CREATE VIEW v AS SELECT 1")
    before = rows(path, store)
    open_store(path, store).close()
    assert rows(path, store) == before
    assert {"notes", "v"} <= table_names(path)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("store", STORES)
def test_complete_store_can_be_opened_upgraded_and_stamped(tmp_path: Path, store: str, way: str) -> None:
    path = (make_complete if way == "stamp" else make)(tmp_path / f"{store}.sqlite", store)
    before = rows(path, store)
    WAYS[way](path, store)
    assert rows(path, store) == before


@pytest.mark.parametrize("store", STORES)
def test_opening_an_up_to_date_store_changes_no_table_and_no_row(tmp_path: Path, store: str) -> None:
    path = tmp_path / f"{store}.sqlite"
    open_store(path, store).close()
    with opened(path) as connection:
        for statement, values in FILLING[store]:
            connection.execute(statement, values).fetchall()
    with unchanged(tmp_path):
        for _ in range(3):
            open_store(path, store).close()
            open_store(path, store, create=False).close()


def test_store_that_was_stamped_before_its_tables_existed_is_completed(tmp_path: Path) -> None:
    """According to the version table there is nothing to upgrade."""
    path = tmp_path / "localkv.sqlite"
    run(
        path,
        "CREATE TABLE qstore_alembic_version (version_num VARCHAR(32) NOT NULL PRIMARY KEY)",
        "INSERT INTO qstore_alembic_version VALUES ('localkv.v1')",
    )
    with open_store(path, "localkv") as kv:
        assert kv.put("k", b"v")


@pytest.mark.parametrize("way", MAKING)
@pytest.mark.parametrize(
    ("store", "lost"),
    [
        ("localqueue", "DROP INDEX idx_messages_visible"),
        ("localqueue", "DROP TABLE messages"),
        ("localkv", "DROP TABLE kv"),
        ("localkv", "DELETE FROM meta"),
        ("transport", "DROP TABLE groups"),
        ("transport", "DROP TABLE group_schedule"),
        ("transport", "DROP TABLE messages"),
        ("transport", "DROP INDEX idx_messages_group"),
        ("transport", "DROP TRIGGER schedule_message_lock"),
        ("localqueue", "DROP TABLE redelivery_watermark"),
        ("localqueue", "DROP TRIGGER redeliveries_update"),
    ],
)
def test_missing_parts_of_an_up_to_date_store_are_restored(tmp_path: Path, store: str, lost: str, way: str) -> None:
    path = tmp_path / f"{store}.sqlite"
    open_store(path, store).close()
    run(path, lost, journal_mode="wal")
    WAYS[way](path, store)
    complete = make_complete(tmp_path / "complete", store)
    assert schema(path) == schema(complete)
    assert rows(path, store) == rows(complete, store)


def test_upgrade_restores_a_missing_table_of_a_mounted_store(tmp_path: Path) -> None:
    path = tmp_path / "host.sqlite"
    with host_engine(path) as engine:
        migrate.upgrade(engine, naming=MOUNTED)
        run(path, "DROP TABLE qstore_localkv_kv")
        assert migrate.check(engine, naming=MOUNTED) != ()
        migrate.upgrade(engine, naming=MOUNTED)
        assert migrate.check(engine, naming=MOUNTED) == ()
