"""An idle subscriber costs no statement, and the work for one topic does not grow with the other topics."""

import asyncio
import math
from contextlib import ExitStack, aclosing, closing
from itertools import islice
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import create_engine, event, make_url
from sqlalchemy.ext.asyncio import create_async_engine

from qstore import AsyncLocalKvRepository, InvalidInput, LocalKvRepository
from qstore.backends.postgresql import listener, notifier
from qstore.backends.postgresql.announcements import Announcements
from qstore.localkv.topics import feed, full_poll, sqlite, subscription, watch
from qstore.localkv.topics.databases import OPERATIONS
from qstore.localkv.topics.layout import entry_key, hint_of
from qstore.localkv.topics.reading import Position
from tests.support.conditions import wait_until
from tests.support.databases import async_url
from tests.support.marks import POSTGRESQL
from tests.support.situations import disposed

only_sqlite = pytest.mark.parametrize("kv_url", ["sqlite"], indirect=True)


def watches_of(kv):
    """Return all watches to which the feeds of a repository still refer."""
    found = set()
    for of_store in kv._database.watcher_for_feeds().feeds._feeds.values():
        found.update(of_store.watches.values(), of_store._waiting, of_store._active, of_store._due)
        found.update(of_store._full_poll.unread)
        found.update(*of_store._by_hint.values())
    return found


def polled(topics, newest_entries=()):
    """Let a feed poll once, and return the names of the topics that it reads."""
    names = set()

    def read(_context, operation, *arguments):
        if operation is OPERATIONS["sqlite"].current_schema:
            return "main"
        if operation is sqlite.newest_entries:
            return set(newest_entries)
        names.update(position.topic for position in arguments[1])
        return {}

    topics.poll(read)
    return names


def test_keep_alives_need_no_connection_of_the_pool(kv, kv_engine):
    with LocalKvRepository(kv_engine) as localkv:
        items: Any = localkv.topic("room", int).subscribe(after=0, wait=50, keep_alive=0.005)
        with closing(items):
            assert next(items) is None
            checkouts = []
            event.listen(kv_engine.pool, "checkout", lambda *_: checkouts.append(kv_engine.pool.checkedout()))
            assert list(islice(items, 3)) == [None] * 3
            kv.topic("room", int).publish(17)
            assert next(filter(None, items)).value == 17
            assert next(items) is None
            assert not any(checkouts)
        assert not watches_of(localkv)


def test_async_pages_get_keep_alives_and_leave_no_watch(kv, kv_url):
    async def page(topic):
        async with aclosing(topic.subscribe(after=0, wait=50, keep_alive=0.005)) as items:
            assert await anext(items) is None
            await are_open.wait()
            entry = None
            while entry is None:
                entry = await anext(items)
            assert await anext(items) is None
            return entry.value

    async def publish():
        await are_open.wait()
        kv.topic("room", int).publish(17)

    async def serve():
        async with AsyncLocalKvRepository.open(async_url(make_url(kv_url))) as localkv:
            topic = localkv.topic("room", int)
            assert list(await asyncio.gather(page(topic), page(topic), publish())) == [17, 17, None]
            assert not watches_of(localkv._sync)

    are_open = asyncio.Barrier(3)
    asyncio.run(serve())


@only_sqlite
def test_the_silence_counts_from_the_last_yield_and_none_does_not_reset_wait(kv, monkeypatch):
    sleeps = []

    class ShortWatch(watch.Watch):
        """Ends after 5 s of a simulated clock, and lets the subscriber read, as for a tenant."""

        def __init__(self, *arguments):
            super().__init__(*arguments)
            self.woken = SimpleNamespace(wait=self.sleep, set=lambda: None)

        def sleep(self, seconds):
            sleeps.append(min(seconds, 5))
            self.finish(None, must_read=sum(sleeps) < 60)
            if sum(sleeps) == 20:
                topic.publish(17)

    monkeypatch.setattr(feed, "Watch", ShortWatch)
    monkeypatch.setattr(subscription, "LONGEST_SLEEP", math.inf)
    monkeypatch.setattr(subscription, "time", SimpleNamespace(monotonic=lambda: sum(sleeps)))
    topic = kv.topic("room", int)
    items = [(sum(sleeps), item and item.value) for item in topic.subscribe(after=0, wait=40, keep_alive=15)]
    assert items == [(15, None), (20, 17), (35, None), (50, None)]
    assert sum(sleeps) == 60


@only_sqlite
def test_closing_the_repository_ends_the_watcher_during_a_keep_alive(kv):
    watcher = kv._database.watcher_for_feeds()
    items = kv.topic("room", int).subscribe(after=0, keep_alive=0.005)
    assert next(items) is None
    kv.close()
    wait_until(lambda: not watcher._is_running.locked())
    assert list(items) == []


@only_sqlite
@pytest.mark.parametrize("seconds", [0, -1, math.nan, "15"])
def test_an_invalid_keep_alive_is_refused(kv, seconds):
    with pytest.raises(InvalidInput, match="keep_alive"):
        kv.topic("room", int).subscribe(after=0, keep_alive=seconds)


@only_sqlite
def test_among_many_topics_a_poll_reads_only_the_new_the_announced_and_the_active(kv, monkeypatch):
    monkeypatch.setattr(feed, "FEW_TOPICS", 1)
    monkeypatch.setattr(full_poll, "PAUSE_PER_TOPIC", 3600)
    monkeypatch.setattr(feed, "ACTIVE_FOR", 3600)
    topics = feed.TopicFeed(kv._database.context, OPERATIONS["sqlite"], "main")

    with ExitStack() as subscribers:

        def subscribe(name, *, is_active=False):
            subscribers.enter_context(topics.watching(Position(name, 0), None, is_active=is_active))

        subscribe("first")
        subscribe("quiet")
        subscribe("busy", is_active=True)
        assert polled(topics) == {"first", "quiet", "busy"}
        subscribe("new")
        assert polled(topics) == {"first", "busy", "new"}
        assert not topics.note_hint(hint_of("of another process"))
        assert topics.note_hint(hint_of("quiet"))
        assert polled(topics) == {"first", "busy", "quiet"}
        assert polled(topics) == {"first", "busy"}


