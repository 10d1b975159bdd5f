"""Which file a path names. The rules are the same for all stores, for the async classes and for the command line."""

from pathlib import Path

import pytest

from qstore import FormatError
from tests.support.backends import STORES
from tests.support.command import qstore, refused
from tests.support.twins import each_twin, opened

each_store = pytest.mark.parametrize("store", STORES)

NEW = {
    "new.db": "new.db",
    "new": "new/{store}.sqlite",
    "new/": "new/{store}.sqlite",
    "new.d/": "new.d/{store}.sqlite",
    "directory": "directory/{store}.sqlite",
    "directory.d": "directory.d/{store}.sqlite",
}
"""Paths, and the file that each of them names. `directory` and `directory.d` exist."""

WRITE = {
    "transport": ("publish", "{path}", "group", '{{"kind": "k"}}'),
    "localkv": ("kv", "put", "{path}", "key", "value"),
    "localqueue": ("send", "{path}", "text"),
}
"""For each store, a command that writes to it."""


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "directory").mkdir()
    (tmp_path / "directory.d").mkdir()
    monkeypatch.chdir(tmp_path)
    return tmp_path


def files(directory: Path) -> list[str]:
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file())


@each_twin
@each_store
@pytest.mark.parametrize("path", NEW)
def test_a_store_is_created_in_the_file_that_the_path_names(path: str, store: str, twin: str, directory: Path) -> None:
    with pytest.raises(FormatError), opened(twin, store, path, create=False):
        pass
    assert files(directory) == []
    assert sorted(each.name for each in directory.iterdir()) == ["directory", "directory.d"]
    with opened(twin, store, path):
        pass
    assert files(directory) == [NEW[path].format(store=store)]
    with opened(twin, store, path, create=False):
        pass
    with opened(twin, store, Path(path)):  # a Path has no trailing slash, but now the directory exists
        pass
    assert files(directory) == [NEW[path].format(store=store)]


@each_twin
@each_store
def test_an_existing_file_is_the_store_itself_whatever_its_name(store: str, twin: str, directory: Path) -> None:
    with opened(twin, store, "made.db"):
        pass
    (directory / "made.db").rename(directory / "without_suffix")
    for create in (True, False):
        with opened(twin, store, "without_suffix", create=create):
            pass
    assert files(directory) == ["without_suffix"]


@pytest.mark.slow
@each_store
@pytest.mark.parametrize("path", ["new.db", "new", "new.d/", "directory.d"])
def test_a_command_uses_the_same_file_as_open(path: str, store: str, directory: Path) -> None:
    command = [part.format(path=path) for part in WRITE[store]]
    assert "--create" in refused(*command, cwd=directory)
    assert files(directory) == []
    assert qstore(*command, "--create", cwd=directory).returncode == 0
    assert files(directory) == [NEW[path].format(store=store)]
    assert qstore(*command, cwd=directory).returncode == 0
    with opened("sync", store, path, create=False):
        pass
    assert files(directory) == [NEW[path].format(store=store)]
