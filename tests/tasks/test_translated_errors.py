"""A value that a server has refused stays hidden if the server translates its messages."""

import asyncio
import traceback

import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine

from qstore.backends.database.errors import in_one_line
from qstore.common.quoted_values import printable
from qstore.worker.outcomes import describe
from tests.support import mysql, postgres
from tests.support.marks import exhaustive

pytestmark = pytest.mark.slow

SECRET = "blue-kite-71"
SECRET_IN_SQL = f"reverse('{SECRET[::-1]}')"  # the statement itself is not hidden


def error_of(url, *statements):
    """Return the error of the last statement."""

    def run(connection):
        for statement in statements[:-1]:
            connection.exec_driver_sql(statement)
        with pytest.raises(DBAPIError) as refused:
            connection.exec_driver_sql(statements[-1])
        return refused.value

    async def run_async():
        async with create_async_engine(url, poolclass=NullPool).connect() as connection:
            return await connection.run_sync(run)

    if url.get_dialect().is_async:
        return asyncio.run(run_async())
    with create_engine(url, poolclass=NullPool).connect() as connection:
        return run(connection)


def assert_hidden(error):
    assert SECRET in str(error)
    assert SECRET not in describe(error)
    assert SECRET not in describe(RuntimeError(f"the import has failed: {error}"))
    assert SECRET not in "".join(traceback.format_exception(printable(error)))
    assert SECRET not in "".join(traceback.format_exception(printable(ExceptionGroup("failed", [error]))))
    assert SECRET not in in_one_line(error)


@pytest.mark.postgresql
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg", "pg8000"])
def test_on_postgresql(driver):
    pytest.importorskip(driver, reason="the extra test-all contains it")
    url = postgres.server().set(drivername=f"postgresql+{driver}")
    if driver == "pg8000" and "host" in url.query:
        url = url.set(query={"unix_sock": f"{url.query['host']}/.s.PGSQL.{url.port or 5432}"})
    for state in ("22P02", "22003", "22007", "22008", "22023"):
        # The server of the tests has no translations.
        message = f"'ungültige Eingabe: »' || {SECRET_IN_SQL} || '«'"
        assert_hidden(error_of(url, f"DO $$ BEGIN RAISE USING ERRCODE = '{state}', MESSAGE = {message}; END $$"))


@pytest.mark.mysql
@pytest.mark.parametrize(
    "driver", ["pymysql", *map(exhaustive, ["asyncmy", "aiomysql", "mysqldb", "mariadbconnector"])]
)
def test_on_mysql(driver):
    table = "CREATE TEMPORARY TABLE grants (token varchar(50) DEFAULT '' PRIMARY KEY, number int, day date)"
    refused_rows = [
        f"(token) VALUES ({SECRET_IN_SQL}), ({SECRET_IN_SQL})",
        f"(number) VALUES ({SECRET_IN_SQL})",
        f"(day) VALUES ({SECRET_IN_SQL})",
    ]
    with mysql.temporary(mysql.empty_database()) as database:
        url = mysql.with_driver(database, driver)
        for language in ("en_US", "de_DE", "fr_FR", "ja_JP"):
            for rows in refused_rows:
                assert_hidden(error_of(url, f"SET lc_messages = '{language}'", table, f"INSERT INTO grants {rows}"))
