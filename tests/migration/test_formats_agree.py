"""The reference implementation, the mapped classes, the revisions and `open` create the same schema."""

import re
import sqlite3
from collections.abc import Callable
from pathlib import Path

import pytest

from qstore import migrate
from qstore.formats import FORMATS
from qstore.formats.naming import NATIVE
from tests.migration.native_metadata import METADATA
from tests.support.backends import MOUNTED
from tests.support.file_state import Schema, opened, schema, table_names
from tests.support.opening import host_engine, open_store, qstore_engine
from tests.support.reference_files import (
    ACTIVITY_TABLES,
    IN_FILE,
    MARKERS,
    SIDE_TABLES,
    STORES,
    TABLES,
    create_statements,
    make,
    make_complete,
    run,
    statements,
)

pytestmark = pytest.mark.slow


def revisions_on_host_engine(path: Path, store: str) -> None:
    with host_engine(path) as engine:
        migrate.upgrade(engine, stores=[store])


def revisions_on_qstore_engine(path: Path, store: str) -> None:
    with qstore_engine(path) as engine:
        migrate.upgrade(engine, stores=[store])


def opening(path: Path, store: str) -> None:
    open_store(path, store).close()


MAKERS: list[Callable[[Path, str], None]] = [
    revisions_on_host_engine,
    revisions_on_qstore_engine,
    opening,
]


def created(path: Path) -> list[str]:
    """Return the CREATE statements in a file, as SQLite stores them."""
    with opened(path) as connection:
        rows = connection.execute(
            "SELECT sql FROM sqlite_master WHERE sql IS NOT NULL AND tbl_name NOT LIKE '%alembic_version'"
            " AND name != 'sqlite_sequence' ORDER BY rowid"
        ).fetchall()
    return [str(sql) for (sql,) in rows]


def test_golden_text_has_every_table_of_the_reference_implementation() -> None:
    found = {store: len(statements(store)) for store in STORES}
    assert found == {"transport": 2, "localkv": 3, "localqueue": 4}


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("made", MAKERS, ids=lambda made: str(made.__name__))
def test_columns_defaults_and_indexes_equal_those_of_the_reference_implementation(
    tmp_path: Path, store: str, made: Callable[[Path, str], None]
) -> None:
    expected = schema(make_complete(tmp_path / "complete.sqlite", store))
    assert set(expected) - {"sqlite_sequence"} == {*TABLES[store], *SIDE_TABLES[store], *ACTIVITY_TABLES[store]}
    for table, description in schema(make(tmp_path / "reference.sqlite", store)).items():
        assert expected[table]["columns"] == description["columns"]
    made(tmp_path / "made.sqlite", store)
    assert schema(tmp_path / "made.sqlite") == expected


@pytest.mark.parametrize("store", STORES)
def test_mapped_classes_have_the_columns_of_the_reference_tables(tmp_path: Path, store: str) -> None:
    with host_engine(tmp_path / "models.sqlite") as engine:
        METADATA[store].create_all(engine)
    found, expected = (
        schema(tmp_path / "models.sqlite"),
        schema(make_complete(tmp_path / "complete", store, activity=False)),
    )
    assert set(found) == set(expected)
    for table, description in expected.items():
        same_type = [
            tuple("INTEGER" if each == "INT" else each for each in column) for column in description["columns"]
        ]
        assert found[table]["columns"] == same_type


@pytest.mark.parametrize(
    ("change", "subject"),
    [
        (("expires_at INTEGER", "expires_at INT"), "columns"),
        (("value BLOB NOT NULL", "value BLOB"), "columns"),
        (("value BLOB NOT NULL", "value BLOB NOT NULL DEFAULT x''"), "columns"),
        (("key TEXT PRIMARY KEY,\nvalue BLOB", "key TEXT COLLATE NOCASE PRIMARY KEY,\nvalue BLOB"), "index columns"),
        (("no expiry\n)", "no expiry\n) WITHOUT ROWID"), "kind"),
    ],
)
def test_comparison_detects_a_schema_with_one_difference(tmp_path: Path, change: tuple[str, str], subject: str) -> None:
    if subject == "kind" and sqlite3.sqlite_version_info < (3, 37):
        pytest.skip("PRAGMA table_list needs SQLite 3.37")
    expected = schema(make(tmp_path / "reference.sqlite", "localkv"))
    changed = [each.replace(*change) for each in statements("localkv")]
    assert changed != statements("localkv")
    found: Schema = schema(run(tmp_path / "other.sqlite", *changed))
    assert found["kv"][subject] != expected["kv"][subject]


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("made", MAKERS, ids=lambda made: str(made.__name__))
def test_create_statements_equal_the_golden_text(tmp_path: Path, store: str, made: Callable[[Path, str], None]) -> None:
    assert created(make(tmp_path / "reference.sqlite", store)) == create_statements(store)
    made(tmp_path / "made.sqlite", store)
    found = created(tmp_path / "made.sqlite")
    assert found[: len(create_statements(store))] == create_statements(store)
    assert found == created(make_complete(tmp_path / "complete.sqlite", store))


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("made", MAKERS, ids=lambda made: str(made.__name__))
def test_marker_is_the_only_row_and_equals_the_reference(
    tmp_path: Path, store: str, made: Callable[[Path, str], None]
) -> None:
    path = tmp_path / "made.sqlite"
    made(path, store)
    with opened(path) as connection:
        if "meta" in TABLES[store]:
            assert connection.execute("SELECT * FROM meta").fetchall() == [("format", MARKERS[store])]
        for table in set(TABLES[store]) - {"meta"}:
            assert connection.execute(f"SELECT count(*) FROM {table}").fetchall() == [(0,)]


