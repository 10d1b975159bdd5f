"""The page "Keys" shows what a localkv holds, and the navigation has only the tabs of existing stores."""

import os
import threading

import pytest

from qstore import LocalKvRepository
from qstore.dashboard import key_counts
from qstore.explore.rows import key_usage
from tests.support.conditions import wait_until
from tests.support.dashboard_pages import Shop, browsing
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_doctor")]


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """On a busy machine, each count can seem slow."""
    monkeypatch.setattr(key_counts, "PATIENCE", 50)
    monkeypatch.setattr(key_counts, "QUICK", 50)


def ten_keys(prefix, value=b"x"):
    return {f"{prefix}{number}": value for number in range(10)}


@pytest.mark.parametrize("empty_engine", ["sqlite", POSTGRESQL, MYSQL], indirect=True)
def test_bars_are_ranked_by_keys_and_values(empty_engine):
    kv = Shop(empty_engine).keys
    kv.put_many(ten_keys("page:<b>/", b"x" * 300) | ten_keys("page:") | ten_keys("user:", b"x" * 9))
    kv.put_many(ten_keys(f"seen:{'ä' * 20}", b""))
    kv.topic("room", int).publish(1)
    kv.cache("prices:2027", int, ttl=60).put("lamp", 1)
    with browsing(empty_engine) as visit, kv.lock("import"):
        top = visit("keys")
    assert top.text.index("page: 3.1 KiB 20") < top.text.index("seen: 460 B 10") < top.text.index("user: 150 B 10")
    assert f"import process {os.getpid()} on" in top.text
    assert "qstore:lock:NAME" in top.text
    assert "room 1 " in top.text
    assert "cache:prices:2027: " in top.text


@pytest.mark.parametrize("empty_engine", ["sqlite", POSTGRESQL, MYSQL], indirect=True)
def test_only_the_first_word_of_a_key_is_shown_however_many_keys_share_more(empty_engine):
    kv = Shop(empty_engine).keys
    kv.put_many(ten_keys("session:abc:") | ten_keys("flask_cache_abc/") | ten_keys("abc123:") | ten_keys("cache:abc:"))
    kv.put_many(dict.fromkeys(["reset/abc", "abc", f"{'abc' * 9}:"], b"x"))
    with browsing(empty_engine) as visit:
        page = visit("keys?prefix=session:")
    assert "abc" not in page.source
    for bar in (
        "session: 140 B 10",
        "flask_cache_ 180 B 10",
        "cache: 120 B 10",
        "reset/ 10 B 1",
        "other keys 123 B 12",
    ):
        assert bar in page.text
    assert "qstore kv prefixes" in page.text


def test_a_short_first_word_can_have_one_or_two_digits(shop):
    shown = ["oauth2:", "s3/", "i18n:"]
    hidden = ["17:", "2fa:", "k9s8t7:", "x7KqLmNpRsTuV:"]
    shop.keys.put_many({f"{word}secret": b"x" for word in [*shown, *hidden]})
    with browsing(shop.engine) as visit:
        words = visit("keys").text.split()
    assert [word for word in [*shown, *hidden] if word in words] == shown


def test_hidden_payloads_hide_all_but_the_first_word_of_a_topic(shop):
    shop.keys.topic("chat:secret-room", int).publish(1)
    with browsing(shop.engine, show_payloads=False) as visit:
        page = visit("keys")
    assert "chat:(hidden) 1" in page.text
    assert "secret-room" not in page.source


def test_hidden_payloads_hide_owners_and_all_but_the_first_word_of_a_lock(shop):
    with browsing(shop.engine, show_payloads=False) as visit, shop.keys.lock("import:ada"):
        page = visit("keys")
    assert "import:(hidden) hidden" in page.text


def test_the_page_lists_only_some_of_many_prefixes_locks_and_topics(shop):
    shop.keys.put_many({f"{first}{second}:": b"x" for first in "abcde" for second in "abcdefghij"})
    shop.keys.put_many({f"qstore:{kind}:{number}": b"1" for kind in ("lock", "topic") for number in range(100)})
    with browsing(shop.engine) as visit:
        page = visit("keys")
    assert "other keys 156 B 39" in page.text
    assert "These are the first 20" in page.text
    assert "The largest 12 of 100" in page.text
    assert len(page.links) < 130


def test_a_slow_count_runs_in_the_background_and_is_not_repeated_by_each_refresh(shop, monkeypatch):
    counts, may_end, prefixes = [], threading.Event(), key_usage.first_words

    def count_slowly(*arguments):
        counts.append(1)
        may_end.wait(50)
        return prefixes(*arguments)

    monkeypatch.setattr(key_usage, "first_words", count_slowly)
    monkeypatch.setattr(key_counts, "PATIENCE", 0.01)
    monkeypatch.setattr(key_counts, "QUICK", 0)
    shop.keys.put_many(ten_keys("page:"))
    with browsing(shop.engine) as visit:
        for page in (visit("keys"), visit("keys")):
            assert "Counting the keys" in page.text
        may_end.set()
        wait_until(lambda: "page:" in visit("keys").text)
        shop.keys.put_many(ten_keys("user:"))
        assert "user:" not in visit("keys").text
        assert counts == [1]
        monkeypatch.setattr(key_counts, "INTERVAL", 0)
        monkeypatch.setattr(key_counts, "REST", 0)
        wait_until(lambda: "user:" in visit("keys").text)


def test_a_failed_count_is_shown(shop, monkeypatch):
    monkeypatch.setattr(key_usage, "first_words", lambda *_: 1 / 0)
    shop.keys.put_many(ten_keys("page:"))
    with browsing(shop.engine) as visit:
        page = visit("keys")
    assert "The keys cannot be counted" in page.text


def test_the_navigation_has_only_the_tabs_of_existing_stores(queue, tmp_path):
    def tabs(target):
        with browsing(target) as visit:
            visit("keys")
            page = visit("workers")
        return [tab for tab in ("Overview", "Calls", "Workers", "Schedules", "Keys") if page.link(tab)]

    assert tabs(tmp_path) == ["Overview", "Calls", "Workers"]
    LocalKvRepository.open(tmp_path).close()
    assert tabs(tmp_path) == ["Overview", "Calls", "Workers", "Schedules", "Keys"]
    assert tabs(tmp_path / "localkv.sqlite") == ["Overview", "Keys"]
