"""If the stores are in another schema, the error names it."""

import pytest
from sqlalchemy import MetaData
from typer.testing import CliRunner

import qstore
from qstore.cli import app
from tests.support.databases import empty_database

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


@pytest.fixture
def engine(tmp_path):
    with empty_database("postgresql", tmp_path) as engine:
        yield engine


def create(engine, schema, **options):
    qstore.mount(metadata := MetaData(schema=schema), **options)
    with engine.begin() as connection:
        connection.exec_driver_sql(f"CREATE SCHEMA {schema}")
        metadata.create_all(connection)


def test_a_view_names_the_schemas_and_a_naming_that_works(engine):
    with pytest.raises(qstore.FormatError) as raised:
        qstore.open_view(engine)
    assert "schema" not in raised.value.reason
    create(engine, "jobs", prefix="shop_")
    create(engine, "more")
    advice = r"schemas 'jobs', 'more'. Pass naming=Naming\('shop_', schema='jobs'\).* --prefix shop_ --schema jobs"
    for naming in (None, qstore.Naming("qstore_", schema="absent")):
        with pytest.raises(qstore.FormatError, match=advice):
            qstore.open_view(engine, naming=naming)
    with qstore.open_view(engine, naming=qstore.Naming("shop_", schema="jobs")) as view:
        assert view.summary()


def test_another_prefix_in_the_given_schema_comes_first(engine):
    create(engine, "accounting")
    create(engine, "jobs", prefix="shop_")
    url = engine.url.render_as_string(hide_password=False)
    for command in (("doctor", url), ("calls", url), ("kv", "get", url, "key")):
        done = CliRunner().invoke(app, [*command, "--schema", "jobs"], env={"COLUMNS": "1000"})
        assert "on the command line --prefix shop_ --schema jobs" in f"{done.output}{done.exception}", command


def test_the_commands_name_the_schema(engine, tmp_path):
    create(engine, "jobs")
    url = engine.url.render_as_string(hide_password=False)
    for command in (
        *(("stats", url), ("doctor", url), ("calls", url), ("kv", "get", url, "key"), ("kv", "put", url, "key", "1")),
        *(("send", url, "x"), ("export", url, tmp_path / "export"), ("stats", url, "--queue", "mails")),
    ):
        done = CliRunner().invoke(app, [str(each) for each in command], env={"COLUMNS": "1000"})
        assert done.exit_code
        assert "on the command line --schema jobs" in f"{done.output}{done.exception}", command
