"""A generated revision refuses before it drops anything, and adopts no store of another schema."""

import pytest
from sqlalchemy import MetaData, NullPool, create_engine, inspect, text

import qstore
from qstore import InvalidInput
from tests.support.databases import empty_database
from tests.support.host_revisions import Revisions
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("database", ["sqlite", POSTGRESQL, MYSQL])
def test_a_refused_downgrade_has_dropped_nothing(database, tmp_path):
    metadata = MetaData()
    tasks = qstore.Tasks(metadata, queues=["mails", "reports"])
    revisions = Revisions(tmp_path / "migrations", metadata)
    with empty_database(database, tmp_path / "host.sqlite") as engine:
        revisions.autogenerate(engine)
        revisions.upgrade(engine)
        tables = inspect(engine).get_table_names()

        def check_refusal():
            with pytest.raises(InvalidInput, match="Empty it first"):
                revisions.downgrade(engine)
            assert inspect(engine).get_table_names() == tables

        for name in ("mails", "reports"):
            queue = tasks.stores.localqueue(engine, name=name)
            id = queue.send("text")
            check_refusal()
            queue.delete(id)
        tasks.localkv(engine).put("key", b"value")
        check_refusal()
        tasks.localkv(engine).delete("key")

        revisions.downgrade(engine)
        assert inspect(engine).get_table_names() == ["alembic_version"]


def test_a_generated_revision_passes_mypy(tmp_path):
    api = pytest.importorskip("mypy.api", reason="the extra dev contains it")
    metadata = MetaData()
    qstore.mount(metadata)
    revisions = Revisions(tmp_path / "migrations", metadata)
    with empty_database("sqlite", tmp_path / "host.sqlite") as engine:
        revision = revisions.autogenerate(engine)
    (tmp_path / "revision.py").write_text(revision.replace("import qstore.alembic_operations", ""))  # to save time
    report, _, code = api.run(["--config-file=", f"--cache-dir={tmp_path}/cache", str(tmp_path / "revision.py")])
    assert code == 0, report


@pytest.mark.postgresql
def test_a_tenant_does_not_adopt_or_drop_the_stores_of_a_later_schema(tmp_path):
    metadata = MetaData()
    qstore.mount(metadata)
    revisions = Revisions(tmp_path / "migrations", metadata)
    with empty_database("postgresql", tmp_path) as engine:

        def with_path(path):
            return create_engine(engine.url, connect_args={"options": f"-csearch_path={path}"}, poolclass=NullPool)

        revisions.autogenerate(engine)
        revisions.upgrade(engine)
        with engine.begin() as connection:
            connection.execute(text("CREATE SCHEMA north; CREATE TABLE north.alembic_version (version_num text)"))

        with pytest.raises(InvalidInput, match=r"schema='public' here.*only the first schema"):
            revisions.upgrade(with_path("north,public"))
        revisions.upgrade(with_path("north"))
        assert inspect(engine).has_table("qstore_localkv_kv", schema="north")

        with engine.begin() as connection:
            connection.execute(text("CREATE SCHEMA south; CREATE TABLE south.alembic_version AS TABLE alembic_version"))
        with pytest.raises(InvalidInput, match="found it in the schema 'public'"):
            revisions.downgrade(with_path("south,public"))
