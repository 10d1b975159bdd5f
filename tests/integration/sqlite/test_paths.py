"""Special characters in paths and URLs. Every function that accepts a path uses exactly this file. Case H23."""

import os
import re
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from alembic.config import main as alembic
from sqlalchemy import URL, Engine, create_engine, make_url

from qstore import LocalKvRepository, LocalQueueRepository, TransportRepository, migrate, open_engine
from tests.support.situations import ROOT, disposed, plain
from tests.support.systems import IS_WINDOWS, only_unix

pytestmark = pytest.mark.slow

NAMES = [
    "a b",
    "a?b",
    "a#b",
    "a%20b",
    "a%b",
    "a%(here)s",
    "a&b=c",
    "ünï😀",
    "a\\b",
    "a'b\"c",
    "a:b",
    "file:a",
    " a ",
    "-a",
]


def _url(path: object) -> str:
    return URL.create("sqlite", database=str(path)).render_as_string()


ALL_AT_ONCE = " a b?c#d%20e%f%(here)s&g=h ünï😀\\i'j\"k:l "
"""One name with all special characters. The names above show which of them is the cause if a test fails."""

if IS_WINDOWS:  # its names cannot have these characters, or end with a space
    FORBIDDEN = re.compile(r'[?\\":]| $')
    NAMES = [name for name in NAMES if not FORBIDDEN.search(name)]
    ALL_AT_ONCE = FORBIDDEN.sub("", ALL_AT_ONCE)

IN_A_URL = [name for name in NAMES if make_url(_url(f"/{name}")).database == f"/{name}"]
"""SQLAlchemy 2.1 and newer escapes all of these names. Older versions cannot write every path as a URL string."""


def _with(engine: Engine, use: Callable[[Engine], object]) -> None:
    with disposed(engine):
        use(engine)


def _alembic(*arguments: str) -> None:
    alembic(["-c", str(ROOT / "alembic.ini"), *arguments])


def _upgrade(engine: Engine) -> None:
    migrate.upgrade(engine, stores=("localkv",))


def _opened_url(path: str) -> None:
    LocalKvRepository.open(URL.create("sqlite", database=path)).close()


WAYS: dict[str, Callable[[str], None]] = {
    "open_engine": lambda path: _with(open_engine(path), lambda engine: engine.connect().close()),
    "open_engine by a URL object": lambda path: _with(
        open_engine(URL.create("sqlite", database=path)), lambda engine: engine.connect().close()
    ),
    "transport": lambda path: TransportRepository.open(path).close(),
    "localkv by a URL object": _opened_url,
    "localqueue by a URL object": lambda path: LocalQueueRepository.open(URL.create("sqlite", database=path)).close(),
    "migrate": lambda path: _with(open_engine(path), _upgrade),
    "migrate on a host's engine": lambda path: _with(create_engine(URL.create("sqlite", database=path)), _upgrade),
    "the command, with a path": lambda path: _alembic("-x", f"url={path}", "upgrade", "localkv@head"),
}

URL_WAYS: dict[str, Callable[[str], None]] = {
    "open_engine": lambda url: _with(open_engine(url), lambda engine: engine.connect().close()),
    "transport": lambda url: TransportRepository.open(url).close(),
    "localkv": lambda url: LocalKvRepository.open(url).close(),
    "localqueue": lambda url: LocalQueueRepository.open(url).close(),
    "the command": lambda url: _alembic("-x", f"url={url}", "upgrade", "localkv@head"),
}


def _files(directory: Path) -> list[str]:
    """Return the databases in a directory. Asserts that all other files are their side files."""
    return sorted(name for name in os.listdir(directory) if not name.endswith(("-wal", "-shm", "-journal")))


def test_the_trap_is_real_a_concatenated_url_names_another_file(tmp_path: Path) -> None:
    with disposed(create_engine(f"sqlite:///{tmp_path}/a?b.db")) as engine:
        engine.connect().close()
    assert _files(tmp_path) == ["a"]


@pytest.mark.parametrize(
    ("name", "way"), [*((name, "transport") for name in NAMES), *((ALL_AT_ONCE, way) for way in WAYS)]
)
def test_exactly_the_named_file_is_created(name: str, way: str, tmp_path: Path) -> None:
    WAYS[way](str(tmp_path / f"{name}.db"))
    assert _files(tmp_path) == [f"{name}.db"]


