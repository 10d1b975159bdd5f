"""A column of the application can have the type of a column of qstore."""

from sqlalchemy import Column, DateTime, MetaData, Table, Text, inspect

import qstore
from tests.support.host_revisions import Revisions


def test_a_generated_revision_names_only_the_types_of_sqlalchemy(empty_engine, tmp_path):
    mounted, own = MetaData(), MetaData()
    qstore.Tasks(mounted, ordered_queues=["orders"])
    types = [column.type for table in mounted.tables.values() for column in table.columns]
    columns = [Column(f"c{number}", kind) for number, kind in enumerate(types) if isinstance(kind, (Text, DateTime))]
    Table("notes", own, *columns)
    revisions = Revisions(tmp_path / "migrations", own)

    assert "qstore" not in revisions.autogenerate(empty_engine)
    revisions.upgrade(empty_engine)
    assert len(inspect(empty_engine).get_columns("notes")) == len(columns) > 20
