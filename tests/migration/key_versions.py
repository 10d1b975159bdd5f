"""Files and checks for the tests of `localkv.v2`."""

from pathlib import Path
from typing import Any
from uuid import RFC_4122, UUID

from sqlalchemy import Engine, inspect

from qstore import Naming
from tests.support.backends import MOUNTED
from tests.support.file_state import opened

__all__ = ["V1", "V2", "assert_format", "file_of_another_program", "fill", "rows", "run"]

V1, V2 = "localkv.v1", "localkv.v2"


def run(engine: Engine, *statements: str, naming: Naming = MOUNTED) -> list[tuple[Any, ...]]:
    """Run statements with names such as `{kv}`, and return the rows of the last one."""
    with engine.begin() as connection:
        results = [connection.exec_driver_sql(naming.of("localkv").render(each)) for each in statements]
        return [tuple(row) for row in results[-1]] if results[-1].returns_rows else []


def fill(engine: Engine) -> list[tuple[Any, ...]]:
    """Add keys to a store in `localkv.v1`, of which one has expired, and return them."""
    run(engine, "INSERT INTO {kv} VALUES ('a', 'one', NULL), ('b', '', 1), ('c', 'three', 99999999999999)")
    return rows(engine)


def rows(engine: Engine) -> list[tuple[Any, ...]]:
    """Return the columns that both formats have."""
    return run(engine, "SELECT key, value, expires_at FROM {kv} ORDER BY key")


def assert_format(engine: Engine, marker: str, naming: Naming = MOUNTED) -> None:
    """Check the marker, the definition of the column `version`, and that each key has a UUID4 of its own."""
    assert run(engine, "SELECT value FROM {meta}", naming=naming) == [(marker,)]
    added = inspect(engine).get_columns(naming.name("localkv", "kv"))[3:]
    found = [(each["name"], str(each["type"]), each["nullable"], each["default"]) for each in added]
    assert found == ([("version", "TEXT", False, None)] if marker == V2 else [])
    if marker == V2:
        versions = [version for (version,) in run(engine, "SELECT version FROM {kv}", naming=naming)]
        assert len(set(versions)) == len(versions)
        for version in versions:
            assert (UUID(version).hex, UUID(version).variant, UUID(version).version) == (version, RFC_4122, 4)


def file_of_another_program(directory: Path, marker: str) -> Path:
    """Create a file with one key, and without a version table."""
    column, version = (", version TEXT NOT NULL", f", '{UUID(int=1, version=4).hex}'") if marker == V2 else ("", "")
    with opened(path := directory / "localkv.sqlite") as connection:
        connection.executescript(f"""
            CREATE TABLE meta ("key" TEXT PRIMARY KEY, value TEXT NOT NULL);
            CREATE TABLE kv ("key" TEXT PRIMARY KEY, value BLOB NOT NULL, expires_at INTEGER{column});
            INSERT INTO meta VALUES ('format', '{marker}');
            INSERT INTO kv VALUES ('a', x'31', NULL{version})""")
    return path
