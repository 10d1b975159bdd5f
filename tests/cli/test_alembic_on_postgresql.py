"""The `alembic` command with the repository's alembic.ini on a PostgreSQL database."""

from pathlib import Path

import pytest
from sqlalchemy import URL

from qstore import Naming, migrate
from tests.support.alembic_command import alembic, refusal
from tests.support.postgres_schema import ALL, Schema, catalog, engine_on, execute, tables

pytestmark = pytest.mark.slow


def shown(url: URL) -> str:
    return url.render_as_string(hide_password=False)


def succeed(url: URL, *arguments: str, cwd: Path) -> str:
    done = alembic("-x", f"url={shown(url)}", *arguments, cwd=cwd)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    return done.stdout


@pytest.mark.postgresql
def test_commands_upgrade_stamp_and_downgrade_the_tables(tmp_path: Path, url: URL, upgraded_schema: Schema) -> None:
    execute(url, "CREATE TABLE orders (id INTEGER)")
    succeed(url, "upgrade", "heads", cwd=tmp_path)
    said = succeed(url, "current", cwd=tmp_path)
    for marker in ALL:
        assert f"{marker} (head)" in said
    execute(url, "DELETE FROM qstore_alembic_version")
    succeed(url, "stamp", "heads", cwd=tmp_path)
    execute(url, "DROP INDEX qstore_transport_idx_groups_turn; INSERT INTO qstore_localkv_kv VALUES ('k', 'v')")
    succeed(url, "upgrade", "heads", cwd=tmp_path)
    with engine_on(url) as engine:
        assert migrate.current(engine, naming=Naming("qstore_")) == ALL
        assert migrate.check(engine, naming=Naming("qstore_")) == ()
    assert "1 row of kv" in refusal(alembic("-x", f"url={shown(url)}", "downgrade", "base", cwd=tmp_path))
    succeed(url, "-x", "drop_data=yes", "downgrade", "base", cwd=tmp_path)
    assert tables(url) == {"orders"}
    assert list(tmp_path.iterdir()) == []


@pytest.mark.postgresql
def test_printed_script_creates_the_same_schema_as_upgrade(tmp_path: Path, url: URL, upgraded_schema: Schema) -> None:
    script = succeed(url, "upgrade", "heads", "--sql", cwd=tmp_path)
    assert tables(url) == set()
    execute(url, script)
    assert catalog(url) == upgraded_schema


@pytest.mark.postgresql
def test_command_accepts_a_prefix_and_a_schema(tmp_path: Path, url: URL) -> None:
    execute(url, 'CREATE SCHEMA "App"')
    names = ("-x", "prefix=Shop_", "-x", "schema=App")
    succeed(url, *names, "upgrade", "heads", cwd=tmp_path)
    assert tables(url) == set()
    with engine_on(url) as engine:
        assert migrate.check(engine, naming=Naming("Shop_", "App")) == ()
    assert "localkv.v1 (head)" in succeed(url, *names, "current", cwd=tmp_path)


def test_wrong_url_gives_a_one_line_error_without_its_password(tmp_path: Path) -> None:
    """No server has its socket in the directory."""
    query = {"host": str(tmp_path)}
    url = URL.create("postgresql+asyncpg", username="me", password="s3cret", database="nothing", query=query)
    done = alembic("-x", f"url={shown(url)}", "upgrade", "heads", cwd=tmp_path)
    assert "s3cret" not in done.stdout + done.stderr
    assert "connect" in refusal(done)
