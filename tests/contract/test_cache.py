"""`cache` of the localkv, sync and async."""

import zlib
from random import Random

import pytest

from qstore import InvalidInput
from qstore.localkv.caches import eviction
from qstore.localkv.caches.layout import digest
from tests.support.backends import IN_CI, SHARED, parameters

pytestmark = pytest.mark.parametrize("backend", parameters(SHARED, (*IN_CI, "async")), indirect=True)

MIB = 2**20


def test_a_cache_keeps_typed_values_until_they_expire(backend, clock):
    kv = backend.localkv(clock=clock)
    prices = kv.cache("prices", int | None, ttl=60)
    others = kv.cache("prices:old", int, ttl=None)
    long_key = "\0\ud800 any text " * 100
    assert [prices.put("pear", 50), prices.put(long_key, None), others.put("pear", 40)] == [True] * 3
    assert [prices.get(key, "missing") for key in ("pear", long_key, "")] == [50, None, "missing"]
    assert kv.cache("prices", list[int], ttl=60).get("pear") is None
    with pytest.raises(InvalidInput):
        prices.put("pear", "text")
    assert [prices.delete("pear"), prices.delete("pear"), prices.clear()] == [True, False, 1]
    prices.put("plum", 30)
    clock.advance(60)
    assert (prices.get("plum"), others.get("pear")) == (None, 40)


def test_large_values_are_compressed_and_too_large_ones_remove_their_key(backend):
    kv = backend.localkv()
    pages = kv.cache("pages", str, ttl=60, max_size=MIB)
    largest = "x" * (MIB // 4 - 2)
    assert pages.put("home", largest)
    assert pages.get("home") == largest
    [(key, stored)] = kv.iter_prefix("cache:pages:")
    assert len(stored) < 5000
    assert not pages.put("home", largest + "x")
    assert not kv.exists(key)
    too_large = zlib.compress(f'"{largest}x"'.encode(), 1)
    for foreign in too_large, b"x\x01damaged", b"\xff":
        kv.put(key, foreign)
        assert pages.get("home") is None


@pytest.mark.slow
def test_a_cache_stays_near_its_bound_and_evicts_no_other_key(backend, monkeypatch):
    source = Random(0)
    monkeypatch.setattr(eviction, "draw", source.random)
    monkeypatch.setattr(eviction, "ROWS", 40)
    monkeypatch.setattr(eviction, "_kept_bound", eviction.Bound)  # each cache object stands for a new process
    kv = backend.localkv()
    others = ["qstore:lock:a", "cache:pages:plain", "cache:pages:more:sha256:" + "a" * 64, "cache:pages:sha256:z"]
    kv.put_many(dict.fromkeys(others, b"1"))
    sizes = []
    for number in range(150):
        kv.cache("pages", str, ttl=None, max_size=MIB).put(str(number), source.randbytes(14_000).hex())
        if number % 25 == 24:
            sizes.append(sum(len(value) for _, value in kv.iter_prefix("cache:pages:")))
    assert MIB / 2 < sizes[-1] <= max(sizes) < 1.15 * MIB
    assert len(kv.get_many(others)) == len(others)


@pytest.fixture
def short_ranges(monkeypatch):
    """Let each write examine the cache from the lowest hash on, 10 entries at a time."""
    monkeypatch.setattr(eviction, "draw", lambda: 0)
    monkeypatch.setattr(eviction, "ROWS", 10)


def fill(kv, count, size):
    kv.put_many({f"cache:pages:sha256:{digest(str(number))}": bytes(size) for number in range(count)})


def large_page():
    """Return a text that fills about an eighth of a MiB after compression."""
    return Random(0).randbytes(120_000).hex()


@pytest.mark.usefixtures("short_ranges")
def test_a_half_empty_cache_keeps_a_large_value_among_small_ones(backend):
    kv = backend.localkv()
    fill(kv, count=200, size=1000)
    pages = kv.cache("pages", str, ttl=None, max_size=MIB)
    pages.put("large", large_page())
    assert pages.get("large") is not None
    assert pages.clear() == 201


@pytest.mark.usefixtures("short_ranges")
def test_a_range_that_grows_around_all_hashes_counts_each_entry_once(backend):
    kv = backend.localkv()
    fill(kv, count=12, size=100_000)
    pages = kv.cache("pages", str, ttl=None, max_size=MIB)
    kv.put("cache:pages:sha256:" + "0" * 64, bytes(200_000))
    pages.put("small", "text")
    size = sum(len(value) for _, value in kv.iter_prefix("cache:pages:"))
    assert eviction.TARGET * MIB - 200_000 < size <= eviction.TARGET * MIB


@pytest.mark.usefixtures("short_ranges")
def test_a_range_stops_growing_at_its_limit(backend, monkeypatch):
    monkeypatch.setattr(eviction, "MOST_ROWS", 20)
    kv = backend.localkv()
    fill(kv, count=200, size=1000)
    pages = kv.cache("pages", str, ttl=None, max_size=MIB)
    pages.put("large", large_page())
    assert pages.get("large") is None


def test_expired_entries_are_evicted_first(backend, clock, monkeypatch):
    monkeypatch.setattr(eviction, "draw", lambda: 0)  # each write examines the cache
    monkeypatch.setattr(eviction, "OVERHEAD", MIB // 12)  # nine entries fit
    kv = backend.localkv(clock=clock)
    lasting, brief = (kv.cache("numbers", int, ttl=ttl, max_size=MIB) for ttl in (None, 10))
    for number in range(9):
        brief.put(f"brief {number}", number)
    clock.advance(10)
    for number in range(9):
        lasting.put(str(number), number)
    assert [lasting.get(str(number)) for number in range(9)] == list(range(9))
    assert kv.purge_expired() == 0


def test_a_failed_eviction_does_not_fail_the_write(backend, monkeypatch, caplog):
    def read_range(_bound, table, _first, _rows):
        yield table.database.read(lambda _: 1 / 0)

    monkeypatch.setattr(eviction, "draw", lambda: 0)
    monkeypatch.setattr(eviction.Bound, "_read_range", read_range)
    numbers = backend.localkv().cache("numbers", int, ttl=60)
    assert numbers.put("one", 1)
    assert numbers.get("one") == 1
    assert "cannot evict" in caplog.text
