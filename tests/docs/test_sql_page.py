"""docs/sql.md shows the statements that qstore sends. With QSTORE_REWRITE_SQL=1, this test rewrites them."""

import os
from pathlib import Path

import pytest

from tests.docs.sql_page import record, with_statements
from tests.support.databases import empty_database
from tests.support.manual import DOCS, text_of
from tests.support.marks import MYSQL, POSTGRESQL

PAGE = DOCS / "sql.md"


@pytest.mark.parametrize("dialect", ["sqlite", POSTGRESQL, MYSQL])
def test_the_page_shows_the_statements_of_real_calls(dialect: str, tmp_path: Path) -> None:
    with empty_database(dialect, tmp_path / "host.sqlite") as engine:
        recorded = record(engine)
    if getattr(engine.dialect, "is_mariadb", False):
        pytest.skip("the page shows the statements for MySQL")
    expected = with_statements(text_of(PAGE), dialect, recorded)
    if os.environ.get("QSTORE_REWRITE_SQL") == "1":
        PAGE.write_text(expected, encoding="utf-8", newline="\n")
    assert text_of(PAGE) == expected, "docs/sql.md is outdated. Run the command at its end."
