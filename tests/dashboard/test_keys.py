"""The page "Keys" shows what a localkv holds, and the navigation has only the tabs of existing stores."""

import os
import threading

import pytest

from qstore import LocalKvRepository
from qstore.calls.schedules.keys import RECORDS
from qstore.dashboard import key_counts
from qstore.explore.rows import key_usage
from tests.support.conditions import wait_until
from tests.support.dashboard_pages import Shop, browsing
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = pytest.mark.usefixtures("without_doctor")


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """On a busy machine, each count can seem slow."""
    monkeypatch.setattr(key_counts, "PATIENCE", 50)
    monkeypatch.setattr(key_counts, "QUICK", 50)


def listed_keys(page):
    return [text for address, text in page.links if address.startswith("key?")]


@pytest.mark.slow
@pytest.mark.parametrize("empty_engine", ["sqlite", POSTGRESQL, MYSQL], indirect=True)
def test_bars_lead_to_the_next_level_and_topics_to_their_own_entries(empty_engine):
    kv = Shop(empty_engine).keys
    kv.put_many({"page:<b>/1": b"x" * 3000, "page:<b>/2": b"", "page:home": b"x", "user:1": b"x" * 9})
    for name in ("room", "room:1"):
        kv.topic(name, int).publish(1)
    with browsing(empty_engine) as visit, kv.lock("import"):
        top = visit("keys")
        assert top.text.index("page: 2.9 KiB 3 3") < top.text.index("user: 9 B 1 1")
        assert f"import process {os.getpid()} on" in top.text
        assert "qstore:lock:NAME" in top.text
        below = visit(top.link("page:"))
        assert ("Held locks" in below.text, "Topics" in below.text, "b" in below.names) == (False, False, False)
        assert listed_keys(visit(below.link("page:<b>/"))) == ["page:<b>/1", "page:<b>/2"]
        [plain] = {address for address, _ in below.links if "plain" in address}
        assert listed_keys(visit(plain)) == ["page:home"]
        assert listed_keys(visit(top.link("room"))) == [f"qstore:entry:room:{kv.topic('room', int).last_id()}"]


@pytest.mark.parametrize("empty_engine", ["sqlite", POSTGRESQL, MYSQL], indirect=True)
def test_a_compressed_entry_of_a_cache_is_shown_as_its_json(empty_engine):
    Shop(empty_engine).keys.cache("pages", str, ttl=None).put("/", "<b>pears</b> " * 9000)
    with browsing(empty_engine) as visit:
        listing = visit("keys")
        assert "compressed JSON" in listing.text
        address = listing.link(listed_keys(listing)[0])
        entry = visit(address)
        assert all(text in entry.text for text in ("bytes, compressed", '"<b>pears</b>', "only the beginning"))
    with browsing(empty_engine, show_payloads=False) as visit:
        assert "pears" not in visit(address).text


def test_hidden_payloads_hide_owners_and_the_keys_of_schedules(shop):
    shop.keys.put(f"{RECORDS}remind:secret:1", b"{}")
    with browsing(shop.engine, show_payloads=False) as visit, shop.keys.lock("import"):
        top = visit("keys")
        assert "import hidden" in top.text
        assert "1 key with" in top.text
        for prefix in ("qstore:", RECORDS, f"{RECORDS}remind:"):
            assert "secret" not in visit(f"keys?prefix={prefix}").source


@pytest.mark.slow
def test_the_page_lists_only_some_of_many_prefixes_locks_and_topics(shop):
    shop.keys.put_many({f"{number}:": b"x" for number in range(500)})
    shop.keys.put_many({f"qstore:{kind}:{number}": b"1" for kind in ("lock", "topic") for number in range(100)})
    with browsing(shop.engine) as visit:
        page = visit("keys")
    assert "Smaller prefixes have 489 further keys" in page.text
    assert "These are the first 20" in page.text
    assert "The largest 12 of 100" in page.text
    assert len(page.links) < 130


def test_a_slow_count_runs_in_the_background_and_is_not_repeated_by_each_refresh(shop, monkeypatch):
    counts, may_end, prefixes = [], threading.Event(), key_usage.prefixes

    def count_slowly(*arguments):
        counts.append(1)
        may_end.wait(50)
        return prefixes(*arguments)

    monkeypatch.setattr(key_usage, "prefixes", count_slowly)
    monkeypatch.setattr(key_counts, "PATIENCE", 0.01)
    monkeypatch.setattr(key_counts, "QUICK", 0)
    shop.keys.put("page:1", b"x")
    with browsing(shop.engine) as visit:
        for page in (visit("keys"), visit("keys")):
            assert "Counting the keys" in page.text
            assert listed_keys(page) == ["page:1"]
        may_end.set()
        wait_until(lambda: visit("keys").link("page:"))
        shop.keys.put("user:1", b"x")
        assert (visit("keys").link("user:"), counts) == (None, [1])
        monkeypatch.setattr(key_counts, "INTERVAL", 0)
        monkeypatch.setattr(key_counts, "REST", 0)
        wait_until(lambda: visit("keys").link("user:"))


def test_a_failed_count_is_shown_beside_the_keys(shop, monkeypatch):
    monkeypatch.setattr(key_usage, "prefixes", lambda *_: 1 / 0)
    shop.keys.put("page:1", b"x")
    with browsing(shop.engine) as visit:
        page = visit("keys")
    assert "The keys cannot be counted" in page.text
    assert listed_keys(page) == ["page:1"]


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
