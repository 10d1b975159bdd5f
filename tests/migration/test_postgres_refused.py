"""Tables on PostgreSQL that have the names of a store's tables, but other columns, are refused."""

from functools import partial

import pytest
from sqlalchemy import URL, Engine

from qstore import FormatError, TransportRepository, migrate
from tests.support.backends import MOUNTED
from tests.support.postgres_schema import BARE, catalog, execute, tables

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


FOREIGN = {
    "other columns": ("CREATE TABLE qstore_localkv_kv (key TEXT PRIMARY KEY, data BYTEA)", "data"),
    "one column more": (BARE["localkv"].replace("expires_at BIGINT", "expires_at BIGINT, owner TEXT"), "owner"),
    "one column less": (BARE["localqueue"].replace("payload_type TEXT NOT NULL,", ""), "payload_type"),
    "a view": ("CREATE VIEW qstore_localqueue_messages AS SELECT 1 AS id", "qstore_localqueue_messages"),
}
"""Tables with the wrong columns, and a word that the error must contain."""


@pytest.mark.parametrize("kind", FOREIGN)
def test_foreign_tables_are_refused_with_the_difference_and_nothing_changes(
    url: URL, engine: Engine, kind: str
) -> None:
    made, named = FOREIGN[kind]
    execute(url, made)
    before = catalog(url)
    [store] = [store for store in BARE if f"qstore_{store}_" in made]
    for act in (migrate.upgrade, partial(migrate.upgrade, stores=[store]), partial(migrate.stamp, stores=[store])):
        with pytest.raises(FormatError) as caught:
            act(engine, naming=MOUNTED)
        assert named.lower() in str(caught.value).lower()
        assert catalog(url) == before
    assert any(named.lower() in wrong.lower() for wrong in migrate.check(engine, naming=MOUNTED))


def test_open_checks_existing_tables_before_it_creates_any(url: URL) -> None:
    execute(url, "CREATE TABLE qstore_transport_messages (id INTEGER)")
    with pytest.raises(FormatError, match="qstore_transport_messages"):
        TransportRepository.open(url)
    with pytest.raises(FormatError):
        TransportRepository.open(url, create=False)
    assert tables(url) == {"qstore_transport_messages"}
