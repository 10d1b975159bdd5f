"""`migrate.sql` prints a script that creates the same schema as an upgrade."""

import re
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from qstore import NATIVE, InvalidInput, Naming, migrate
from tests.support.backends import MOUNTED
from tests.support.file_state import dump, opened
from tests.support.opening import host_engine, open_store, qstore_engine
from tests.support.reference_files import NEWEST, STORES


def scripted(path: Path, script: str) -> Path:
    with opened(path) as connection:
        connection.executescript(script)
    return path


def normalized_dump(path: Path) -> list[str]:
    """Return the dump without differences that have no effect.

    Alembic's DDL has other white space than `formats`. A last id of 0 is the same as none.
    """
    unused_id = re.compile(r"INSERT INTO \"sqlite_sequence\" VALUES\('\w+',0\);")
    return [" ".join(line.split()) for line in dump(path) if not unused_id.fullmatch(line)]


@pytest.mark.parametrize("store", STORES)
def test_script_of_a_native_store_creates_the_same_schema_as_upgrade(tmp_path: Path, store: str) -> None:
    assert "activity" not in migrate.sql(stores=[store])
    stores = [store] if store == "localkv" else [store, "activity"]
    path = scripted(tmp_path / f"{store}.sqlite", migrate.sql(naming=NATIVE, stores=stores))
    with host_engine(tmp_path / "upgraded") as engine:
        migrate.upgrade(engine, stores=[store])
    assert normalized_dump(path) == normalized_dump(tmp_path / "upgraded")
    with qstore_engine(path) as engine:
        assert migrate.check(engine) == ()
        migrate.upgrade(engine)
    with closing(open_store(path, store, create=False)):
        assert normalized_dump(path) == normalized_dump(tmp_path / "upgraded")


@pytest.mark.parametrize("naming", [MOUNTED, Naming("Other_1")], ids=str)
def test_script_of_mounted_stores_creates_the_same_schema_as_upgrade(tmp_path: Path, naming: Naming) -> None:
    path = scripted(tmp_path / "scripted", migrate.sql("sqlite", naming=naming))
    with host_engine(tmp_path / "upgraded") as engine:
        migrate.upgrade(engine, naming=naming)
    assert normalized_dump(path) == normalized_dump(tmp_path / "upgraded")


def test_script_of_chosen_stores_creates_only_those(tmp_path: Path) -> None:
    path = scripted(tmp_path / "scripted", migrate.sql(naming=MOUNTED, stores=["localqueue", "transport"]))
    with host_engine(path) as engine:
        assert migrate.current(engine, naming=MOUNTED) == (NEWEST["localqueue"], NEWEST["transport"])
        assert migrate.check(engine, naming=MOUNTED, stores=["localqueue", "transport"]) == ()


def test_script_runs_in_one_transaction() -> None:
    lines = migrate.sql(naming=MOUNTED).split("\n")
    said = [line for line in lines if line in ("BEGIN;", "BEGIN IMMEDIATE;", "COMMIT;")]
    assert said in (["BEGIN;", "COMMIT;"], ["BEGIN IMMEDIATE;", "COMMIT;"])


@pytest.mark.parametrize("stores", [None, ["localkv", "localqueue"], []])
def test_script_for_a_native_file_needs_exactly_one_store(stores: Any) -> None:
    with pytest.raises(InvalidInput, match="one of transport, localkv, localqueue") as refused:
        migrate.sql(naming=NATIVE, stores=stores)
    assert refused.value.field == "stores"


@pytest.mark.parametrize("dialect", ["oracle", "", "SQLite"])
def test_unknown_dialect_is_refused_by_name(dialect: str) -> None:
    with pytest.raises(InvalidInput, match="sqlite") as refused:
        migrate.sql(dialect, naming=MOUNTED)
    assert refused.value.field == "dialect"
