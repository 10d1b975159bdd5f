"""Views and commands on a localkv in the formats `localkv.v1` and `localkv.v2`."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, select, text
from typer.testing import CliRunner
from werkzeug.test import Client

from qstore import LocalKvRepository, Naming, View, cli, dashboard, doctor, migrate, open_view
from qstore.backends.engines import open_engine
from qstore.backends.urls import of_file
from tests.support.conditions import wait_until
from tests.support.filled_stores import new_server, run_on_file
from tests.support.marks import on_postgresql

V1, V2 = "localkv.v1", "localkv.v2"


def shown(view: View) -> list[dict[str, Any]]:
    """Return the only key in each way in which a view shows it."""
    with view.engine.connect() as connection:
        queries = (text("SELECT * FROM qstore_keys_view"), select(view.models.KvEntry))
        in_sql = [dict(connection.execute(query).mappings().one()) for query in queries]
    return [*view.peek("keys"), dict(view.explain(key="a").data), view.browse.key("a") or {}, *in_sql]


@pytest.mark.parametrize("kind", ["file", on_postgresql("server"), "turso"])
def test_open_view_follows_the_format_there_and_back(kind: str, tmp_path: Path) -> None:
    if kind == "turso":
        pytest.importorskip("turso", reason="the extra test-all contains it")
    driver = "sqlite+turso" if kind == "turso" else "sqlite"
    place = new_server() if kind == "server" else f"{driver}:///{tmp_path}/localkv.sqlite"
    with LocalKvRepository.open(place) as kv:
        kv.put("a", b"x")
    engine = open_engine(of_file(place))
    with open_view(place) as view:
        before = [list(each) for each in shown(view)]
        assert not any("version" in each for each in before)
        assert not [each for each in doctor(place) if V2 in str(each)]
        migrate.upgrade(engine, to=V2)
        [version] = {each["version"] for each in shown(view)}
        assert len(version) == 32
        assert version in view.explain(key="a").sentence
        assert view.summary()[0].format == V2
        assert not [each for each in doctor(place) if each.subject.startswith("localkv in")]
        migrate.downgrade(engine, to=V1)
        assert [list(each) for each in shown(view)] == before
        assert view.summary()[0].format == V1
    engine.dispose()


@pytest.fixture
def both(tmp_path: Path) -> Iterator[Engine]:
    """An application's database with the keys a and b in a store of each format."""
    engine = create_engine(f"sqlite:///{tmp_path}/app.sqlite")
    for prefix, format in (("new_", V2), ("old_", V1)):
        migrate.upgrade(engine, naming=Naming(prefix), to=format)
        for key in "ab":
            LocalKvRepository(engine, naming=Naming(prefix)).put(key, b"x")
    yield engine
    engine.dispose()


def test_keys_without_versions_have_an_empty_one_beside_the_others(both: Engine) -> None:
    for target in (both, both.url):
        with open_view(target) as view, view.engine.connect() as connection:
            versions = [each["version"] for each in view.peek("keys")]
            assert [each is None for each in versions] == [False, False, True, True]
            assert (
                list(connection.scalars(text("SELECT version FROM qstore_keys_view ORDER BY store, key"))) == versions
            )


def test_chunks_keep_their_columns_if_the_format_changes_between_them(both: Engine) -> None:
    pytest.importorskip("polars", reason="the extra test-all contains it")
    with open_view(both, naming=Naming("new_")) as view:
        chunks = view.keys(library="polars", chunk=1)
        assert len(next(chunks)["version"][0]) == 32
        migrate.downgrade(both, naming=Naming("new_"), to=V1)
        assert next(chunks).select("key", "version").rows() == [("b", None)]


def test_file_of_another_program_is_sound_and_the_dashboard_counts_its_keys(tmp_path: Path) -> None:
    run_on_file(
        tmp_path / "localkv.sqlite",
        "PRAGMA journal_mode = WAL",
        'CREATE TABLE meta ("key" TEXT PRIMARY KEY, value TEXT NOT NULL)',
        'CREATE TABLE kv ("key" TEXT PRIMARY KEY, value BLOB NOT NULL, expires_at INTEGER, version TEXT NOT NULL)',
        f"INSERT INTO meta VALUES ('format', '{V2}')",
        f"INSERT INTO kv VALUES ('a', x'78', NULL, '{'5e' * 16}')",
    )
    assert not [each for each in doctor(tmp_path) if each.subject.startswith("localkv in")]
    app = dashboard.wsgi(tmp_path, authorize=lambda _: "read")
    wait_until(lambda: "1 key with 2 B" in Client(app).get("/keys").text)
    app.close()


@pytest.mark.slow
def test_kv_commands_write_only_with_the_token_that_get_prints(tmp_path: Path) -> None:
    def kv(command: str, *arguments: str) -> tuple[int, Any]:
        line = ["kv", command, str(tmp_path), "a", *arguments, "--json"]
        done = CliRunner().invoke(cli.app, line, catch_exceptions=False)
        return done.exit_code, json.loads(done.output)

    LocalKvRepository.open(tmp_path, format=V2).close()
    kv("put", "one")
    first = kv("get")[1]["version"]
    assert kv("put", "two", "--if-version", first) == (0, {"key": "a", "written": True})
    assert kv("put", "three", "--if-version", first) == (1, {"key": "a", "written": False})
    assert kv("delete", "--if-version", first) == (1, {"key": "a", "deleted": False})
    found = kv("get")[1]
    assert found["value"] == "two"
    assert kv("delete", "--if-version", found["version"]) == (0, {"key": "a", "deleted": True})
    assert kv("get") == (1, {"key": "a", "present": False})
