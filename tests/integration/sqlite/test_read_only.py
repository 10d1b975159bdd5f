"""Read-only files and directories. Case H06."""

import os
from pathlib import Path

import pytest

from tests.support.situations import (
    output_of,
)
from tests.support.systems import only_unix

pytestmark = [pytest.mark.slow, only_unix("read-only directories")]

UNPRIVILEGED = """
import os, sqlite3, sys, tempfile
from sqlalchemy import URL
import qstore
from qstore import *
from qstore import migrate
path, entry = sys.argv[1:]
url = URL.create("sqlite", database=path)
ENTRIES = {
    "open": lambda path, url: LocalKvRepository.open(url).get("a"),
    "open without create": lambda path, url: LocalKvRepository.open(url, create=False).get("a"),
    "engine": lambda path, url: LocalKvRepository(open_engine(path)).get("a"),
    "read-only engine": lambda path, url: LocalKvRepository(open_engine(path, read_only=True)).get("a"),
    "migrate": lambda path, url: migrate.upgrade(open_engine(path), stores=("localkv",)),
    "bare": lambda path, url: sqlite3.connect(f"file:{path}?mode=ro", uri=True).execute("SELECT * FROM kv"),
    "bare, immutable": lambda path, url: print(
        sqlite3.connect(f"file:{path}?immutable=1", uri=True).execute("SELECT value FROM kv").fetchall()
    ),
}
with tempfile.TemporaryDirectory() as warm:  # what is imported late is imported now, while it may be read
    LocalKvRepository.open(warm).close()
    migrate.upgrade(open_engine(os.path.join(warm, "localkv.sqlite")))
if os.geteuid() == 0:
    os.setuid(65534)
try:
    ENTRIES[entry](path, url)
    print("no error")
except QstoreError as error:
    print("qstore", type(error).__name__, error)
except sqlite3.Error as error:
    print("sqlite3", error.sqlite_errorname, error)
"""


def _said(entry: str, path: Path) -> str:
    before = path.read_bytes()
    said = output_of(UNPRIVILEGED, path, entry)
    assert path.read_bytes() == before
    assert os.listdir(path.parent) == [path.name]
    return said


def test_the_trap_is_real_a_read_only_directory_prevents_reads(read_only_file: Path) -> None:
    assert _said("bare", read_only_file).startswith("sqlite3 SQLITE_READONLY_DIRECTORY")
    assert "b'1'" in _said("bare, immutable", read_only_file)


@pytest.mark.parametrize("entry", ["open", "open without create", "engine", "read-only engine", "migrate"])
def test_a_read_only_file_in_a_read_only_directory_is_refused(entry: str, read_only_file: Path) -> None:
    """The error says what must be writable, and why. No file is left behind."""
    said = _said(entry, read_only_file)
    assert said.startswith("qstore ")
    assert str(read_only_file) in said
    assert "directory must" in said
    assert "writable" in said
    assert "-wal" in said
    assert "-shm" in said


@pytest.mark.parametrize("entry", ["open", "engine", "migrate"])
def test_a_new_file_in_a_read_only_directory_is_refused(entry: str, read_only_file: Path) -> None:
    path = read_only_file.with_name("new.sqlite")
    said = output_of(UNPRIVILEGED, path, entry)
    assert said.startswith("qstore ")
    assert str(path) in said
    assert "writable" in said
    assert os.listdir(path.parent) == [read_only_file.name]


@pytest.mark.parametrize("entry", ["open", "engine", "migrate"])
def test_a_read_only_file_in_a_writable_directory_is_read_or_refused(entry: str, read_only_file: Path) -> None:
    """SQLite can create the side files, so reads work. No additional file is left behind."""
    read_only_file.parent.chmod(0o777)
    said = output_of(UNPRIVILEGED, read_only_file, entry)
    assert said.startswith(("qstore ", "no error"))
    assert str(read_only_file) in said or said == "no error\n"


WRITABLE_AGAIN = """
import asyncio, os, sys
from qstore import *
directory, way = sys.argv[1:]
path, kept = os.path.join(directory, "localkv.sqlite"), []
LocalKvRepository.open(directory).close()
if os.geteuid() == 0:
    os.chown(directory, 65534, -1)
    os.chown(path, 65534, -1)
    os.setuid(65534)
os.chmod(path, 0o444)
def open_files():
    if not os.path.isdir("/proc/self/fd"):
        return []
    links = (os.path.join("/proc/self/fd", each) for each in os.listdir("/proc/self/fd"))
    return [found for found in map(os.readlink, filter(os.path.exists, links)) if found.startswith(directory)]
def writable():
    for each in os.listdir(directory):  # what SQLite has made beside the file has its mode
        os.chmod(os.path.join(directory, each), 0o644)
async def awaited():
    engine = open_async_engine(path)
    async with AsyncLocalKvRepository(engine) as kv:
        try:
            await kv.put("a", b"1")
        except BackendUnsupported as error:
            kept.append(error)
            print("refused", "read-only" in str(error), open_files(), end=" ")
        writable()
        print(await kv.put("a", b"2"), await kv.get("a"))
    await engine.dispose()
def called():
    engine = open_engine(path)
    kv = LocalKvRepository(engine)
    try:
        kv.put("a", b"1")
    except BackendUnsupported as error:
        kept.append(error)
        print("refused", "read-only" in str(error), open_files(), end=" ")
    writable()
    print(kv.put("a", b"2"), kv.get("a"))
    engine.dispose()
asyncio.run(awaited()) if way.startswith("async") else called()
"""


@pytest.mark.parametrize("way", ["opened", "async"])
def test_an_open_store_can_write_as_soon_as_its_read_only_file_is_writable(way: str, read_only_file: Path) -> None:
    """SQLite itself never writes on a connection that it opened as read-only."""
    read_only_file.parent.chmod(0o777)
    assert output_of(WRITABLE_AGAIN, read_only_file.parent, way) == "refused True [] True b'2'\n"
