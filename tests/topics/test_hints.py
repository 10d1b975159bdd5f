"""Without notifications, the newest entries are hints. The poll of all topics finds the entries without one."""

from contextlib import ExitStack, closing
from typing import Any
from unittest.mock import Mock

import pytest
from sqlalchemy import MetaData, insert

import qstore
from qstore.localkv.topics import feed, full_poll
from qstore.localkv.topics.databases import OPERATIONS
from qstore.localkv.topics.hints import HintPoll
from qstore.localkv.topics.layout import topic_of
from tests.contract.formats import V1, V2
from tests.support import mysql
from tests.support.conditions import PATIENCE, wait_until
from tests.support.databases import empty_database
from tests.support.marks import MYSQL, slow
from tests.support.reads import work_of

TTL = 600


@pytest.fixture(params=["sqlite", slow("turso"), MYSQL])
def kv_of_format(request, tmp_path, stored_format):
    if request.param == "mysql":
        url = mysql.database(stored_format)
        with qstore.LocalKvRepository.open(url) as kv:
            yield kv
        mysql.reuse(url, stored_format)
        return
    if request.param == "turso":
        pytest.importorskip("turso", reason="the extra test-all contains it")
    with qstore.LocalKvRepository.open(tmp_path, backend=request.param, format=stored_format) as kv:
        yield kv


def subscribe(stack, kv, count):
    """Return quiet topics' subscriptions, after the watcher has made its first read for them."""
    subscriptions = []
    for number in range(count):
        items = kv.topic(f"room:{number}", int, ttl=TTL).subscribe(after=0, wait=PATIENCE, keep_alive=0.005)
        assert next(stack.enter_context(closing(items))) is None
        subscriptions.append(filter(None, items))
    feeds = kv._database.watcher_for_feeds().feeds
    [topics] = feeds._feeds.values()
    wait_until(lambda: not topics._due)
    earlier_poll = feeds.polled_at
    kv.put("a change", b"")
    wait_until(lambda: feeds.polled_at > earlier_poll)
    return subscriptions


@pytest.mark.parametrize("stored_format", [V1, V2])
def test_a_hint_brings_an_entry_without_the_poll_of_all_topics(kv_of_format, monkeypatch):
    monkeypatch.setattr(feed, "FEW_TOPICS", 0)
    monkeypatch.setattr(feed, "ACTIVE_FOR", 0)
    monkeypatch.setattr(full_poll, "PAUSE_PER_TOPIC", 3600)
    kv = kv_of_format
    with ExitStack() as stack:
        for number, entries in enumerate(subscribe(stack, kv, 3)):
            with kv.lock("its rowid is used again"):
                pass
            kv.topic(f"room:{number}", int, ttl=TTL).publish(number)
            assert next(entries).value == number


@pytest.mark.parametrize("kv_url", ["sqlite", MYSQL], indirect=True)
def test_the_poll_in_parts_brings_the_entries_without_a_hint(kv, monkeypatch):
    monkeypatch.setattr(feed, "FEW_TOPICS", 0)
    monkeypatch.setattr(feed, "ACTIVE_FOR", 0)
    monkeypatch.setattr(full_poll, "PART", 2)
    monkeypatch.setattr(HintPoll, "read_hints", lambda *_: set())
    with ExitStack() as stack:
        for number, entries in enumerate(subscribe(stack, kv, 5)):
            kv.topic(f"room:{number}", int, ttl=TTL).publish(number)
            assert next(entries).value == number


@pytest.mark.parametrize("dialect", ["sqlite", MYSQL])
def test_the_poll_for_hints_reads_no_more_beside_many_keys_with_the_same_ttl(dialect, tmp_path):
    metadata = MetaData()
    stores = qstore.mount(metadata)
    source: Any = OPERATIONS[dialect].hints

    def work_beside(connection, keys):
        if dialect == "mysql":  # stop the clock, so that all keys are new, however slowly they are written
            connection.exec_driver_sql("SET timestamp = 1800000000")
        kv = stores.localkv(connection)
        old_keys = [{"key": f"old {keys} {number}", "value": b"", "expires_at": 2**50} for number in range(keys)]
        connection.execute(insert(stores.KvEntry), old_keys)
        kv.put_many({f"cache {keys} {number}": b"" for number in range(keys)}, ttl=TTL)
        if dialect == "mysql":
            connection.exec_driver_sql("SET timestamp = 1800000000.5")
        kv.topic("room", int, ttl=TTL).publish(keys)
        found = set()
        work = work_of(connection, lambda: found.update(kv._database.read(source.newest_entries, [1000 * TTL])))
        assert set(map(topic_of, found)) == {"room"}
        return work

    with empty_database(dialect, tmp_path / "app.sqlite") as engine:
        metadata.create_all(engine)
        with engine.begin() as connection:
            assert work_beside(connection, 300) * 1.1 >= work_beside(connection, 5000)


@pytest.mark.parametrize(
    ("dialect", "keys", "read_at"),
    [("mysql", set(), [0, 120]), ("mysql", {"a key"}, [0, 60, 120, 180]), ("sqlite", set(), [0, 60, 120, 180])],
)
def test_only_an_idle_mysql_is_asked_less_often(dialect, keys, read_at):
    source: Any = OPERATIONS[dialect].hints
    poll = HintPoll(Mock(), source)
    found = []
    for milliseconds in (0, 60, 120, 180):
        read = Mock(return_value=keys)
        poll.read_hints(read, milliseconds / 1000)
        if read.called:
            found.append(milliseconds)
    assert found == read_at
