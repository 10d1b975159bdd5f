"""Export, import and copy find the tables that later revisions add."""

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Boolean, Column, Double, Integer, LargeBinary, MetaData, Table, Text, text

from qstore import InvalidInput, LocalQueueRepository
from qstore.backends.urls import of_store
from qstore.discovery.search import open_stores
from qstore.formats import LOCALQUEUE, REVISIONS, Revision
from qstore.transfer import copy, export, import_
from tests.support.filled_stores import new_server
from tests.support.marks import on_postgresql
from tests.support.next_release import NextRelease

pytestmark = pytest.mark.slow


LIMITS = Table(
    "limits",
    MetaData(),
    Column("is_on", Boolean),
    Column("group", Text, primary_key=True),
    Column("part", Integer, primary_key=True),
    Column("rate", Double),
    Column("data", LargeBinary),
)
NOTES = Table("notes", MetaData(), Column("id", Integer, primary_key=True), Column("note", Text))

Places = Callable[[str], str]
each_database = pytest.mark.parametrize("database", ["directory", on_postgresql("server")])


@pytest.fixture
def new_place(tmp_path_factory: pytest.TempPathFactory) -> Places:
    return lambda database: new_server() if database == "server" else str(tmp_path_factory.mktemp("stores"))


def install(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Add a revision with two tables."""
    release = NextRelease(directory / "versions", monkeypatch)
    release.install()
    revision = Revision(release.id, LOCALQUEUE, (LIMITS, NOTES))
    monkeypatch.setitem(REVISIONS, "localqueue", (*REVISIONS["localqueue"][:-1], revision))


def create(place: str, *messages: str) -> str:
    with LocalQueueRepository.open(of_store(place, "localqueue")) as queue:
        for message in messages:
            queue.send(message)
    return place


def run(place: str, statement: str, **values: Any) -> list[Any]:
    with ExitStack() as closing:
        [found] = open_stores(place, closing, read_only=False)
        with found.engine.begin() as connection:
            result = connection.execute(text(found.naming.of(found.store).render(statement)), values)
            return [tuple(row) for row in result] if result.returns_rows else []


@pytest.mark.postgresql
@pytest.mark.parametrize(("start", "end"), [("directory", "server"), ("server", "directory")])
def test_the_rows_arrive_also_in_a_target_that_lacks_the_revision(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, new_place: Places, start: str, end: str
) -> None:
    older, new, file = create(new_place(end)), new_place(end), tmp_path / "export"
    with monkeypatch.context() as patch:
        install(tmp_path, patch)
        source = create(new_place(start), "one")
        limits = (
            "INSERT INTO {limits} VALUES (true, 'a', 2, 0.1, :data), (false, 'a', 1, 2, NULL), (NULL, 'B', 1, 3, NULL)"
        )
        run(source, limits, data=b"\xff")
        run(source, "INSERT INTO {notes} (note) VALUES ('first')")
        assert export(source, file) == import_(file, new) == copy(source, older) == {"localqueue": 5}
        for target in (new, older):
            assert run(target, "SELECT * FROM {limits} ORDER BY rate") == [
                (True, "a", 2, 0.1, b"\xff"),
                (False, "a", 1, 2, None),
                (None, "B", 1, 3, None),
            ]
            run(target, "INSERT INTO {notes} (note) VALUES ('second')")
            assert run(target, "SELECT * FROM {notes} ORDER BY id") == [(1, "first"), (2, "second")]
    with pytest.raises(InvalidInput, match=r"no table 'limits'\. Upgrade qstore"):
        import_(file, new_place("directory"))


@each_database
def test_a_source_that_lacks_the_revision_is_exported_without_its_tables(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, new_place: Places, database: str
) -> None:
    source, target = create(new_place(database), "one"), new_place(database)
    export(source, tmp_path / "before")
    install(tmp_path, monkeypatch)
    export(source, tmp_path / "after")
    assert (tmp_path / "after").read_bytes() == (tmp_path / "before").read_bytes()
    assert import_(tmp_path / "before", target) == {"localqueue": 1}
    assert run(target, "SELECT * FROM {notes}") == []


@each_database
def test_a_target_with_rows_in_a_later_table_is_not_empty(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, new_place: Places, database: str
) -> None:
    install(tmp_path, monkeypatch)
    source, target = create(new_place("directory"), "one", "two"), create(new_place(database))
    run(target, "INSERT INTO {notes} (note) VALUES ('mine')")
    with pytest.raises(InvalidInput, match="to be empty"):
        copy(source, target)