@pytest.mark.parametrize(
    ("name", "way"), [*((name, "transport") for name in IN_A_URL), *((IN_A_URL[-1], way) for way in URL_WAYS)]
)
def test_a_url_string_creates_exactly_the_named_file(name: str, way: str, tmp_path: Path) -> None:
    URL_WAYS[way](_url(tmp_path / f"{name}.db"))
    assert _files(tmp_path) == [f"{name}.db"]


@pytest.mark.parametrize("name", ["-a", ALL_AT_ONCE])
def test_the_files_are_created_in_exactly_the_named_directory(name: str, tmp_path: Path) -> None:
    directory = tmp_path / name
    LocalKvRepository.open(str(directory)).close()
    LocalQueueRepository.open(directory).close()
    TransportRepository.open(directory).close()
    assert _files(tmp_path) == [name]
    assert _files(directory) == ["localkv.sqlite", "localqueue.sqlite", "transport.sqlite"]


@pytest.mark.parametrize("name", ["-a", ALL_AT_ONCE])
def test_the_command_and_the_stores_use_the_same_files_of_a_directory(name: str, tmp_path: Path) -> None:
    directory = tmp_path / name
    _alembic("-x", f"data_dir={directory}", "upgrade", "heads")
    assert _files(tmp_path) == [name]
    assert _files(directory) == ["localkv.sqlite", "localqueue.sqlite", "transport.sqlite"]
    for opened in (
        LocalKvRepository.open(directory, create=False),
        LocalQueueRepository.open(directory, create=False),
        TransportRepository.open(directory, create=False),
    ):
        opened.close()


@pytest.mark.parametrize("name", ["-a", ALL_AT_ONCE])
def test_migrations_store_and_readers_use_the_same_file(name: str, tmp_path: Path) -> None:
    path = tmp_path / f"{name}.db"
    url = URL.create("sqlite", database=str(path))
    _alembic("-x", f"url={path}", "upgrade", "localkv@head")
    with LocalKvRepository.open(url, create=False) as kv:
        kv.put("a", b"1")
    with disposed(open_engine(path, read_only=True)) as engine:
        assert LocalKvRepository(engine).get("a") == b"1"
        assert migrate.current(engine) == ("localkv.v1",)
    with plain(path) as look:
        assert look.execute("SELECT key FROM kv").fetchall() == [("a",)]
    assert _files(tmp_path) == [path.name]


RELATIVE: dict[str, Callable[[], LocalKvRepository]] = {
    "a directory": lambda: LocalKvRepository.open("data"),
    "a URL": lambda: LocalKvRepository.open("sqlite:///data/localkv.sqlite"),
    "an engine": lambda: LocalKvRepository(open_engine("data/localkv.sqlite")),
}


@pytest.mark.parametrize("way", RELATIVE)
def test_a_relative_path_does_not_change_with_the_working_directory(
    way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This also applies to connections that are opened later."""
    (tmp_path / "first").mkdir()
    (tmp_path / "second" / "data").mkdir(parents=True)
    LocalKvRepository.open(tmp_path / "first" / "data").close()
    monkeypatch.chdir(tmp_path / "first")
    kv = RELATIVE[way]()
    engine: Engine = kv._database._engine  # type: ignore[attr-defined]  # exists if the store has an engine
    with closing(kv), disposed(engine):
        monkeypatch.chdir(tmp_path / "second")
        kv.put("a", b"1")
        engine.dispose()
        kv.put("b", b"2")
    assert _files(tmp_path / "second" / "data") == []
    with plain(tmp_path / "first" / "data" / "localkv.sqlite") as look:
        assert look.execute("SELECT key FROM kv").fetchall() == [("a",), ("b",)]


@only_unix("path that begins with two slashes, except on a network")
def test_a_path_can_begin_with_two_slashes(tmp_path: Path) -> None:
    """This happens if an absolute path is appended to `sqlite:////`."""
    LocalKvRepository.open(f"/{tmp_path}/a.db").close()
    assert _files(tmp_path) == ["a.db"]


@pytest.mark.parametrize("check", ["isdir", "lexists"])
def test_a_directory_can_appear_while_its_store_is_opened(check, tmp_path, monkeypatch):
    """Another process creates the directory just after one look at the path."""
    directory = tmp_path / "data"
    look = getattr(os.path, check)

    def look_and_create(path):
        found = look(path)
        if Path(path) == directory:
            directory.mkdir(exist_ok=True)
        return found

    with monkeypatch.context() as patch:
        patch.setattr(os.path, check, look_and_create)
        LocalKvRepository.open(directory).close()
    assert _files(directory) == ["localkv.sqlite"]
