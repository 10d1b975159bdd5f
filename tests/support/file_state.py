"""Reads what is on disk: the bytes of a directory, and a database's schema as SQLite reports it."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

__all__ = ["Schema", "bytes_of", "dump", "journal_mode", "opened", "schema", "table_names", "unchanged"]

Schema = dict[str, dict[str, list[tuple[Any, ...]]]]


def bytes_of(directory: Path) -> dict[str, bytes | None]:
    """Return the content of each file below a directory. The content of a directory is None."""
    return {
        str(path.relative_to(directory)): path.read_bytes() if path.is_file() else None
        for path in sorted(directory.rglob("*"))
    }


@contextmanager
def unchanged(directory: Path, *, except_for: str = "") -> Iterator[None]:
    """Fail if a file below the directory is created, deleted or changed. `except_for`: the name of one file."""
    before = bytes_of(directory)
    yield
    after = bytes_of(directory)
    before.pop(except_for, None)
    after.pop(except_for, None)
    assert list(after) == list(before)
    assert [name for name in before if after[name] != before[name]] == []


@contextmanager
def opened(path: Path) -> Iterator[sqlite3.Connection]:
    """Open a connection with the standard library's driver, in autocommit mode."""
    with closing(sqlite3.connect(path, timeout=5, isolation_level=None)) as connection:
        yield connection


def table_names(path: Path) -> set[str]:
    """Return the names of all tables and views, except SQLite's own."""
    with opened(path) as connection:
        found = connection.execute("SELECT name FROM sqlite_master WHERE type IN ('table', 'view')").fetchall()
    return {str(name) for (name,) in found if not name.startswith("sqlite_")}


def journal_mode(path: Path) -> str:
    """Return the file's journal mode."""
    with opened(path) as connection:
        return str(connection.execute("PRAGMA journal_mode").fetchone()[0])


def schema(path: Path) -> Schema:
    """Return the columns, defaults, keys and indexes of each table, without the version table."""
    with opened(path) as connection:

        def ask(query: str) -> list[tuple[Any, ...]]:
            return connection.execute(query).fetchall()

        return {
            name: {
                "columns": ask(f'PRAGMA table_xinfo("{name}")'),
                "indexes": sorted(each[1:] for each in ask(f'PRAGMA index_list("{name}")')),
                "index columns": [
                    (index, *column)
                    for index in sorted(each[1] for each in ask(f'PRAGMA index_list("{name}")'))
                    for column in ask(f'PRAGMA index_xinfo("{index}")')
                ],
                "foreign keys": ask(f'PRAGMA foreign_key_list("{name}")'),
                "kind": [each[2:] for each in ask("PRAGMA table_list") if each[:2] == ("main", name)],
                "objects": ask(
                    f"SELECT type, name, tbl_name FROM sqlite_master WHERE tbl_name = '{name}' ORDER BY 1, 2"
                ),
            }
            for (name,) in ask("SELECT name FROM sqlite_master WHERE type IN ('table', 'view') ORDER BY name")
            if not name.endswith("alembic_version")
        }


def dump(path: Path) -> list[str]:
    """Return the content of a database as an SQL script."""
    with opened(path) as connection:
        return list(connection.iterdump())
