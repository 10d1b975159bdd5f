"""docs/model-rules.md runs on SQLite, which has no schemas. Here, its example of a schema runs on a server."""

from typing import Any

import pytest
from sqlalchemy import NullPool, create_engine, text

from tests.support import postgres
from tests.support.manual import DOCS, blocks_of


@pytest.mark.postgresql
def test_the_example_of_prefix_and_schema_stores_keys_in_that_table() -> None:
    [example] = [block for block in blocks_of(DOCS / "model-rules.md") if "schema=" in block.code]
    names: dict[str, Any] = {}
    exec(example.code, names)
    engine = create_engine(postgres.empty_database(), poolclass=NullPool)
    with engine.begin() as connection:
        connection.execute(text("CREATE SCHEMA jobs"))
    names["metadata"].create_all(engine)

    names["billing"].localkv(engine).put("invoice:17", b"paid")

    with engine.connect() as connection:
        assert connection.scalars(text("SELECT key FROM jobs.billing_localkv_kv")).all() == ["invoice:17"]
