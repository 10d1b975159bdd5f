"""The driver for turso. It behaves like sqlite3, and its connections share one connection of turso."""

import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("turso", reason="the extra test-all contains it")


from qstore.backends.database.error_kinds import is_commit_outcome_unknown
from qstore.backends.sqlite.file_lock import is_open_in_turso
from qstore.backends.turso.connection import as_sqlite
from qstore.backends.turso.dbapi import Connection
from tests.support.processes import children
from tests.support.turso_workers import hold_open

pytestmark = pytest.mark.slow


@pytest.fixture
def connection(tmp_path: Path) -> Iterator[Connection]:
    """Open a connection to a new file with a table."""
    with closing(Connection(str(tmp_path / "file.sqlite"))) as connection:
        connection.execute("CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, value)")
        yield connection


def test_a_statement_with_returning_takes_effect_without_a_fetch(connection: Connection) -> None:
    connection.execute("INSERT INTO t (value) VALUES (1), (2) RETURNING id")
    connection.execute("UPDATE t SET value = 3 RETURNING id")
    assert connection.execute("SELECT value FROM t").fetchall() == [(3,), (3,)]
    connection.execute("DELETE FROM t WHERE id = 1 RETURNING id")
    assert connection.execute("SELECT id FROM t").fetchall() == [(2,)]


def test_row_counts_and_ids_are_the_same_as_with_sqlite3(connection: Connection, tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "other.sqlite", isolation_level=None)) as other:
        other.execute("CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, value)")
        for sql in (
            "INSERT INTO t (value) VALUES (1)",
            "INSERT INTO t (value) VALUES (1), (2), (3)",
            "UPDATE t SET value = 5 WHERE value = 1",
            "DELETE FROM t WHERE value = 3",
            "INSERT INTO t (id, value) VALUES (1, 1) ON CONFLICT (id) DO NOTHING",
            "INSERT INTO t (id, value) VALUES (1, 1) ON CONFLICT (id) DO UPDATE SET value = 9",
            "SELECT * FROM t ORDER BY id",
            "-- nothing",
        ):
            ours, theirs = connection.execute(sql), other.execute(sql)
            assert (ours.fetchall(), ours.rowcount) == (theirs.fetchall(), theirs.rowcount), sql
            if sql.startswith("INSERT") and ours.rowcount:
                assert ours.lastrowid == theirs.lastrowid


@pytest.mark.parametrize("value", [b"", b"\x00\xff", bytes(range(256)) * 300, bytearray(b"a\0"), memoryview(b"b\0")])
def test_bytes_are_returned_unchanged(connection: Connection, value: Any) -> None:
    connection.execute("INSERT INTO t (value) VALUES (?)", (value,))
    assert connection.execute("SELECT value, typeof(value) FROM t").fetchall() == [(bytes(value), "blob")]


@pytest.mark.parametrize(
    ("sql", "values", "error"),
    [
        ("SELECT :a", {}, sqlite3.ProgrammingError),
        ("SELECT ?", (), sqlite3.ProgrammingError),
        ("SELECT ?", (1, 2), sqlite3.ProgrammingError),
        ("SELECT ?", (2**63,), OverflowError),
        ("SELECT ?", (object(),), sqlite3.ProgrammingError),
        ("SELECT ?", ("\ud800",), UnicodeEncodeError),
        ("SELECT 1; SELECT 2", (), sqlite3.ProgrammingError),
        ("SELECT nothing FROM t", (), sqlite3.OperationalError),
        ("INSERT INTO t (id) VALUES (1), (1)", (), sqlite3.IntegrityError),
    ],
)
def test_invalid_statements_and_values_raise_the_same_errors_as_sqlite3(
    connection: Connection, sql: str, values: Any, error: type[Exception]
) -> None:
    with pytest.raises(error):
        connection.execute(sql, values)
    assert connection.execute("SELECT count(*) FROM t").fetchall() == [(0,)]


def test_connections_of_one_process_wait_for_each_other(tmp_path: Path, connection: Connection) -> None:
    with closing(Connection(str(tmp_path / "file.sqlite"))) as other:
        other.execute("PRAGMA busy_timeout = 50")
        connection.execute("BEGIN IMMEDIATE")
        connection.execute("INSERT INTO t (value) VALUES (1)")
        assert not other.in_transaction
        with pytest.raises(sqlite3.OperationalError) as busy:
            other.execute("SELECT * FROM t")
        assert busy.value.sqlite_errorcode == sqlite3.SQLITE_BUSY
        threading.Timer(0.2, connection.rollback).start()
        other.execute("PRAGMA busy_timeout = 5000")
        assert other.execute("SELECT * FROM t").fetchall() == []


