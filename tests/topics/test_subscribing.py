"""The watcher reads for the subscribers that wait, however many they are."""

import asyncio
import gc
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from sqlalchemy import Engine, MetaData, NullPool, create_engine, event, make_url
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine
from sqlalchemy.orm import Session

from qstore import AsyncLocalKvRepository, EntriesMissed, LocalKvRepository, LocalQueueRepository, mount
from qstore.backends.database.mounted_pools import on_mounted_pool
from qstore.backends.database.side_pools import TwinPool
from qstore.backends.database.watcher import Watcher
from qstore.backends.postgresql.announcements import Announcements
from qstore.backends.postgresql.listener import Listener
from qstore.backends.postgresql.notifier import FEEDS
from qstore.localkv.topics import feed, full_poll, reading
from qstore.localkv.topics.reading import Page
from tests.support.conditions import wait_until
from tests.support.databases import async_url, empty_database
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.situations import disposed


def watcher_of(kv):
    return kv._database.watcher_for_feeds()


def publish_together(topic, engine, numbers):
    with Session(engine) as session, session.begin():
        for number in numbers:
            topic.within(session).publish(number)


def test_a_subscriber_that_stops_reading_holds_one_page_and_later_gets_the_rest(kv, kv_engine):
    topic = LocalKvRepository(kv_engine).topic("room", int)
    publish_together(topic, kv_engine, range(250))
    entries = kv.topic("room", int).subscribe(after=0)
    assert next(entries).value == 0
    assert [len(page.entries) for page in gc.get_objects() if type(page) is Page] == [100]
    assert not watcher_of(kv).feeds.has_readers
    assert [next(entries).value for _ in range(249)] == list(range(1, 250))
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(lambda: [next(entries).value for _ in range(250)])
        wait_until(lambda: watcher_of(kv).feeds.has_readers)
        publish_together(topic, kv_engine, range(250, 500))
        assert waiting.result(50) == list(range(250, 500))


def test_wait_ends_a_subscription_after_silence(kv):
    topic = kv.topic("room", int)
    topic.publish(1)
    assert [entry.value for entry in topic.subscribe(after=0, wait=0.05)] == [1]
    assert not watcher_of(kv).feeds.has_readers


def test_the_copies_of_an_engine_share_a_watcher(kv, kv_engine):
    copies = [LocalKvRepository(kv_engine.execution_options(request=number)) for number in range(2)]
    assert watcher_of(copies[0]) is watcher_of(copies[1])


@pytest.mark.parametrize("kv_url", [POSTGRESQL, MYSQL], indirect=True)
def test_a_subscriber_stays_in_the_schema_that_a_checkout_chooses(kv, kv_engine):
    is_mysql = kv_engine.dialect.name == "mysql"
    tenant = f"{kv_engine.url.database}_north"
    own_thread = threading.get_ident()

    @event.listens_for(kv_engine, "checkout")
    def choose_tenant(connection, *_):
        if threading.get_ident() == own_thread:
            with closing(connection.cursor()) as cursor:
                cursor.execute(f"USE {tenant}" if is_mysql else f"SET search_path = {tenant}")
            connection.commit()

    def publish_in_both():
        wait_until(lambda: watcher_of(localkv).feeds.has_readers)
        kv.topic("room", str).publish("foreign")
        wait_until(lambda: watcher_of(localkv).feeds.polled_at > 0)
        time.sleep(0.1)  # gives the watcher the chance to deliver the foreign entry
        north.localkv(admin).topic("room", str).publish("own")

    metadata = MetaData()
    north = mount(metadata, stores="localkv", schema=tenant)
    with disposed(create_engine(kv_engine.url)) as admin, ThreadPoolExecutor(1) as threads:
        with admin.begin() as connection:
            connection.exec_driver_sql(f"CREATE SCHEMA {tenant}")
        try:
            metadata.create_all(admin)
            localkv = LocalKvRepository(kv_engine)
            publishing = threads.submit(publish_in_both)
            assert next(localkv.topic("room", str).subscribe(after=0, wait=50)).value == "own"
            publishing.result()
        finally:
            with admin.begin() as connection:
                connection.exec_driver_sql(f"DROP SCHEMA {tenant} {'' if is_mysql else 'CASCADE'}")


@pytest.mark.parametrize("kv_url", ["sqlite", POSTGRESQL], indirect=True)
def test_a_subscriber_stays_in_the_database_that_a_listener_chooses(kv, kv_url, tmp_path):
    engine = create_engine(kv_url, poolclass=NullPool)
    own_thread = threading.get_ident()

    @event.listens_for(engine, "do_connect")
    def choose_tenant(dialect, *_):
        if threading.get_ident() != own_thread:
            return None
        arguments, options = dialect.create_connect_args(north.url)
        return dialect.connect(*arguments, **options)

    with empty_database(engine.name, tmp_path / "north.sqlite") as north:
        LocalKvRepository.open(north.url).close()
        topic = LocalKvRepository(engine).topic("room", str)
        entries = topic.subscribe(after=0, wait=50)
        for _ in range(2):  # for the second entry, the subscriber waits
            kv.topic("room", str).publish("foreign")
            topic.publish("own")
            assert next(entries).value == "own"


