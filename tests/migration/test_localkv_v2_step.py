"""The revision `localkv.v2` keeps every row, and what an application has added to the table."""

import sqlite3
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from sqlalchemy import Engine, MetaData, inspect

from qstore import FormatError, migrate
from tests.migration.key_versions import V1, V2, assert_format, fill, rows, run
from tests.support.backends import MOUNTED
from tests.support.file_state import opened
from tests.support.host_revisions import Revisions, run_script
from tests.support.opening import host_engine

TRIGGER = "CREATE TRIGGER \"a log\" AFTER DELETE ON {kv} BEGIN INSERT INTO log VALUES (':gone ' || old.key); END"
REFERRING = ("CREATE TABLE notes (key REFERENCES {kv} (key) ON DELETE CASCADE)", "INSERT INTO notes VALUES ('a')")


@pytest.fixture
def on_sqlite(tmp_path: Path) -> Iterator[Engine]:
    with host_engine(tmp_path / "host.sqlite") as engine:
        migrate.upgrade(engine, naming=MOUNTED, stores=["localkv"])
        fill(engine)
        yield engine


@pytest.fixture
def revisions(tmp_path: Path) -> Revisions:
    """The revisions of an application that converts its localkv."""
    revisions = Revisions(tmp_path / "revisions", MetaData())
    revisions.write(f"op.upgrade_qstore({V2!r})", f"op.downgrade_qstore({V2!r})")
    return revisions


@pytest.mark.parametrize("way", ["migrate", "script"])
def test_a_store_goes_to_v2_and_back(empty_engine: Engine, revisions: Revisions, way: str) -> None:
    migrate.upgrade(empty_engine, naming=MOUNTED)
    before, tables = fill(empty_engine), {*inspect(empty_engine).get_table_names(), "alembic_version"}
    for marker, change in ((V2, migrate.upgrade), (V1, migrate.downgrade)):
        if way == "script":
            run_script(empty_engine, revisions.sql(empty_engine.name, down=marker == V1))
        else:
            change(empty_engine, naming=MOUNTED, to=marker)
        assert_format(empty_engine, marker)
        assert rows(empty_engine) == before
        assert marker in migrate.current(empty_engine, naming=MOUNTED)
        assert migrate.check(empty_engine, naming=MOUNTED) == ()
        assert set(inspect(empty_engine).get_table_names()) <= tables


def test_the_step_can_run_again_also_after_its_downgrade(empty_engine: Engine, revisions: Revisions) -> None:
    migrate.upgrade(empty_engine, naming=MOUNTED, stores=["localkv"])
    fill(empty_engine)
    migrate.upgrade(empty_engine, naming=MOUNTED, to=V2)
    before = run(empty_engine, "SELECT * FROM {kv} ORDER BY key")
    revisions.upgrade(empty_engine)
    assert run(empty_engine, "SELECT * FROM {kv} ORDER BY key") == before
    revisions.downgrade(empty_engine)
    assert V1 in migrate.current(empty_engine, naming=MOUNTED)
    migrate.upgrade(empty_engine, naming=MOUNTED, to=V2)
    assert run(empty_engine, "SELECT count(version) FROM {kv}") == [(len(before),)]


def test_odd_rows_of_other_programs_stay_as_they_are(on_sqlite: Engine) -> None:
    run(
        on_sqlite,
        "INSERT INTO {kv} VALUES (CAST(x'ff' AS TEXT), CAST(x'fe' AS TEXT), 1.5), (x'00', 7, 'soon'), (NULL, '007', 0)",
        "DELETE FROM {kv} WHERE key = 'b'",
    )
    exactly = "SELECT rowid, hex(key), typeof(key), hex(value), typeof(value), quote(expires_at) FROM {kv}"
    before = run(on_sqlite, exactly)
    migrate.upgrade(on_sqlite, naming=MOUNTED, to=V2)
    assert_format(on_sqlite, V2)
    assert run(on_sqlite, exactly) == before


def test_indexes_triggers_views_and_foreign_keys_of_an_application_stay(on_sqlite: Engine) -> None:
    view, index = "CREATE VIEW keys AS SELECT key FROM {kv}", "CREATE INDEX by_value ON {kv} (value)"
    run(on_sqlite, "CREATE TABLE log (line)", TRIGGER, view, index, *REFERRING)
    migrate.upgrade(on_sqlite, naming=MOUNTED, to=V2)
    run(on_sqlite, "DELETE FROM {kv} WHERE key = 'b'")
    migrate.downgrade(on_sqlite, naming=MOUNTED, to=V1)
    assert run(on_sqlite, "SELECT * FROM log") == [(":gone b",)]
    assert run(on_sqlite, "SELECT key FROM keys JOIN notes USING (key)") == [("a",)]
    assert run(on_sqlite, "SELECT key FROM {kv} INDEXED BY by_value WHERE value = 'one'") == [("a",)]


def test_several_triggers_of_an_application_stay_and_do_not_fire_during_the_upgrade(on_sqlite: Engine) -> None:
    on_insert = "CREATE TRIGGER added AFTER INSERT ON {kv} BEGIN INSERT INTO log VALUES ('added ' || new.key); END"
    run(on_sqlite, "CREATE TABLE log (line)", TRIGGER, on_insert)
    migrate.upgrade(on_sqlite, naming=MOUNTED, to=V2)
    assert run(on_sqlite, "SELECT * FROM log") == []
    run(on_sqlite, "DELETE FROM {kv} WHERE key = 'b'")
    run(on_sqlite, "INSERT INTO {kv} (key, value, version) VALUES ('new', 'value', 'first')")
    assert run(on_sqlite, "SELECT * FROM log") == [(":gone b",), ("added new",)]


def test_an_enforced_foreign_key_is_refused(on_sqlite: Engine) -> None:
    run(on_sqlite, "PRAGMA foreign_keys = ON", *REFERRING)
    with pytest.raises(FormatError, match=r"foreign_keys = OFF.*foreign keys of notes"):
        migrate.upgrade(on_sqlite, naming=MOUNTED, to=V2)
    assert_format(on_sqlite, V1)
    assert run(on_sqlite, "SELECT * FROM notes") == [("a",)]


@pytest.mark.parametrize("added", [("CREATE TABLE log (line)", TRIGGER), REFERRING], ids=["trigger", "foreign key"])
def test_a_script_changes_no_row_if_an_application_depends_on_them(
    on_sqlite: Engine, revisions: Revisions, added: tuple[str, ...]
) -> None:
    run(on_sqlite, *added)
    before, script = rows(on_sqlite), revisions.sql("sqlite")
    with opened(Path(str(on_sqlite.url.database))) as connection:
        connection.execute("PRAGMA foreign_keys = ON")
        with pytest.raises(sqlite3.IntegrityError, match="upgrade it without --sql"):
            connection.executescript(script)
        connection.rollback()
        for statement in script.split(";\n"):  # as the sqlite3 shell, which goes on after an error
            with suppress(sqlite3.Error):
                connection.execute(statement)
    assert_format(on_sqlite, V1)
    assert rows(on_sqlite) == before


@pytest.mark.postgresql
def test_an_older_snapshot_on_postgresql_still_sees_the_keys(engine: Engine) -> None:
    migrate.upgrade(engine, stores=["localkv"])
    before = fill(engine)
    with engine.connect().execution_options(isolation_level="REPEATABLE READ") as reader:
        reader.exec_driver_sql("SELECT 1")
        migrate.upgrade(engine, to=V2)
        assert reader.exec_driver_sql("SELECT count(*) FROM qstore_localkv_kv").scalar() == len(before)
