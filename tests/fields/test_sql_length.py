"""Users print a query, and see its SQL in each error and log. On SQLite, it reads a field once for each use."""

from datetime import timedelta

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


PRINTED = {
    **QUERIES,
    "a nested contains": sa.select(payload.contains({"items": [{"sku": "A1"}]}), payload.has_key("to")),
    "the conversions": sa.select(payload["user"].as_uuid(), payload["at"].as_datetime()),
    "the arithmetic of PostgreSQL": sa.select(payload["at"].as_datetime() + timedelta(days=1)),
}


@pytest.mark.parametrize("name", PRINTED)
def test_a_query_can_be_printed_without_a_database(name):
    assert "payload_data" in str(PRINTED[name])
