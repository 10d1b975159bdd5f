"""On SQLite, a query reads a field once for each use. Users see its SQL in each error and log."""

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import sqlite

import qstore

LONGEST_FOR_A_FIELD = 2700

payload = qstore.mount(sa.MetaData()).QueueMessage.payload
QUERIES = {
    "the payload": sa.select(payload),
    "a selected field": sa.select(payload["to"]),
    "contains": sa.select(sa.func.count()).where(payload["tags"].contains("gift")),
    "a remainder": sa.select(sa.func.count()).where(payload["n"] % 2 == 0),
    "a remainder of a quotient": sa.select(sa.func.count()).where(payload["n"] // 60 % 60 == 0),
}


@pytest.mark.parametrize("name", QUERIES)
def test_the_sql_of_a_field_is_short(name):
    assert len(str(QUERIES[name].compile(dialect=sqlite.dialect()))) <= LONGEST_FOR_A_FIELD
