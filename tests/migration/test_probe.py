"""qstore looks at a file before it opens it. Another thread can open the same file at that moment.

All connections of a process to a file use the index (-shm) that the first of them has opened.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from sqlalchemy import Connection

from qstore import LocalKvRepository
from qstore.backends.sqlite.probe import probe
from tests.support.opening import host_engine
from tests.support.situations import output_of

pytestmark = pytest.mark.slow


PUT_AND_CRASH = """
import os, sqlite3, sys
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.execute("INSERT INTO kv VALUES (?, x'31', NULL)", [sys.argv[2]])
os._exit(0)
"""


@pytest.fixture(params=["with -shm", "without -shm"])
def path(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """A store with a key in its write-ahead log."""
    path = tmp_path / "localkv.sqlite"
    LocalKvRepository.open(path).close()
    output_of(PUT_AND_CRASH, path, "first")
    if request.param == "without -shm":
        Path(f"{path}-shm").unlink()
    return path


@pytest.fixture(params=["open", "application's engine"])
def kv(request: pytest.FixtureRequest, path: Path) -> Iterator[LocalKvRepository]:
    """A repository that connects in the middle of a probe."""

    def connect(probing: Connection) -> LocalKvRepository:
        probing.exec_driver_sql("SELECT * FROM sqlite_master").all()
        if request.param == "open":
            repository = stack.enter_context(LocalKvRepository.open(path))
        else:
            repository = LocalKvRepository(stack.enter_context(host_engine(path)))
        assert repository.get("first") == b"1"
        return repository

    with ExitStack() as stack:
        repository = probe(str(path), connect)
        assert repository is not None
        yield repository


def test_a_store_that_connects_during_a_probe_can_write_and_keeps_the_writes_of_other_processes(
    kv: LocalKvRepository, path: Path
) -> None:
    output_of(PUT_AND_CRASH, path, "second")
    kv.put("third", b"1")
    assert [kv.get(key) for key in ("first", "second", "third")] == [b"1"] * 3
