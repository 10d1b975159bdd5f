"""The recipe in docs/tables.md that removes qstore from an application without Alembic."""

import pytest
from sqlalchemy import Column, Integer, MetaData, Table, inspect

import qstore
from tests.support.databases import empty_database
from tests.support.manual import DOCS, blocks_of
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("dialect", ["sqlite", POSTGRESQL, MYSQL])
def test_the_recipe_leaves_only_the_tables_of_the_application_after_create_all(dialect, tmp_path):
    [recipe] = [block.code for block in blocks_of(DOCS / "tables.md") if "migrate.downgrade" in block.code]
    metadata = MetaData()
    Table("orders", metadata, Column("id", Integer, primary_key=True))
    tasks = qstore.Tasks(metadata, ordered_queues=["accounts"])

    @tasks.task
    def confirm() -> None: ...

    with empty_database(dialect, tmp_path / "shop.sqlite") as engine:
        metadata.create_all(engine)
        confirm.send(engine)

        exec(recipe, {"qstore": qstore, "engine": engine, "tasks": tasks})

        assert inspect(engine).get_table_names() == ["orders"]
