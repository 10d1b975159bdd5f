"""A subscriber that waits outlasts outages with each driver, and gets the errors that last."""

import asyncio
import socket
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from threading import Thread
from unittest import mock

import pytest
from sqlalchemy import MetaData, create_engine, event
from sqlalchemy.ext.asyncio import create_async_engine

import qstore
from qstore import AsyncLocalKvRepository, LocalKvRepository
from qstore.backends.database.feeds import Feeds
from qstore.localkv.topics import reading, subscription
from qstore.localkv.topics.layout import entry_key, head_key
from tests.support import mysql, postgres
from tests.support.conditions import PATIENCE, wait_until
from tests.support.databases import empty_database
from tests.support.marks import exhaustive, on_mysql, on_postgresql
from tests.support.mysql_proxy import MySQLProxy
from tests.support.pgbouncer import left_in_sessions, pgbouncer
from tests.support.proxy import start_proxy
from tests.support.replicas import HOST, replicas
from tests.support.situations import disposed

pytestmark = pytest.mark.slow

ASYNC_DRIVERS = ("aiosqlite", "asyncpg", "psycopg_async", "asyncmy", "aiomysql")

ON_SERVERS = [
    on_postgresql(pytest.param("postgresql", "psycopg")),
    on_postgresql(pytest.param("postgresql", "psycopg2")),
    on_postgresql(pytest.param("postgresql", "psycopg_async")),
    on_postgresql(pytest.param("postgresql", "asyncpg")),
    on_mysql(pytest.param("mysql", "pymysql")),
    on_mysql(pytest.param("mysql", "asyncmy")),
    exhaustive(on_mysql(pytest.param("mysql", "aiomysql"))),
    exhaustive(on_mysql(pytest.param("mysql", "mariadbconnector"))),
]

each_server = pytest.mark.parametrize(("database", "driver"), ON_SERVERS)

metadata = MetaData()
stores = qstore.mount(metadata)


@pytest.fixture
def engine(database, tmp_path):
    """The engine of the publisher."""
    with empty_database(database, tmp_path / "app.sqlite") as engine:
        metadata.create_all(engine)
        engine.dispose()
        yield engine


@pytest.fixture
def watcher(monkeypatch):
    """Count the polls and the failures of the watchers."""
    counts, poll, note_failure = Counter(), Feeds.poll, Feeds.note_failure

    def counted_poll(feeds, read):
        outcome = poll(feeds, read)
        counts["polls"] += 1
        return outcome

    def counted_failure(feeds, error):
        has_readers = feeds.has_readers  # the watcher of an earlier test can fail when its database is dropped
        note_failure(feeds, error)
        counts["failures"] += has_readers

    monkeypatch.setattr(Feeds, "poll", counted_poll)
    monkeypatch.setattr(Feeds, "note_failure", counted_failure)
    return counts


def publish(engine, *values):
    for value in values:
        stores.localkv(engine).topic("room", str).publish(value)
    engine.dispose()  # an outage would end its connections


class Subscriber:
    """Reads in a thread until the value "end". With `opening`, it opens a repository, and otherwise has an engine."""

    def __init__(self, url, driver, *, opening=None, **engine_options):
        self.values = []
        self.ended = Future()
        self._opening = opening
        self._engine_options = engine_options
        self._driver = driver
        backend = url.get_backend_name()
        self._url = mysql.with_driver(url, driver) if backend == "mysql" else url.set(drivername=f"{backend}+{driver}")
        Thread(target=self._run, daemon=True).start()

    def wait_for(self, *values):
        wait_until(lambda: self.values == list(values) or self.ended.done())
        if self.ended.done():
            self.ended.result()
        assert self.values == list(values)

    def wait_for_end(self):
        self.ended.result(PATIENCE)
        return self.values

    def _run(self):
        try:
            if self._driver in ASYNC_DRIVERS:
                asyncio.run(self._open_async())
            else:
                self._open()
        except Exception as error:  # noqa: BLE001  the test gets it
            self.ended.set_exception(error)
        else:
            self.ended.set_result(None)

    def _open(self):
        if self._opening is not None:
            with LocalKvRepository.open(self._url, **self._opening) as kv:
                self._read(kv)
        else:
            with disposed(create_engine(self._url, **self._engine_options)) as engine:
                self._read(stores.localkv(engine))

    async def _open_async(self):
        if self._opening is not None:
            async with AsyncLocalKvRepository.open(self._url, **self._opening) as kv:
                await self._read_async(kv)
            return
        engine = create_async_engine(self._url, **self._engine_options)
        try:
            await self._read_async(stores.localkv(engine))
        finally:
            await engine.dispose()

    def _read(self, kv):
        for entry in kv.topic("room", str).subscribe(after=0):
            self.values.append(entry.value)
            if entry.value == "end":
                return

    async def _read_async(self, kv):
        async for entry in kv.topic("room", str).subscribe(after=0):
            self.values.append(entry.value)
            if entry.value == "end":
                return


def waiting_subscriber(engine, watcher, url, driver, **options):
    """Return a subscriber that has got the value "before" from the watcher."""
    subscriber = Subscriber(url, driver, **options)
    wait_until(lambda: watcher["polls"] or subscriber.ended.done())
    publish(engine, "before")
    subscriber.wait_for("before")
    return subscriber


def warnings_of(caplog):
    return [record.getMessage() for record in caplog.records if record.name == "qstore.watcher"]


def proxy_for(url):
    return closing(MySQLProxy(url)) if url.get_backend_name() == "mysql" else start_proxy(url)


def end_sessions(url):
    if url.get_backend_name() == "mysql":
        mysql.end_sessions(url)
        return
    with postgres.connect(postgres.server()) as connection:
        connection.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s", [url.database])


def refusing_connections(proxy):
    return mock.patch.object(proxy, "_serve", socket.socket.close)


@each_server
@pytest.mark.timing
def test_a_silent_connection_is_replaced(engine, watcher, driver, monkeypatch):
    monkeypatch.setattr(subscription, "SILENCE", 0.3)
    with proxy_for(engine.url) as proxy:
        subscriber = waiting_subscriber(engine, watcher, proxy.url, driver)
        proxy.silence()
        publish(engine, "during")
        subscriber.wait_for("before", "during")
        publish(engine, "after", "end")
        subscriber.wait_for("before", "during", "after", "end")
        assert proxy.dropped
    subscriber.wait_for_end()  # asyncpg cannot close the silent connection in the pool while the proxy runs


@each_server
def test_a_subscriber_goes_on_after_the_server_has_ended_its_sessions(engine, watcher, driver):
    subscriber = waiting_subscriber(engine, watcher, engine.url, driver, opening={})
    end_sessions(engine.url)
    wait_until(lambda: watcher["failures"])
    publish(engine, "after", "end")
    assert subscriber.wait_for_end() == ["before", "after", "end"]


@each_server
def test_each_outage_is_logged_once(engine, watcher, driver, caplog):
    with proxy_for(engine.url) as proxy:
        subscriber = waiting_subscriber(engine, watcher, proxy.url, driver)
        with refusing_connections(proxy):
            end_sessions(engine.url)
            wait_until(lambda: watcher["failures"] >= 2)
            publish(engine, "during")
        subscriber.wait_for("before", "during")
        [warning] = warnings_of(caplog)
        assert "cannot read for the subscribers" in warning

        end_sessions(engine.url)
        wait_until(lambda: len(warnings_of(caplog)) == 2)
        publish(engine, "end")
        assert subscriber.wait_for_end() == ["before", "during", "end"]


def lose_last_entry(engine):
    """Leave the topic as it is on a standby that lacks the last commit."""
    kv = stores.localkv(engine)
    last_id = kv.topic("room", str).last_id()
    kv.delete(entry_key("room", last_id))
    kv.put(head_key("room"), b"%d" % (last_id - 1))
    engine.dispose()


@each_server
def test_a_subscriber_notices_lost_commits_right_after_an_outage(engine, watcher, driver, monkeypatch):
    monkeypatch.setattr(reading, "CHECK_INTERVAL", 3600)
    subscriber = waiting_subscriber(engine, watcher, engine.url, driver)
    publish(engine, "lost")
    subscriber.wait_for("before", "lost")
    lose_last_entry(engine)
    end_sessions(engine.url)
    with pytest.raises(qstore.EntriesMissed):
        subscriber.wait_for_end()


@pytest.mark.postgresql
@pytest.mark.parametrize("database", ["postgresql"])
def test_a_subscriber_that_was_busy_during_an_outage_notices_lost_commits(engine, watcher, monkeypatch):
    monkeypatch.setattr(reading, "CHECK_INTERVAL", 3600)
    publish(engine, "before", "lost")
    with LocalKvRepository.open(engine.url) as kv, ThreadPoolExecutor(1) as threads:
        busy = kv.topic("room", str).subscribe(after=0, wait=PATIENCE)
        assert [next(busy).value, next(busy).value] == ["before", "lost"]
        waiting = threads.submit(next, kv.topic("hall", str).subscribe(after=0, wait=PATIENCE))
        wait_until(lambda: watcher["polls"])
        lose_last_entry(engine)
        end_sessions(engine.url)
        wait_until(lambda: watcher["failures"])
        stores.localkv(engine).topic("hall", str).publish("after")
        assert waiting.result().value == "after"
        with pytest.raises(qstore.EntriesMissed):
            next(busy)


@pytest.fixture
def one_connection(engine):
    """The URL of a MySQL account that may have one connection, so that the pool leaves none for the watcher."""
    name = engine.url.database
    mysql.rows(engine.url, f"CREATE USER {name} WITH MAX_USER_CONNECTIONS 1")
    mysql.rows(engine.url, f"GRANT ALL ON {name}.* TO {name}")
    yield engine.url.set(username=name, password="")
    mysql.rows(engine.url, f"DROP USER {name}")


@pytest.mark.mysql
@pytest.mark.parametrize("database", ["mysql"])
def test_a_refused_watcher_pauses_before_its_next_login(one_connection, watcher, monkeypatch):
    monkeypatch.setattr("qstore.backends.database.watcher.ERROR_PAUSE", 600)
    with disposed(create_engine(one_connection)) as engine, stores.localkv(engine) as kv:
        event.listen(engine, "do_connect", lambda *_: time.sleep(0.05))  # the subscriber is back during each login
        while not watcher["failures"]:
            assert list(kv.topic("room", str).subscribe(after=0, wait=0.5)) == []
        assert watcher["failures"] <= 2  # the wake-up by the first reader can end the first pause


@pytest.mark.parametrize(("database", "driver"), [("sqlite", "pysqlite"), ("sqlite", "aiosqlite"), *ON_SERVERS])
def test_a_lasting_error_reaches_the_subscriber(engine, watcher, driver):
    subscriber = waiting_subscriber(engine, watcher, engine.url, driver)
    metadata.tables["qstore_localkv_kv"].drop(engine)
    with pytest.raises(qstore.FormatError):
        subscriber.wait_for_end()


@pytest.mark.postgresql
@pytest.mark.parametrize("database", ["postgresql"])
@pytest.mark.parametrize(
    ("driver", "options"),
    [
        ("psycopg", {"opening": {"pooled": True}}),
        ("asyncpg", {"opening": {"pooled": True}}),
        ("psycopg", {"connect_args": {"prepare_threshold": None}}),
        ("psycopg_async", {"connect_args": {"prepare_threshold": None}}),
        ("psycopg2", {}),
    ],
    ids=lambda value: value if isinstance(value, str) else "opened" if "opening" in value else "engine",
)
def test_a_subscriber_works_behind_pgbouncer(engine, watcher, driver, options, caplog):
    values = [f"entry {number}" for number in range(10)]  # psycopg prepares a statement at its sixth use
    with pgbouncer(engine.url) as url, LocalKvRepository.open(url, pooled=True) as kv:
        subscriber = waiting_subscriber(engine, watcher, url, driver, **options)
        for number, value in enumerate(values, 1):
            kv.topic("room", str).publish(value)
            subscriber.wait_for("before", *values[:number])
        publish(engine, "end")
        subscriber.wait_for_end()
        assert left_in_sessions(url) == set()
    assert warnings_of(caplog) == []


WITH_GEVENT = """
from gevent import monkey
monkey.patch_all()

import sys
from itertools import islice
import gevent
from qstore import LocalKvRepository

with LocalKvRepository.open(sys.argv[1]) as kv:
    topic = kv.topic("room", int)
    received = [[] for _ in range(20)]

    def read(values):
        for entry in islice(topic.subscribe(after=0), 5):
            values.append(entry.value)

    subscribers = [gevent.spawn(read, values) for values in received]
    for number in range(5):
        topic.publish(number)
        while any(len(values) <= number for values in received) and not any(task.exception for task in subscribers):
            gevent.sleep(0.01)
    gevent.joinall(subscribers, raise_error=True)
print({tuple(values) for values in received})
"""


@pytest.mark.exhaustive_if(kv_url="mysql")
def test_subscribers_that_wait_let_other_greenlets_run(kv_url):
    pytest.importorskip("gevent", reason="the extra test-all contains it")
    command = [sys.executable, "-c", WITH_GEVENT, kv_url]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert (ended.stderr, ended.stdout) == ("", "{(0, 1, 2, 3, 4)}\n")


@pytest.mark.postgresql
def test_the_watcher_polls_a_standby_which_refuses_listen(watcher):
    with replicas() as (_, standby, url), disposed(create_engine(url)) as engine:
        metadata.create_all(engine)
        wait_until(lambda: standby.rows("SELECT to_regclass('qstore_localkv_kv')") != [(None,)])
        of_standby = url.set(host=HOST, port=standby.port, query={})
        subscribers = [Subscriber(of_standby, driver) for driver in ("psycopg", "asyncpg")]
        wait_until(lambda: watcher["polls"] or watcher["failures"])
        publish(engine, "end")
        assert [subscriber.wait_for_end() for subscriber in subscribers] == [["end"]] * 2
        assert not watcher["failures"]
