"""After a silence, a worker asks the server for its sessions. The statements of others must not break that."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import greenlet_spawn

from qstore.backends.checkouts import Checkouts
from tests.support import mysql
from tests.support.conditions import wait_until
from tests.support.marks import exhaustive

pytestmark = [pytest.mark.mysql, pytest.mark.slow]


@pytest.fixture
def busy_database():
    """A database on which statements wait. One has bytes, and the process list cuts others within a character."""
    values = [b"\xff", ("😀" * 40).encode(), ("x" + "😀" * 40).encode()]

    def wait_for_lock(url, value):
        with mysql.connect(url) as connection:
            connection.query(b"SELECT GET_LOCK(database(), 60), _binary'%s'" % value)

    def all_wait(url):
        return sum(b"GET_LOCK" in statement for statement in mysql.statements_on(url).values()) == len(values)

    with mysql.temporary(mysql.empty_database()) as url, ThreadPoolExecutor() as threads, mysql.connect(url) as holder:
        holder.query("SELECT GET_LOCK(database(), 0)")
        threads.map(partial(wait_for_lock, url), values)
        wait_until(partial(all_wait, url))
        yield url


def check_sessions(engine):
    checkouts = Checkouts.of(engine)
    try:
        with engine.connect():
            assert checkouts.end_orphans(engine) == 0
            with engine.connect() as used_for_the_list:
                assert used_for_the_list.scalar(text("SELECT '😀'")) == "😀"
    finally:
        engine.dispose()


@pytest.mark.parametrize(
    "driver", ["pymysql", *map(exhaustive, ["mysqldb", "mariadbconnector", "asyncmy", "aiomysql"])]
)
def test_living_sessions_are_found_beside_statements_that_are_no_text(busy_database, driver):
    url = mysql.with_driver(busy_database, driver)
    if url.get_dialect().is_async:
        asyncio.run(greenlet_spawn(check_sessions, create_async_engine(url).sync_engine))
    else:
        check_sessions(create_engine(url))