def test_a_transaction_sees_a_schema_change_of_another_process(tmp_path: Path) -> None:
    path = tmp_path / "transport.sqlite"
    with closing(Connection(str(path))) as ours, children((hold_open, path, "turso")) as [other]:
        ours.execute("SELECT * FROM sqlite_master")
        other.wait_until_ready()
        ours.execute("BEGIN")
        assert ours.execute("SELECT count(*) FROM messages").fetchall() == [(1,)]
        ours.execute("COMMIT")
        other.go()
        other.result()


def test_a_file_is_closed_even_if_an_error_is_still_referenced(tmp_path: Path) -> None:
    """turso keeps the file open while any object, such as a traceback, refers to its connection."""
    with closing(Connection(str(tmp_path / "localkv.sqlite"))) as connection:
        with pytest.raises(sqlite3.OperationalError) as kept:
            connection.execute("SELECT * FROM nothing")
        connection.execute("CREATE TABLE t (x NOT NULL)")
        with pytest.raises(sqlite3.IntegrityError) as other:
            connection.execute("INSERT INTO t VALUES (NULL)")
    assert not is_open_in_turso(str(tmp_path / "localkv.sqlite"))
    assert kept.value.sqlite_errorcode != other.value.sqlite_errorcode


@pytest.mark.parametrize(
    ("said", "code"),
    [
        ("open: ReadOnlyFilesystem", sqlite3.SQLITE_READONLY),
        ("pwrite: ReadOnlyFilesystem", sqlite3.SQLITE_IOERR),
        ("pwritev: StorageFull", sqlite3.SQLITE_FULL),
        ("pread: Uncategorized", sqlite3.SQLITE_IOERR),
        ("sync: ReadOnlyFilesystem", sqlite3.SQLITE_IOERR_FSYNC),
        ("sync: StorageFull", sqlite3.SQLITE_IOERR_FSYNC),
    ],
)
def test_disk_errors_have_the_codes_of_sqlite(said: str, code: int) -> None:
    """After a failed sync or write, the data may be on the disk. This is not the case if the disk is full."""
    error = type("IoError", (Exception,), {"__module__": "turso"})  # the class cannot be imported from turso
    with pytest.raises(sqlite3.OperationalError, match=said) as caught, as_sqlite():
        raise error(said)
    assert caught.value.sqlite_errorcode == code
    assert is_commit_outcome_unknown(caught.value) == (code & 0xFF == sqlite3.SQLITE_IOERR)


@pytest.mark.parametrize(
    ("sql", "changed"),
    [
        ("UPDATE t SET value = 2", 2),
        ("UPDATE t SET value = 2 WHERE id = 9", 0),
        ("WITH new AS (SELECT 3) INSERT INTO t (value) SELECT * FROM new RETURNING id", 1),
        ("/* only the trigger writes */ DELETE FROM t WHERE id = 1", 1),
        ("CREATE TABLE copied AS SELECT * FROM t", 0),
    ],
)
def test_total_changes_counts_the_same_rows_as_sqlite3(connection: Connection, sql: str, changed: int) -> None:
    connection.execute("INSERT INTO t (value) VALUES (1), (1)")
    connection.execute(
        "CREATE TRIGGER keep BEFORE DELETE ON t"
        " BEGIN UPDATE t SET value = 0 WHERE id = old.id; SELECT RAISE(IGNORE); END"
    )
    before = connection.total_changes
    connection.execute(sql)
    assert connection.total_changes - before == changed


def test_total_changes_leaves_out_other_connections(connection: Connection, tmp_path: Path) -> None:
    with closing(Connection(str(tmp_path / "file.sqlite"))) as other:
        other.execute("INSERT INTO t (value) VALUES (1)")
    connection.executemany("INSERT INTO t (value) VALUES (?)", [(2,), (3,)])
    assert connection.total_changes == 2


def test_total_changes_grows_if_a_failed_statement_keeps_a_row(connection: Connection) -> None:
    connection.execute("BEGIN")
    with pytest.raises(sqlite3.IntegrityError):
        connection.execute("INSERT OR FAIL INTO t (id) VALUES (1), (1)")
    assert connection.total_changes == 1


def test_a_transaction_blocks_nobody_before_its_first_statement(connection: Connection, tmp_path: Path) -> None:
    connection.execute("BEGIN")
    assert connection.in_transaction
    with closing(Connection(str(tmp_path / "file.sqlite"))) as other:
        other.execute("PRAGMA busy_timeout = 0")
        other.execute("INSERT INTO t (value) VALUES (1)")
    connection.execute("DELETE FROM t")
    connection.rollback()
    assert connection.execute("SELECT value FROM t").fetchall() == [(1,)]
