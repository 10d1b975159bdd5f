"""Places that `copy` accepts: files, directories, servers, and the databases of applications."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import MetaData, create_engine, make_url

import qstore
from qstore import (
    LocalKvRepository,
    migrate,
)
from qstore.transfer import copy
from tests.support import postgres
from tests.support.filled_stores import fill, new_server, opened, rows, run_on_file

pytestmark = pytest.mark.slow


@pytest.mark.postgresql
@pytest.mark.parametrize("form", ["path", "URL object"])
def test_single_file_is_a_source_and_a_target(form: str, tmp_path: Path) -> None:
    fill(str(tmp_path / "source"))
    forms: dict[str, Any] = {"path": str, "URL object": lambda path: make_url(f"sqlite:///{path}")}
    for store in ("transport", "localkv", "localqueue"):
        server = new_server()
        source, target = tmp_path / "source" / f"{store}.sqlite", tmp_path / "target" / f"{store}.sqlite"
        assert list(copy(forms[form](source), server)) == [store]
        assert {its for its, _ in rows(server)} == {store}
        assert list(copy(server, forms[form](target))) == [store]
    assert rows(str(tmp_path / "target")) == rows(str(tmp_path / "source"))


def test_path_without_suffix_becomes_a_directory(tmp_path: Path) -> None:
    fill(str(tmp_path / "source"))
    copy(tmp_path / "source", tmp_path / "target")
    assert rows(str(tmp_path / "target")) == rows(str(tmp_path / "source"))


@pytest.mark.postgresql
def test_stores_of_several_files_are_copied_to_one_server(tmp_path: Path) -> None:
    fill(str(tmp_path))
    server = new_server()
    for store in ("localqueue", "transport", "localkv"):
        copy(tmp_path / f"{store}.sqlite", server)
    assert rows(server) == rows(str(tmp_path))


@pytest.mark.postgresql
@pytest.mark.parametrize("drivername", ["postgresql", "postgresql+psycopg"])
def test_url_of_a_server_may_omit_the_driver(drivername: str, tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path) as kv:
        kv.put("k", b"v")
    url = postgres.empty_database().set(drivername=drivername)
    assert copy(tmp_path, url) == {"localkv": 1}
    with LocalKvRepository.open(url) as kv:
        assert kv.get("k") == b"v"


def test_stores_of_an_application_are_copied_from_and_to_its_database(tmp_path: Path) -> None:
    fill(str(tmp_path / "source"))
    for name in ("shop", "other"):
        run_on_file(tmp_path / f"{name}.sqlite", "CREATE TABLE orders (id INTEGER PRIMARY KEY)")
        engine = create_engine(f"sqlite:///{tmp_path / name}.sqlite")
        migrate.upgrade(engine, naming=qstore.mount(MetaData(), prefix="shop_").naming)
        engine.dispose()
    copy(tmp_path / "source", tmp_path / "shop.sqlite")
    copy(tmp_path / "shop.sqlite", tmp_path / "other.sqlite")
    copy(tmp_path / "other.sqlite", tmp_path / "back")
    assert rows(str(tmp_path / "back")) == rows(str(tmp_path / "source"))
    with closing(sqlite3.connect(tmp_path / "other.sqlite")) as other:
        names = {name for (name,) in other.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
    assert {name for name in names if not name.startswith(("shop_", "sqlite_"))} == {"orders"}


@pytest.mark.postgresql
def test_existing_stores_without_rows_are_filled(tmp_path: Path) -> None:
    fill(str(tmp_path / "source"))
    for target in (new_server(), f"{tmp_path / 'target'}/"):
        with opened(target):
            copy(tmp_path / "source", target)
        assert rows(target) == rows(str(tmp_path / "source"))
