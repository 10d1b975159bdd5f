"""Common situations for the tests: locked files, engines of applications, and separate programs."""

import os
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, create_engine, event

from qstore import LocalKvRepository, LocalQueueRepository, TransportRepository, open_engine
from tests.support.programs import run

ROOT = Path(__file__).parents[2]

STORES = {"transport": TransportRepository, "localkv": LocalKvRepository, "localqueue": LocalQueueRepository}


def new_store(directory: Path, store: str) -> Path:
    """Create a new store and return the path of its file. No connection to it is open."""
    path = directory / f"{store}.sqlite"
    kind: Any = STORES[store]
    kind.open(path if store == "transport" else directory).close()
    return path


def plain(path: Path, timeout: float = 0, uri: str = "") -> closing[sqlite3.Connection]:
    """Open a connection of the standard library's driver in autocommit mode."""
    target = f"file:{path}?{uri}" if uri else str(path)
    return closing(sqlite3.connect(target, timeout=timeout, isolation_level=None, uri=bool(uri)))


@contextmanager
def write_lock_held(path: Path) -> Iterator[None]:
    """Hold the write lock with another connection."""
    with plain(path) as holder:
        holder.execute("BEGIN IMMEDIATE")
        yield
        holder.execute("ROLLBACK")


@contextmanager
def reader_open(path: Path) -> Iterator[sqlite3.Connection]:
    """Keep a read transaction open in another connection."""
    with plain(path) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT count(*) FROM sqlite_master").fetchall()
        yield reader
        reader.execute("ROLLBACK")


def on_each_connection(engine: Engine, act: Callable[[sqlite3.Connection], object]) -> None:
    """Call a function for each new connection of an engine and of its stores."""
    event.listen(engine, "connect", lambda connection, _record: act(connection))
    file: Any = engine.get_execution_options().get("qstore_file")
    if file is None:
        return
    connect = file.connect

    def connected(**arguments: Any) -> Any:
        connection = connect(**arguments)
        act(connection)
        return connection

    file.connect = connected


def waiting_at_most(engine: Engine, milliseconds: int) -> Engine:
    """Set the lock timeout of an engine and its stores."""
    file: Any = engine.get_execution_options().get("qstore_file")
    if file is not None:
        file.busy_timeout = milliseconds / 1000
    pragma = f"PRAGMA busy_timeout = {milliseconds}"
    event.listen(engine, "connect", lambda connection, _record: connection.cursor().execute(pragma))
    return engine


def host_engine(path: Path, **arguments: Any) -> Engine:
    """Create an engine with SQLAlchemy's defaults, as an application does."""
    return create_engine(f"sqlite:///{path}", **arguments)


def recipe_engine(path: Path, begin: str = "BEGIN") -> Engine:
    """Create an engine with the BEGIN recipe from SQLAlchemy's documentation of SQLite."""
    engine = host_engine(path)
    on_each_connection(engine, lambda connection: setattr(connection, "isolation_level", None))

    def begun(connection: Connection) -> None:
        connection.exec_driver_sql(begin)

    event.listen(engine, "begin", begun)
    return engine


def autocommit_engine(path: Path) -> Engine:
    """Create an engine that commits each statement."""
    return host_engine(path, isolation_level="AUTOCOMMIT")


@contextmanager
def disposed(engine: Engine) -> Iterator[Engine]:
    """Dispose the engine at the end."""
    try:
        yield engine
    finally:
        engine.dispose()


ENGINES: dict[str, Callable[[Path], Engine]] = {
    "opened": open_engine,
    "host": host_engine,
    "recipe": recipe_engine,
    "autocommit": autocommit_engine,
}


@contextmanager
def mounted_disk(directory: Path, size: str) -> Iterator[Path]:
    """Mount a new disk on a directory. Skips the test if this is not possible.

    The size has the format of the `mount` command.
    """
    directory.mkdir()
    if sys.platform != "linux" or os.geteuid() != 0:
        pytest.skip("only root on Linux can mount a small disk")
    mount = ["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", str(directory)]
    mounted = subprocess.run(mount, capture_output=True, text=True, timeout=30, check=False)
    if mounted.returncode:
        pytest.skip(f"a small disk cannot be mounted here: {mounted.stderr.strip()}")
    try:
        yield directory
    finally:
        subprocess.run(["umount", "--lazy", str(directory)], timeout=30, check=True)


def run_python(program: str, *arguments: object, timeout: float = 60) -> subprocess.CompletedProcess[str]:
    """Run a program in its own process, with warnings as errors, and wait for it to end."""
    return run("-c", program, *arguments, timeout=timeout, cwd=ROOT)


def output_of(program: str, *arguments: object, timeout: float = 60) -> str:
    """Run a program, and return what it prints. Asserts that it succeeds."""
    ended = run_python(program, *arguments, timeout=timeout)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout
