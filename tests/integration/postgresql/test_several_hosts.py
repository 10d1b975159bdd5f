"""URLs with several hosts and `target_session_attrs`."""

import asyncio

import pytest
from sqlalchemy import create_engine
from sqlalchemy.exc import DBAPIError
from werkzeug.test import Client

import qstore
from qstore import dashboard
from qstore.backends.binds import same_database
from qstore.backends.urls import of_file
from tests.support.command import qstore as command

pytestmark = pytest.mark.postgresql


@pytest.mark.parametrize(
    ("text", "hosts", "ports"),
    [
        ("a:1,b:2/db", "a,b", "1,2"),
        ("a,b:2/db?sslmode=require", "a,b", "5432,2"),
        ("[::1]:1,%2Ftmp:2/db", "::1,/tmp", "1,2"),
        ("/db?host=a:1&host=b", "a,b", "1,5432"),
        ("/db?host=a,b&port=1", "a,b", "1,1"),
        ("/db?host=a,b", "a,b", "5432,5432"),
    ],
)
def test_each_spelling_is_read(text, hosts, ports, monkeypatch):
    monkeypatch.delenv("PGPORT", raising=False)
    url = of_file(f"postgresql://ada:1,p%40ss@{text}")
    assert (url.username, url.password, url.host, url.database) == ("ada", "1,p@ss", None, "db")
    assert (url.query["host"], url.query["port"]) == (hosts, ports)


@pytest.mark.parametrize("query", ["host=a,b,c&port=1,2", "host=a,b&port=1,x"])
def test_wrong_ports_are_refused(query):
    with pytest.raises(qstore.InvalidInput, match="port"):
        of_file(f"postgresql:///db?{query}")


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        ("/db?host=a,b&port=1,2", "/db?host=b:2&host=a:1", True),
        ("/db?host=a,b&port=1,2", "/db?host=c,d&port=1,2", False),
        ("/db?host=a,b&port=1,2", "/db?host=a,b&port=3,4", False),
        ("/db?host=a,b", "/other?host=a,b", False),
        ("/db?host=a,b", "/db", False),
        ("/db?host=/tmp", "/db", True),
        ("/db?host=a&port=1", "a:1/db", True),
    ],
)
def test_the_hosts_decide_whether_it_is_the_same_database(one, other, same):
    assert same_database(*(create_engine(f"postgresql+psycopg://{each}") for each in (one, other))) is same


@pytest.fixture
def target(url, tmp_path):
    """A URL whose first server is down: its directory has no socket."""
    host, port = url.query.get("host", url.host), url.query.get("port", url.port or 5432)
    query = {"host": [f"{tmp_path}:1", f"{host}:{port}"], "target_session_attrs": "read-write"}
    return url.create(url.drivername, url.username, url.password, database=url.database, query=query)


@pytest.mark.slow
def test_stores_views_and_the_dashboard_find_the_primary(target):
    with qstore.LocalQueueRepository.open(target) as queue:
        queue.send("order 17")
    with qstore.open_view(target) as view:
        assert "localqueue" in view.stores
    site = dashboard.wsgi(target, authorize=lambda _: "read")
    assert Client(site).get("/").status_code == 200
    site.close()
    engine = qstore.open_engine(target, read_only=True)
    for _ in range(2):  # also after a rollback
        with engine.connect() as connection, pytest.raises(DBAPIError, match="read-only"):
            connection.exec_driver_sql("CREATE TABLE mine ()")
    engine.dispose()


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_async_code_finds_the_primary(target, driver):
    async def main(url):
        async with qstore.AsyncLocalQueueRepository.open(url) as queue:
            await queue.send("order 17")
        engine = qstore.open_async_engine(url, read_only=True)
        for _ in range(2):
            async with engine.connect() as connection:
                with pytest.raises(DBAPIError, match="read-only"):
                    await connection.exec_driver_sql("CREATE TABLE mine ()")
        await engine.dispose()

    asyncio.run(main(target.set(drivername=f"postgresql+{driver}")))


@pytest.mark.slow
def test_commands_find_the_primary(target, tmp_path):
    text = target.render_as_string(hide_password=False)
    for arguments in (
        ("migrate", "upgrade", text, "--store", "activity"),
        ("migrate", "check", text),
        ("pause", text, "--store", "localqueue"),
        ("stats", text),
        ("copy", text, "data"),
    ):
        done = command(*arguments, cwd=tmp_path)
        assert done.returncode == 0, done