@pytest.mark.slow
@pytest.mark.parametrize("kv_url", ["sqlite", POSTGRESQL], indirect=True)
def test_a_waiting_subscriber_outlasts_a_listener_that_gets_no_token_for_a_while(kv, kv_url):
    engine = create_engine(kv_url, poolclass=NullPool)
    failures = []

    @event.listens_for(engine, "do_connect")
    def fetch_token(*_):
        if failures:
            raise failures.pop()

    kv.topic("room", int).publish(1)
    entries = LocalKvRepository(engine).topic("room", int).subscribe(after=0, wait=50)
    assert next(entries).value == 1
    failures += [RuntimeError("for the subscriber"), RuntimeError("for the watcher")]
    kv.topic("room", int).publish(2)
    assert next(entries).value == 2


def test_a_quiet_topic_is_still_polled(kv, monkeypatch):
    monkeypatch.setattr(feed, "ACTIVE_FOR", 0)
    monkeypatch.setattr(full_poll, "PAUSE_PER_TOPIC", 0.05)
    topic = kv.topic("room", int)
    topic.publish(1)
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(next, topic.subscribe(after=topic.last_id(), wait=40))
        wait_until(lambda: watcher_of(kv).feeds.polled_at > 0)
        topic.publish(2)
        assert waiting.result().value == 2


def test_a_waiting_subscriber_passes_into_a_new_series_and_notices_expired_entries(tmp_path, clock, monkeypatch):
    monkeypatch.setattr(reading, "CHECK_INTERVAL", 0)
    with LocalKvRepository.open(tmp_path, clock=clock) as kv:
        topic = kv.topic("room", str, ttl=60)
        topic.publish("old")
        entries = topic.subscribe(after=0, wait=40)
        assert next(entries).value == "old"
        clock.advance(3 * 86_400)
        topic.publish("new")
        assert next(entries).value == "new"
        topic.publish("expires unseen")
        clock.advance(60)
        with pytest.raises(EntriesMissed):
            next(entries)


@pytest.mark.slow
def test_many_async_subscribers_need_no_more_connections_or_threads_than_one(kv_url, kv):
    async def subscribe(count):
        engine = create_async_engine(async_url(make_url(kv_url)), pool_size=1, max_overflow=0)
        connections = []
        event.listen(engine.sync_engine, "connect", lambda *_: connections.append(1))
        localkv = AsyncLocalKvRepository(engine)
        topic = localkv.topic("room", int)
        after = await topic.last_id()
        waiting = [asyncio.ensure_future(anext(topic.subscribe(after=after))) for _ in range(count + 1)]
        watcher = watcher_of(localkv._sync)
        feeds = watcher.feeds

        def watches():
            return [watch.subscribers for each in feeds._feeds.values() for watch in each.watches.values()]

        while watches() != [count + 1] or feeds.polled_at < 0:  # noqa: ASYNC110  the watcher sets no event
            await asyncio.sleep(0.01)
        waiting.pop().cancel()
        threads = threading.active_count()
        of_repositories = AsyncEngine(on_mounted_pool(engine.sync_engine, TwinPool))
        async with of_repositories.connect():  # the pool has no connection left
            kv.topic("room", int).publish(count)
            assert {entry.value for entry in await asyncio.gather(*waiting)} == {count}
        await localkv.close()
        await engine.dispose()
        await asyncio.to_thread(wait_until, lambda: not watcher._is_running.locked())
        return len(connections), threads

    one = asyncio.run(subscribe(1))
    many = asyncio.run(subscribe(200))
    assert many[0] == one[0] == 2
    assert many[1] <= one[1]


@pytest.mark.parametrize("kv_url", [POSTGRESQL], indirect=True)
def test_topics_and_queues_share_a_connection_but_not_their_notifications(kv_url, monkeypatch):
    monkeypatch.setattr(Listener, "slow_poll", 3600)
    monkeypatch.setattr(Announcements, "pause", lambda *_: 3600)  # only notifications cause polls
    queue_polls, poll = [], Watcher._poll

    def count_poll(*arguments):
        queue_polls.append(1)
        return poll(*arguments)

    monkeypatch.setattr(Watcher, "_poll", count_poll)

    def has_listeners(engine: Engine):
        with engine.connect() as connection:
            return connection.exec_driver_sql(FEEDS.is_held).scalar()

    with disposed(create_engine(kv_url)) as engine, ThreadPoolExecutor(2) as threads:
        with LocalKvRepository(engine) as kv, LocalQueueRepository(engine) as queue:
            receiving = threads.submit(queue.receive, wait=50)
            wait_until(lambda: Listener.of(engine)._of_queues.is_listened_to)
            entries = kv.topic("room", int).subscribe(after=0)
            for number in range(20):
                waiting = threads.submit(next, entries)
                wait_until(lambda: has_listeners(engine))
                kv.topic("room", int).publish(number)
                assert waiting.result(50).value == number
            assert len(queue_polls) <= 3
            queue.send("text")
            assert [message.payload for message in receiving.result()] == ["text"]
        wait_until(lambda: not has_listeners(engine))
