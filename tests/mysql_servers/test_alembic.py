"""The command `alembic` on MySQL and MariaDB: in an application, and in a clone of qstore."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from alembic.operations import Operations
from alembic.runtime.migration import MigrationContext
from sqlalchemy import URL, Engine

import qstore.alembic_operations  # noqa: F401  registers the operations
from qstore import InvalidInput, LocalKvRepository, LocalQueueRepository, migrate
from tests.mysql_servers.schemas import drop_tables, each_kill, engine_on, run_script, schema_of, tables_of
from tests.support import mysql
from tests.support.alembic_command import alembic, refusal
from tests.support.host_project import HostProject
from tests.support.programs import run

pytestmark = pytest.mark.mysql

STORES = ("transport", "localkv", "localqueue", "activity")


@pytest.fixture
def url() -> Iterator[URL]:
    with mysql.temporary(mysql.empty_database()) as url:
        yield url


def in_revision(work: Callable[[Any], object]) -> Callable[[Engine], None]:
    """Return a function that calls `work` with Alembic's `op`, in a transaction that has read."""

    def run_revision(engine: Engine) -> None:
        with engine.begin() as connection:
            context = MigrationContext.configure(connection)
            context.get_current_heads()
            work(Operations(context))

    return run_revision


@pytest.mark.slow
def test_an_application_generates_and_runs_its_revisions(url: URL, tmp_path: Path) -> None:
    options = {"sqlalchemy.url": url.render_as_string(hide_password=False).replace("%", "%%")}
    project = HostProject(tmp_path / "shop", mounted=True, options=options)
    engine = engine_on(url)
    with mysql.temporary(mysql.database()):  # the stores of another application cause no warning
        assert project.autogenerate() == {"orders", "qstore"}
    assert "WARNING" not in next((project.directory / "alembic" / "versions").glob("*.py")).read_text()
    project.alembic("upgrade", "head")
    LocalKvRepository(engine).put("key", b"value")

    models = project.directory / "models.py"
    models.write_text(
        models.read_text().replace("mount(Base)", f"mount(Base, stores={STORES}, formats=['localkv.v2'])")
    )
    assert project.autogenerate() == {"qstore"}
    project.alembic("upgrade", "head")
    assert "No new upgrade operations" in project.alembic("check")
    assert migrate.check(engine, stores=STORES) == ()
    entry = LocalKvRepository(engine).get_entry("key")
    assert entry is not None
    assert (entry.value, entry.version is not None) == (b"value", True)
    schema = schema_of(url)

    project.alembic("-x", "drop_data=yes", "downgrade", "base")
    assert tables_of(url) == ["alembic_version"]

    drop_tables(url)
    run_script(url, run("-m", "alembic", "upgrade", "head", "--sql", cwd=project.directory).stdout)
    assert (schema_of(url), migrate.check(engine, stores=STORES)) == (schema, ())
    run_script(url, run("-m", "alembic", "downgrade", "head:base", "--sql", cwd=project.directory).stdout)
    assert tables_of(url) == ["alembic_version"]


@pytest.mark.slow
def test_the_operations_go_on_after_a_kill(url: URL) -> None:
    engine = engine_on(url)
    create = in_revision(lambda op: op.create_qstore("localkv.v2"))
    back = in_revision(lambda op: op.downgrade_qstore("localkv.v2"))
    for marker, prepare, change in (
        ("localkv.v2", lambda: drop_tables(url), create),
        ("localkv.v1", lambda: create(engine), back),
    ):
        for _ in each_kill(url, prepare, change):
            change(engine)
            assert mysql.rows(url, "SELECT value FROM qstore_localkv_meta") == [(marker,)]
            assert migrate.check(engine, stores=["localkv"]) == ()


def test_a_drop_sees_a_message_that_is_newer_than_its_snapshot(url: URL) -> None:
    engine = engine_on(url)
    migrate.upgrade(engine, stores=["localqueue"])

    def drop(op: Any) -> None:
        assert op.get_bind().exec_driver_sql("SELECT id FROM qstore_localqueue_messages").all() == []
        LocalQueueRepository(engine).send("late")
        op.drop_qstore("localqueue.v1")

    with pytest.raises(InvalidInput, match="has 1 message"):
        in_revision(drop)(engine)


def test_a_drop_sees_a_key_that_is_newer_than_its_snapshot(url: URL) -> None:
    engine = engine_on(url)
    migrate.upgrade(engine, stores=["localkv"])

    def drop(op: Any) -> None:
        assert op.get_bind().exec_driver_sql("SELECT value FROM qstore_localkv_kv").all() == []
        LocalKvRepository(engine).put("late", b"", ttl=60)
        LocalKvRepository(engine).cache("prices", int, ttl=60).put("tea", 3)
        op.drop_qstore("localkv.v1")

    with pytest.raises(InvalidInput, match="has 1 key"):
        in_revision(drop)(engine)


@pytest.mark.slow
def test_the_command_in_a_clone(url: URL, tmp_path: Path) -> None:
    place = ("-x", f"url={url.render_as_string(hide_password=False)}")
    engine = engine_on(url)

    def succeed(*arguments: str) -> str:
        done = alembic(*place, *arguments, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        return done.stdout

    succeed("upgrade", "head")
    succeed("upgrade", "localkv.v2")
    succeed("check")
    assert migrate.current(engine) == ("localkv.v2", "localqueue.v1.2", "transport.v1.2")
    tables = tables_of(url)
    LocalKvRepository(engine).put("key", b"")
    assert "1 row of kv" in refusal(alembic(*place, "downgrade", "base", cwd=tmp_path))
    assert tables_of(url) == tables
    succeed("-x", "drop_data=yes", "downgrade", "base")
    assert tables_of(url) == []
    run_script(url, succeed("upgrade", "head", "--sql"))
    assert migrate.check(engine) == ()
