"""Prefixes, pages, and the instant at which a key expires. Cases H35 and H36."""

from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest

from qstore import InvalidInput, LocalKvRepository
from tests.support.backends import Backend, ManualClock
from tests.support.situations import new_store, plain

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive_if(backend=["async session", "asyncpg session"])]


KEYS = ["USER_1", "user%1", "userX1", "user_1", "user_2"]
HIGHEST = "\U0010ffff"


def test_the_traps_are_real_like_has_wildcards_and_ignores_case_and_offsets_skip_keys(tmp_path: Path) -> None:
    with plain(new_store(tmp_path, "localkv")) as bare:
        bare.executemany("INSERT INTO kv VALUES (?, x'', NULL)", [(key,) for key in KEYS])
        assert len(bare.execute("SELECT key FROM kv WHERE key LIKE 'user_%'").fetchall()) == 5
        bare.execute("DELETE FROM kv")
        bare.executemany("INSERT INTO kv VALUES (?, x'', NULL)", [(f"k{number}",) for number in range(6)])
        seen: list[str] = []
        page = "SELECT key FROM kv ORDER BY key LIMIT 2 OFFSET ?"
        for offset in (0, 2, 4):
            found = [key for (key,) in bare.execute(page, (offset,)).fetchall()]
            bare.executemany("DELETE FROM kv WHERE key = ?", [(key,) for key in found])
            seen += found
        assert seen == ["k0", "k1", "k4", "k5"]


def _scanned(kv: LocalKvRepository, prefix: str) -> list[str]:
    """Return the keys with a prefix. Asserts that all read methods return the same keys."""
    whole = [key for key, _ in kv.scan_prefix(prefix).items]
    assert [key for key, _ in kv.iter_prefix(prefix)] == whole
    paged: list[str] = []
    cursor = None
    while True:
        page = kv.scan_prefix(prefix, limit=2, cursor=cursor)
        paged += [key for key, _ in page.items]
        cursor = page.next_cursor
        if cursor is None:
            break
    assert paged == whole
    return whole


def test_prefixes_at_the_end_of_unicode_and_around_the_surrogates_are_exact(backend: Backend) -> None:
    """The keys are in the order of their UTF-8 bytes, even where UTF-16 has another order."""
    kv = backend.localkv()
    keys = ["a", f"a{HIGHEST}", f"a{HIGHEST}b", f"a{HIGHEST}{HIGHEST}", "b", "\ud7ff", "\ue000", "\uffff", "\U00010000"]
    keys += [HIGHEST, f"{HIGHEST}a", HIGHEST * 2]
    kv.put_many(dict.fromkeys(keys, b""))
    assert _scanned(kv, "") == sorted(keys, key=str.encode)
    for prefix in [*keys, "\ud7ff\ud7ff", f"b{HIGHEST}"]:
        assert _scanned(kv, prefix) == sorted((key for key in keys if key.startswith(prefix)), key=str.encode)


def test_an_iteration_that_deletes_the_keys_that_it_has_read_skips_none(backend: Backend) -> None:
    kv = backend.localkv()
    keys = [f"k{number:03}" for number in range(30)]
    kv.put_many(dict.fromkeys(keys, b""))
    seen = []
    for key, _ in kv.iter_prefix("k"):
        seen.append(key)
        kv.delete(key)
    assert seen == keys
    assert _scanned(kv, "") == []


def _live(kv: LocalKvRepository, key: str = "a") -> bool:
    """Return whether a key is live. Asserts that all methods agree. The methods that delete the key come last."""
    answers = {
        "scan": [found for found, _ in kv.scan_prefix(key).items] == [key],
        "walk": [found for found, _ in kv.iter_prefix(key)] == [key],
        "page": [found for found, _ in kv.scan_prefix(key, limit=1).items] == [key],
        "exists": kv.exists(key),
        "get": kv.get(key) is not None,
    }
    assert len(set(answers.values())) == 1, answers
    return answers["get"]


@pytest.mark.parametrize(
    ("ttl", "lives"),
    [(0.0004, 1), (0.001, 1), (0.0011, 2), (1, 1000), (timedelta(microseconds=1), 1), (timedelta(seconds=2), 2000)],
    ids=str,
)
def test_a_key_is_live_until_the_millisecond_of_its_expiry_for_every_method(
    ttl: float | timedelta, lives: int, backend: Backend, clock: ManualClock
) -> None:
    """TTLs are rounded up to whole milliseconds."""
    kv = backend.localkv(clock=clock)
    start = clock.now
    kv.put("a", b"1", ttl=ttl)
    clock.now = start + (lives - 1) / 1000
    assert _live(kv)
    assert not kv.put("a", b"2", if_not_exists=True)
    assert kv.purge_expired() == 0
    for late in (lives, lives + 1):
        clock.now = start
        kv.put("a", b"1", ttl=ttl)
        clock.now = start + late / 1000
        assert not _live(kv)


def test_a_key_without_ttl_never_expires_and_a_put_clears_an_earlier_ttl(backend: Backend, clock: ManualClock) -> None:
    kv = backend.localkv(clock=clock)
    kv.put("a", b"1", ttl=1)
    kv.put("a", b"2")
    kv.put("b", b"1", if_not_exists=True)
    kv.put_many({"c": b"1"})
    clock.advance(3e9)
    assert _scanned(kv, "") == ["a", "b", "c"]
    assert kv.purge_expired() == 0


@pytest.mark.parametrize("ttl", [0, 0.0, timedelta(0)], ids=str)
def test_a_ttl_of_zero_expires_at_once(ttl: float | timedelta, backend: Backend, clock: ManualClock) -> None:
    """With `ttl or None`, the key would never expire. The put itself returns True."""
    kv = backend.localkv(clock=clock)
    kv.put("a", b"old")
    assert kv.put("a", b"1", ttl=ttl)
    assert not _live(kv)
    assert kv.put("a", b"2", ttl=ttl, if_not_exists=True)
    kv.put_many({"a": b"3", "b": b"3"}, ttl=ttl)
    assert not _live(kv)
    assert not _live(kv, "b")


@pytest.mark.parametrize("ttl", [-1, -0.0001, timedelta(seconds=-1), float("nan"), float("inf"), True], ids=str)
def test_a_ttl_that_is_negative_or_not_a_number_is_refused_and_nothing_changes(
    ttl: float | timedelta, backend: Backend
) -> None:
    kv = backend.localkv()
    kv.put("a", b"1")
    calls: list[Callable[[], object]] = [
        lambda: kv.put("a", b"2", ttl=ttl),
        lambda: kv.put("b", b"2", ttl=ttl, if_not_exists=True),
        lambda: kv.put_many({"a": b"2"}, ttl=ttl),
    ]
    for call in calls:
        with pytest.raises(InvalidInput) as refused:
            call()
        assert refused.value.field == "ttl"
    assert kv.scan_prefix("").items == [("a", b"1")]
