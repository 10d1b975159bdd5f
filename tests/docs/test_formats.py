"""The DDL and the revisions on the pages are those of the stores."""

import re
import sqlite3
from contextlib import closing
from typing import Any

import pytest

from qstore import LocalKvRepository, LocalQueueRepository, TransportRepository, migrate, open_engine
from tests.support.manual import DOCS, README, blocks_of, text_of

REPOSITORIES: dict[str, Any] = {
    "transport": TransportRepository,
    "localqueue": LocalQueueRepository,
    "localkv": LocalKvRepository,
}


def definitions(connection):
    """Return the words of each table and index, without comments."""
    rows = connection.execute("SELECT name, sql FROM sqlite_master WHERE sql IS NOT NULL")
    return {name: re.findall(r"[\w.]+|\S", re.sub("--.*", "", sql)) for name, sql in rows}


@pytest.mark.parametrize("store", REPOSITORIES)
def test_the_ddl_is_that_of_a_new_store(store, tmp_path):
    [ddl] = [block.code for block in blocks_of(DOCS / "file-formats.md") if block.code.startswith(f"-- {store}.v1")]
    REPOSITORIES[store].open(tmp_path).close()
    file = tmp_path / "from_the_page.sqlite"
    with closing(sqlite3.connect(file)) as shown, closing(sqlite3.connect(tmp_path / f"{store}.sqlite")) as real:
        shown.executescript(ddl)
        assert definitions(shown) == {name: definitions(real)[name] for name in definitions(shown)}
    REPOSITORIES[store].open(file, create=False).close()


@pytest.mark.parametrize("marker", ["transport.v1", "localqueue.v1", "localkv.v1", "localkv.v2"])
def test_the_readme_has_the_newest_revision_of_each_marker(marker, tmp_path):
    [revision] = re.findall(rf"^\| `{marker}`.* \| `(.+)` \|$", text_of(README), re.MULTILINE)
    store, file = marker.partition(".")[0], tmp_path / "store.sqlite"
    REPOSITORIES[store].open(file, **({"format": marker} if store == "localkv" else {})).close()
    engine = open_engine(file)
    current = migrate.current(engine)
    engine.dispose()
    assert revision in current