@pytest.mark.parametrize("store", STORES)
def test_native_file_has_only_the_reference_tables_side_tables_and_version_table(tmp_path: Path, store: str) -> None:
    path = tmp_path / "made.sqlite"
    opening(path, store)
    assert table_names(path) == {*TABLES[store], *SIDE_TABLES[store], *ACTIVITY_TABLES[store], "qstore_alembic_version"}
    with opened(path) as connection:
        assert sorted(connection.execute("SELECT * FROM qstore_alembic_version")) == [(id,) for id in IN_FILE[store]]


@pytest.mark.parametrize("store", STORES)
def test_format_lists_everything_that_it_creates(tmp_path: Path, store: str) -> None:
    fmt, path = FORMATS[store], make_complete(tmp_path / "complete", store, activity=False)
    assert fmt.marker == MARKERS[store]
    assert fmt.tables == TABLES[store]
    found = schema(path)
    for table, columns in {**fmt.columns, **fmt.schemas["sqlite"].extra_columns}.items():
        assert [column[1] for column in found[table]["columns"]] == list(columns)
    with opened(path) as connection:
        objects = connection.execute(
            "SELECT lower(name), lower(tbl_name) FROM sqlite_master WHERE name NOT LIKE 'sqlite_%'"
        ).fetchall()
    assert fmt.schemas["sqlite"].objects(NATIVE.of(store)) == set(objects)


@pytest.mark.parametrize("store", STORES)
def test_mounted_tables_differ_from_the_reference_only_in_their_names(tmp_path: Path, store: str) -> None:
    native = schema(make_complete(tmp_path / "complete.sqlite", store))
    with host_engine(tmp_path / "host.sqlite") as engine:
        migrate.upgrade(engine, naming=MOUNTED, stores=[store])
    mounted = schema(tmp_path / "host.sqlite")
    prefix = f"qstore_{store}_"
    assert set(mounted) - {"sqlite_sequence"} == {prefix + table for table in (*TABLES[store], *SIDE_TABLES[store])}
    for table in (*TABLES[store], *SIDE_TABLES[store]):
        described = repr(mounted[prefix + table]).replace(f"sqlite_autoindex_{prefix}", "sqlite_autoindex_")
        assert described.replace(prefix, "") == repr(native[table])


def test_mounted_create_statements_differ_from_the_reference_only_in_their_names(tmp_path: Path) -> None:
    with host_engine(tmp_path / "host.sqlite") as engine:
        migrate.upgrade(engine, naming=MOUNTED)
    expected = [mounted_text(store, text) for store in STORES for text in create_statements(store)]
    for store in STORES:
        added = created(make_complete(tmp_path / store, store, activity=False))[len(create_statements(store)) :]
        expected += [mounted_extra(store, text) for text in added]
    assert sorted(created(tmp_path / "host.sqlite")) == sorted(expected)


def mounted_text(store: str, text: str) -> str:
    names = r"(?<=^CREATE TABLE )\w+|(?<=^CREATE INDEX )\w+|(?<=visible ON )\w+"
    return re.sub(names, lambda name: f'"qstore_{store}_{name[0]}"', text)


def mounted_extra(store: str, text: str) -> str:
    """Constraints keep their names, because SQLite resolves them within the table."""
    tables = r"schedule_\w+|group_schedule|messages|groups|redeliver\w+|given_back|dead_letters"
    names = rf"(?<!CONSTRAINT )\b(?:idx_\w+|{tables})\b"
    return re.sub(names, lambda name: f'"qstore_{store}_{name[0]}"', text)
