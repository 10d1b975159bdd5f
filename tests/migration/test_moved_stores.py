"""An application changes the schema or the prefix of its stores, or a queue's name or kind. Its rows stay behind."""

import re
from pathlib import Path

import pytest
from sqlalchemy import MetaData, text
from sqlalchemy.orm import sessionmaker

from qstore import Tasks, migrate, mount
from tests.support.host_revisions import Revisions, run_script
from tests.support.marks import POSTGRESQL

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "docs" / "tables.md"

only_postgresql = pytest.mark.parametrize("empty_engine", [POSTGRESQL], indirect=True)


def mounted(**options):
    metadata = MetaData()
    mount(metadata, **options)
    return metadata


def create_schemas(engine):
    with engine.begin() as connection:
        connection.execute(text("CREATE SCHEMA jobs"))
        connection.execute(text("CREATE SCHEMA work"))


def left_behind(caplog):
    """Return the tables that the warnings name."""
    return sorted(re.findall(r"leaves the rows in \w+\.(\w+)", caplog.text))


@pytest.mark.parametrize(
    ("before", "after", "tables"),
    [
        ({"stores": "localkv"}, {"stores": "localkv", "prefix": "shop_"}, ["qstore_localkv_"]),
        ({"queues": ["mails"]}, {"queues": ["letters"]}, ["qstore_mails_localqueue_"]),
        ({"queues": ["mails"]}, {"queues": ["mails", "letters"]}, []),
        ({"queues": ["mails"]}, {"ordered_queues": ["orders"]}, []),
        ({"stores": "localqueue"}, {"stores": ["localqueue", "transport"]}, []),
    ],
)
def test_autogenerate_warns_of_an_unmounted_store_of_the_same_kind(
    empty_engine, tmp_path, caplog, before, after, tables
):
    mounted(**before).create_all(empty_engine)
    revisions = Revisions(tmp_path / "revisions", mounted(**after))
    script = revisions.autogenerate(empty_engine)
    assert left_behind(caplog) == tables
    assert script.count("# WARNING") == len(tables)
    revisions.upgrade(empty_engine)
    revisions.check(empty_engine)


@pytest.mark.parametrize(
    ("before", "after", "table"),
    [("queues", "ordered_queues", "qstore_mails_localqueue_"), ("ordered_queues", "queues", "qstore_mails_transport_")],
)
def test_autogenerate_warns_of_a_queue_that_changes_its_kind(empty_engine, tmp_path, caplog, before, after, table):
    mounted(**{before: ["mails"]}).create_all(empty_engine)
    revisions = Revisions(tmp_path / "revisions", mounted(**{after: ["mails"]}))
    script = revisions.autogenerate(empty_engine)
    assert left_behind(caplog) == [table]
    assert script.count("# WARNING") == 1
    revisions.upgrade(empty_engine)
    revisions.check(empty_engine)


@only_postgresql
@pytest.mark.parametrize(("before", "after"), [(None, "jobs"), ("jobs", None), ("jobs", "work")])
def test_autogenerate_warns_after_a_change_of_the_schema(empty_engine, tmp_path, caplog, before, after):
    create_schemas(empty_engine)
    mounted(schema=before).create_all(empty_engine)
    script = Revisions(tmp_path / "revisions", mounted(schema=after)).autogenerate(empty_engine)
    assert left_behind(caplog) == ["qstore_localkv_", "qstore_localqueue_", "qstore_transport_"]
    assert f"{before or 'public'}.qstore_localkv_*" in script


@only_postgresql
@pytest.mark.parametrize("way", ["create_all", "upgrade"])
def test_other_ways_to_create_a_store_warn_after_a_schema_was_added(empty_engine, caplog, way):
    create_schemas(empty_engine)
    mounted().create_all(empty_engine)
    mounted().create_all(empty_engine.execution_options(schema_translate_map={None: "work"}))
    assert left_behind(caplog) == []

    stores = mount(metadata := MetaData(), stores="localkv", schema="jobs")
    if way == "create_all":
        metadata.create_all(empty_engine)
    else:
        migrate.upgrade(empty_engine, naming=stores.naming)
    assert left_behind(caplog) == ["qstore_localkv_"]


@only_postgresql
def test_the_statement_in_the_manual_moves_the_stores_to_a_schema(empty_engine, tmp_path, caplog):
    done = []

    def application(schema):
        tasks = Tasks(metadata := MetaData(), schema=schema, queues=["default"], ordered_queues=["orders"])

        @tasks.task(queue="orders", group="customer")
        def bill(customer: str) -> None:
            done.append(customer)

        return tasks, metadata

    old, metadata = application(None)
    metadata.create_all(empty_engine)
    old["bill"].send(empty_engine, "ada")

    section = PAGE.read_text(encoding="utf-8").partition("## Move or rename a store")[2]
    run_script(empty_engine, section.partition("```sql\n")[2].partition("```")[0])

    new, metadata = application("jobs")
    Revisions(tmp_path / "revisions", metadata).check(empty_engine)
    assert new["bill"].send(empty_engine, "bob").id == 2
    new.worker(sessionmaker(empty_engine), concurrency=1).drain()
    assert done == ["ada", "bob"]
    assert migrate.check(empty_engine, naming=new.stores.naming) == ()
    assert left_behind(caplog) == []
