"""`--create` creates a store also in a database that has other stores."""

from pathlib import Path

import pytest
from sqlalchemy import Engine

from qstore import Naming, migrate
from tests.support.command import lines, refused


@pytest.mark.exhaustive_if(empty_engine="sqlite", prefix="qstore_")
@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["qstore_", "jobs_"])
def test_create_adds_each_store_beside_the_others(empty_engine: Engine, prefix: str, tmp_path: Path) -> None:
    place = empty_engine.url.render_as_string(hide_password=False)
    is_default = prefix == "qstore_" and empty_engine.name == "postgresql"
    options = [] if is_default else ["--prefix", prefix]
    assert lines("send", place, "first", "--create", *options, cwd=tmp_path) == [{"id": 1}]
    assert "pass --create" in refused("kv", "put", place, "greeting", "hello", cwd=tmp_path)
    lines("kv", "put", place, "greeting", "hello", "--create", cwd=tmp_path)
    assert lines("publish", place, "g", '{"kind": "k"}', "--create", cwd=tmp_path) == [{"seq": 1}]
    assert lines("send", place, "second", "--create", cwd=tmp_path) == [{"id": 2}]
    assert len(migrate.current(empty_engine, naming=Naming(prefix))) == 3
    assert migrate.check(empty_engine, naming=Naming(prefix)) == ()