@only_sqlite
def test_frequent_polls_for_a_busy_topic_do_not_put_off_the_poll_of_a_quiet_topic(kv, monkeypatch):
    monkeypatch.setattr(feed, "ACTIVE_FOR", 0)
    monkeypatch.setattr(full_poll, "PAUSE_PER_TOPIC", 5)
    second = 0
    for module in (feed, watch):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: second))
    topics = feed.TopicFeed(kv._database.context, OPERATIONS["sqlite"], "main")
    quiet_polled_at = []
    with (
        topics.watching(Position("quiet", 0), None, is_active=False),
        topics.watching(Position("busy", 0), None, is_active=False),
    ):
        for second in range(25):
            topics.note_hint(hint_of("busy"))
            if "quiet" in polled(topics):
                quiet_polled_at.append(second)
    assert quiet_polled_at == [0, 10, 20]


@only_sqlite
def test_few_topics_need_no_poll_for_hints(kv, monkeypatch):
    monkeypatch.setattr(feed, "ACTIVE_FOR", 0)
    monkeypatch.setattr(full_poll, "PAUSE_PER_TOPIC", 3600)
    topics = feed.TopicFeed(kv._database.context, OPERATIONS["sqlite"], "main")
    with topics.watching(Position("room", 0), None, is_active=False):
        assert polled(topics) == {"room"}
        assert polled(topics, [entry_key("room", 1)]) == set()


@only_sqlite
def test_a_new_entry_is_a_hint_once(kv, monkeypatch):
    monkeypatch.setattr(feed, "FEW_TOPICS", 0)
    monkeypatch.setattr(full_poll, "PAUSE_PER_TOPIC", 3600)
    topics = feed.TopicFeed(kv._database.context, OPERATIONS["sqlite"], "main")
    with (
        topics.watching(Position("room", 0), None, is_active=False),
        topics.watching(Position("room:1", 0), None, is_active=False),
    ):
        assert polled(topics) == {"room", "room:1"}
        assert polled(topics, [entry_key("room:1", 7), entry_key("of another process", 7)]) == {"room:1"}
        assert polled(topics, [entry_key("room:1", 7), entry_key("room", 1)]) == {"room"}


@only_sqlite
@pytest.mark.parametrize(("has_notifications", "sizes"), [(False, [4, 4, 2, 4, 4, 2]), (True, [10] * 6)])
def test_the_poll_of_all_topics_has_parts_only_beside_a_poll_for_hints(kv, monkeypatch, has_notifications, sizes):
    monkeypatch.setattr(feed, "FEW_TOPICS", 0)
    monkeypatch.setattr(full_poll, "PART", 4)
    monkeypatch.setattr(full_poll, "PAUSE_PER_TOPIC", 0)
    operations = OPERATIONS["sqlite"]._replace(hints=None) if has_notifications else OPERATIONS["sqlite"]
    topics = feed.TopicFeed(kv._database.context, operations, "main")
    names = {f"room {number}" for number in range(10)}
    with ExitStack() as subscribers:
        for name in names:
            subscribers.enter_context(topics.watching(Position(name, 0), None, is_active=False))
        topics._due.clear()
        parts = [polled(topics) for _ in sizes]
        assert [len(part) for part in parts] == sizes
        assert set().union(*parts[:3]) == set().union(*parts[3:]) == names
        polled(topics)
    assert not topics._full_poll.unread


@pytest.mark.parametrize("kv_url", [POSTGRESQL], indirect=True)
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "psycopg_async", "asyncpg"])
def test_a_hint_finds_a_quiet_topic_also_after_many_hints_for_other_processes(kv, kv_url, driver, monkeypatch):
    monkeypatch.setattr(feed, "ACTIVE_FOR", 0)
    monkeypatch.setattr(full_poll, "PAUSE_PER_TOPIC", 3600)
    monkeypatch.setattr(listener, "LONGEST_BACKOFF", 3600)
    monkeypatch.setattr(notifier, "CHECK_INTERVAL", 0)
    monkeypatch.setattr(Announcements, "pause", lambda *_: 3600)
    url = make_url(kv_url).set(drivername=f"postgresql+{driver}")

    def publish(engine):
        watcher = listener.Listener.of(engine)
        wait_until(lambda: watcher.feeds.polled_at > 0)
        wait_until(lambda: kv.topic("of another process", int).publish(0) or watcher._feeds_rest_until)
        kv.topic("room", int).publish(17)

    async def subscribe():
        engine = create_async_engine(url)
        async with AsyncLocalKvRepository(engine) as localkv:
            entries = localkv.topic("room", int).subscribe(after=0, wait=20)
            entry, _ = await asyncio.gather(anext(entries), asyncio.to_thread(publish, engine.sync_engine))
        await engine.dispose()
        return entry

    if "async" in driver:
        assert asyncio.run(subscribe()).value == 17
        return
    with disposed(create_engine(url)) as engine, LocalKvRepository(engine) as localkv:
        items = localkv.topic("room", int).subscribe(after=0, wait=20, keep_alive=0.01)
        assert next(items) is None
        publish(engine)
        assert next(filter(None, items)).value == 17
