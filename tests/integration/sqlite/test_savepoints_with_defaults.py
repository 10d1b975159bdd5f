"""A write in a savepoint that has begun the transaction, with the default settings of Python's sqlite3 driver."""

import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from threading import Timer
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, event

from qstore import LocalKvRepository, StoreBusy, doctor, open_engine
from tests.support.situations import (
    autocommit_engine,
    disposed,
    host_engine,
    new_store,
    plain,
    recipe_engine,
    write_lock_held,
)

OTHER_WRITE = "INSERT INTO kv (key, value) VALUES ('other', x'')"


@pytest.fixture(params=["wal", "delete"])
def path(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    path = new_store(tmp_path, "localkv")
    with plain(path) as connection:
        connection.execute(f"PRAGMA journal_mode = {request.param}")
    return path


@pytest.fixture
def connection(path: Path) -> Iterator[Connection]:
    with disposed(host_engine(path)) as engine, engine.connect() as connection:
        yield connection


def keys(path: Path) -> list[str]:
    with plain(path) as look:
        return [key for (key,) in look.execute("SELECT key FROM kv ORDER BY key")]


def test_each_savepoint_can_still_be_rolled_back_by_itself(path: Path, connection: Connection) -> None:
    kv = LocalKvRepository(connection)
    with connection.begin_nested():
        with connection.begin_nested() as inner:
            kv.put("undone", b"")
            inner.rollback()
        kv.put("kept", b"")
    assert keys(path) == []
    connection.commit()
    assert keys(path) == ["kept"]


def test_the_write_waits_for_another_writer_if_nothing_was_read(path: Path, connection: Connection) -> None:
    other = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    other.execute("BEGIN IMMEDIATE")
    other.execute(OTHER_WRITE)
    (commit := Timer(0.1, other.commit)).start()
    with connection.begin_nested():
        LocalKvRepository(connection).put("undone", b"")
    connection.rollback()
    commit.join()
    other.close()
    assert keys(path) == ["other"]


def test_a_write_that_is_repeated_after_store_busy_follows_the_transaction(path: Path, connection: Connection) -> None:
    kv = LocalKvRepository(connection)
    connection.exec_driver_sql("PRAGMA busy_timeout = 0")
    with write_lock_held(path), pytest.raises(StoreBusy):
        kv.put("undone", b"")
    with connection.begin_nested():
        with write_lock_held(path), pytest.raises(StoreBusy):
            kv.put("undone", b"")
        kv.put("undone", b"")
    connection.rollback()
    assert keys(path) == []


@pytest.mark.parametrize("path", ["wal"], indirect=True)
def test_an_outdated_read_in_the_savepoint_raises_store_busy(path: Path, connection: Connection) -> None:
    with connection.begin_nested(), plain(path) as other:
        connection.exec_driver_sql("SELECT * FROM kv").all()
        other.execute(OTHER_WRITE)
        with pytest.raises(StoreBusy):
            LocalKvRepository(connection).put("refused", b"")
    connection.commit()
    assert keys(path) == ["other"]


def test_a_commit_of_another_writer_while_the_savepoints_are_reopened_raises_store_busy(
    path: Path, connection: Connection
) -> None:
    @event.listens_for(connection, "before_cursor_execute")
    def write_first(_connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
        if statement == "BEGIN IMMEDIATE":
            with plain(path) as other:
                other.execute(OTHER_WRITE)

    with connection.begin_nested():
        connection.exec_driver_sql("SELECT * FROM kv").all()
        with pytest.raises(StoreBusy, match="since the savepoint began"):
            LocalKvRepository(connection).put("refused", b"")
    connection.commit()
    assert keys(path) == ["other"]


def test_a_write_to_an_attached_database_is_not_committed_early(path: Path, connection: Connection) -> None:
    connection.exec_driver_sql("ATTACH ? AS second", (str(path.with_name("second.sqlite")),))
    connection.exec_driver_sql("CREATE TABLE second.orders (id)")
    with connection.begin_nested() as savepoint:
        connection.exec_driver_sql("INSERT INTO orders VALUES (1)")
        LocalKvRepository(connection).put("undone", b"")
        savepoint.rollback()
    connection.commit()
    assert (connection.exec_driver_sql("SELECT * FROM orders").all(), keys(path)) == ([], [])


@pytest.mark.parametrize("create", [host_engine, recipe_engine, autocommit_engine, open_engine])
def test_doctor_names_the_begin_recipe_to_an_engine_that_lacks_it(
    create: Callable[[Path], Engine], tmp_path: Path
) -> None:
    with disposed(create(new_store(tmp_path, "localkv"))) as engine:
        found = [
            (each.severity, "BEGIN recipe" in each.sentence) for each in doctor(engine) if each.kind == "savepoints"
        ]
    assert found == ([("hint", True)] if create is host_engine else [])
