"""The cost of the recipes in "Monitoring"."""

import re
from pathlib import Path

from sqlalchemy import MetaData, event

import qstore

PAGE = Path(__file__).parents[2] / "docs" / "monitoring.md"


def test_the_gauge_counts_no_keys(empty_engine):
    metadata = MetaData()
    stores = qstore.mount(metadata)
    metadata.create_all(empty_engine)
    stores.localqueue(empty_engine).send("order")
    [recipe] = re.findall(r"def count_ready.*\n(?: +.*\n)+", PAGE.read_text(encoding="utf-8"))
    names = {"qstore": qstore, "engine": empty_engine}
    exec(recipe, names)
    statements = []
    event.listen(empty_engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    assert names["count_ready"]() == 1
    assert not [statement for statement in statements if "count(" in statement and "localkv_kv" in statement]
