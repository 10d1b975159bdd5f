"""The count of statements in the drivers."""

import asyncio
import sqlite3
from contextlib import closing

import pytest
from sqlalchemy import select
from sqlalchemy.ext.asyncio import create_async_engine

from tests.benchmarks.statements import count_sqlite_statements, count_statements, statements_in
from tests.support import postgres
from tests.support.processes import children

pytestmark = [pytest.mark.postgresql, pytest.mark.slow]


def count_ten_transactions(_ready, url, file):
    async def run():
        engine = create_async_engine(url)
        async with engine.connect() as connection:
            count_statements(file)
            for _ in range(10):
                await connection.execute(select(1))
                await connection.commit()
        await engine.dispose()

    asyncio.run(run())


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_each_begin_and_commit_counts(tmp_path, driver):
    url = postgres.server().set(drivername=f"postgresql+{driver}")
    with children((count_ten_transactions, url, tmp_path / "count")) as [child]:
        child.result()

    assert statements_in(tmp_path / "count") == 30


def test_triggers_and_polls_do_not_count_on_sqlite(tmp_path, monkeypatch):
    for module in (sqlite3, sqlite3.dbapi2):
        monkeypatch.setattr(module, "connect", module.connect)  # restores it after the test
    count_sqlite_statements(tmp_path / "count")
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute("CREATE TABLE numbers (number)")
        connection.execute("CREATE TRIGGER empty AFTER INSERT ON numbers BEGIN DELETE FROM numbers; END")
        connection.execute("PRAGMA data_version")
        before = statements_in(tmp_path / "count")
        connection.execute("INSERT INTO numbers VALUES (1)")
        connection.commit()

    assert (before, statements_in(tmp_path / "count")) == (2, 5)
