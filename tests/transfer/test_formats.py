"""Export, import and copy of a localkv in the formats `localkv.v1` and `localkv.v2`."""

import json
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from qstore import InvalidInput, LocalKvRepository, Naming, cli, open_view
from qstore.discovery.search import open_stores
from qstore.transfer import copy, export, import_
from tests.support.filled_stores import new_server, run_on_file
from tests.support.marks import on_postgresql

pytestmark = pytest.mark.slow


V1, V2 = "localkv.v1", "localkv.v2"


def filled(place: Any, format: str) -> Any:
    with LocalKvRepository.open(place, format=format) as kv:
        kv.put("a", b"\xff")
        kv.put("b", b"two", ttl=3600)
    return place


def stored(place: Any) -> tuple[str, list[tuple[Any, ...]], list[Any]]:
    """Return the format, the keys with their values and expiries, and their versions."""
    with open_view(place) as view:
        rows = view.peek("keys")
        keys = [(each["key"], each["value"], each["expires_at"]) for each in rows]
        return view.summary()[0].format, keys, [each.get("version") for each in rows]


@contextmanager
def repository(place: Any) -> Iterator[LocalKvRepository]:
    with ExitStack() as closing_:
        [found] = open_stores(place, closing_, read_only=False)
        yield LocalKvRepository(found.engine, naming=found.naming)


def place_of(kind: str, directory: Path) -> str:
    if kind == "turso":
        pytest.importorskip("turso", reason="the extra test-all contains it")
        return f"sqlite+turso:///{directory}/localkv.sqlite"
    return new_server() if kind == "server" else f"{directory}/{'new/' if kind == 'directory' else 'one.sqlite'}"


@pytest.mark.parametrize("kind", ["directory", "file", "application", on_postgresql("server"), "turso"])
def test_format_and_versions_survive_an_import_and_a_copy_back(kind: str, tmp_path: Path) -> None:
    source, there = filled(tmp_path / "source", V2), place_of(kind, tmp_path)
    with repository(source) as kv:
        entry = kv.get_entry("b")
    assert entry
    assert entry.version
    export(source, tmp_path / "all.jsonl")
    naming = Naming("app_") if kind == "application" else None
    assert import_(tmp_path / "all.jsonl", there, naming=naming, warn=pytest.fail) == {"localkv": 2}
    copy(there, f"{tmp_path}/back/", warn=pytest.fail)
    assert stored(there) == stored(tmp_path / "back") == stored(source)
    assert stored(there)[0] == V2
    with repository(there) as kv:
        assert kv.put("b", b"new", if_version=entry.version)


@pytest.mark.parametrize("kind", ["directory", on_postgresql("server")])
def test_existing_target_keeps_its_format(kind: str, tmp_path: Path) -> None:
    source, v2, v1 = filled(tmp_path / "source", V1), place_of(kind, tmp_path / "2"), place_of(kind, tmp_path / "1")
    LocalKvRepository.open(v2, format=V2).close()
    LocalKvRepository.open(v1).close()
    copy(source, v2, warn=pytest.fail)
    format, keys, versions = stored(v2)
    assert (format, keys, len(set(versions))) == (V2, stored(source)[1], 2)
    assert all(re.fullmatch("[0-9a-f]{32}", each) for each in versions)
    done = CliRunner().invoke(cli.app, ["copy", v2, v1], catch_exceptions=False)
    assert "localkv: the versions of the keys were left out" in done.output
    assert stored(v1) == stored(source)


def test_values_are_compared_although_the_formats_differ(tmp_path: Path) -> None:
    LocalKvRepository.open(tmp_path / "target").close()
    spoil = "CREATE TRIGGER spoil AFTER INSERT ON kv BEGIN UPDATE kv SET value = x'00' WHERE key = 'b'; END"
    run_on_file(tmp_path / "target" / "localkv.sqlite", spoil)
    with pytest.raises(InvalidInput, match="localkv kv 'b' is not the same"):
        copy(filled(tmp_path / "source", V2), tmp_path / "target", warn=pytest.fail)


def test_export_names_the_format_in_a_layout_of_its_own_and_damaged_versions_are_refused(tmp_path: Path) -> None:
    file = tmp_path / "all.jsonl"
    export(filled(tmp_path / "source", V2), file)
    header, first, last = map(json.loads, file.read_text().splitlines())
    assert (header["qstore_export"], header["stores"][0]["format"]) == (3, V2)
    for version in (None, 7, "", "g" * 32, "a" * 31, "a" * 32 + "\n"):
        last["row"]["version"] = version
        file.write_text("\n".join(map(json.dumps, (header, first, last))))
        with pytest.raises(InvalidInput, match=r"line 3 .* expected 32 hex digits as the version of the key 'b'"):
            import_(file, f"{tmp_path}/target/")
    assert stored(tmp_path / "target")[1] == []


def test_store_that_was_converted_by_hand_can_be_copied(tmp_path: Path) -> None:
    source = filled(tmp_path / "source", V1)
    statements = ("ALTER TABLE kv ADD COLUMN version TEXT", f"UPDATE meta SET value = '{V2}'")
    run_on_file(source / "localkv.sqlite", *statements)
    copy(source, f"{tmp_path}/target/")
    assert all(re.fullmatch("[0-9a-f]{32}", each) for each in stored(tmp_path / "target")[2])
