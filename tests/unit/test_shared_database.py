"""No test of tasks finds what an earlier one has left in their PostgreSQL database."""

from collections.abc import Iterator

import pytest
from sqlalchemy import URL

from tests.support import postgres
from tests.support.shared_database import SharedDatabase

pytestmark = [pytest.mark.postgresql, pytest.mark.slow]


def create_tables(url: URL) -> None:
    with postgres.connect(url) as connection:
        connection.execute("CREATE TABLE notes (id serial); CREATE TABLE marker AS SELECT 'v1' AS format")


@pytest.fixture
def shared() -> Iterator[SharedDatabase]:
    database = SharedDatabase(create_tables)
    yield database
    database.drop()


def test_rows_are_deleted_and_ids_begin_again(shared: SharedDatabase) -> None:
    first = shared.clean()
    for _ in range(2):
        with postgres.connect(shared.clean()) as connection:
            connection.execute("INSERT INTO notes DEFAULT VALUES")
            assert connection.execute("SELECT * FROM notes, marker").fetchall() == [(1, "v1")]
    assert shared.clean() == first


def test_any_other_change_replaces_the_database(shared: SharedDatabase) -> None:
    for change in (
        "CREATE TABLE other ()",
        "DROP TABLE marker",
        "ALTER TABLE notes ADD text text",
        "CREATE TRIGGER skip BEFORE UPDATE ON notes FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
        "ALTER DATABASE {} SET lock_timeout = 20",
        "UPDATE marker SET format = 'v2'",
    ):
        url = shared.clean()
        with postgres.connect(url) as connection:
            connection.execute(change.format(url.database).encode())
        assert shared.clean() != url, change
