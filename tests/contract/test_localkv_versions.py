"""`get_entry`, `if_version` and the cursor of `localkv.v2`."""

import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from qstore import FormatError, InvalidInput, InvalidType, KeyEntry
from tests.contract.formats import V1, V2, each_format, only_v1, only_v2
from tests.support.backends import Backend, ManualClock
from tests.support.twins import each_twin, opened

pytestmark = each_format

RENEWING: dict[str, Callable[[Any], object]] = {
    "put": lambda kv: kv.put("k", b"1"),
    "if_not_exists": lambda kv: kv.put("k", b"1", ttl=0) and kv.put("k", b"1", if_not_exists=True),
    "if_value": lambda kv: kv.put("k", b"1", if_value=b"1"),
    "if_version": lambda kv: kv.put("k", b"1", if_version=kv.get_entry("k").version),
    "compare_and_set": lambda kv: kv.compare_and_set("k", b"1", b"1"),
    "put_many": lambda kv: kv.put_many({"k": b"1"}),
    "increment": lambda kv: kv.increment("k", 0),
}


def encoded(text: str) -> str:
    return urlsafe_b64encode(text.encode()).decode().rstrip("=")


def changed(token: str, **fields: object) -> str:
    return encoded(json.dumps(json.loads(urlsafe_b64decode(token + "==")) | fields))


UNREADABLE = ["", " ", "e", "ey=", "\0", "\ud800", "é", "A" * 10_000_000, "_-_-", encoded("[" * 500_000)]
UNREADABLE += [encoded(text) for text in ("null", "[]", "{}", '"k"', "9" * 5000, '{"a":' * 100_000)]


def test_entry_has_the_value_and_the_expiry_of_a_live_key(backend: Backend, clock: ManualClock, kv_format: str) -> None:
    kv: Any = backend.localkv(clock=clock)
    kv.put("k", b"1", ttl=2)
    kv.put("for ever", b"")
    entry = kv.get_entry("k")
    assert entry == KeyEntry(b"1", round(clock.now * 1000) + 2000, entry.version if kv_format == V2 else None)
    clock.advance(2)
    assert (kv.get_entry("k"), kv.get_entry("absent"), kv.get_entry("for ever").expires_at) == (None, None, None)


@only_v2
def test_each_write_gives_each_key_a_new_random_version(backend: Backend) -> None:
    kv = backend.localkv()
    kv.put_many({"k": b"1", "other": b"1"})
    kv.increment("new")
    seen = [version for (version,) in backend.sql("localkv", "SELECT version FROM {kv}")]
    for write in RENEWING.values():
        write(kv)
        seen += backend.sql("localkv", "SELECT version FROM {kv} WHERE key = 'k'")[0]
    assert len(set(seen)) == 3 + len(RENEWING)
    assert all(UUID(version).version == 4 and UUID(version).hex == version for version in seen)
    before = kv.get_entry("k")
    assert not kv.put("k", b"2", if_not_exists=True)
    assert not kv.put("k", b"2", if_value=b"other")
    assert kv.get_entry("k") == before


@only_v2
def test_token_and_cursor_are_compact_json_in_utf8(backend: Backend, clock: ManualClock) -> None:
    kv: Any = backend.localkv(clock=clock)
    key, written = 'é"\\\x01\x7f/😀', 'é\\"\\\\\\u0001\x7f/😀'
    kv.put(key, b"", ttl=1)
    kv.put("éz", b"")
    backend.sql("localkv", "UPDATE {kv} SET version = 'ab'")
    layout = '{"format":1,"key":"%s","backendVersion":"ab","expiresAtMillis":%s}'
    assert kv.get_entry(key).version == encoded(layout % (written, 1_700_000_001_000))
    assert kv.get_entry("éz").version == encoded(layout % ("éz", "null"))
    assert kv.scan_prefix("é", limit=1).next_cursor == encoded(f'{{"version":1,"prefix":"é","last_key":"{written}"}}')


@only_v2
def test_version_is_valid_for_one_put_or_delete(backend: Backend) -> None:
    kv: Any = backend.localkv()
    kv.put("k", b"1", ttl=60)
    first = kv.get_entry("k").version
    assert kv.put("k", b"1", if_version=first) is True
    assert kv.put("k", b"3", if_version=first) is kv.delete("k", if_version=first) is False
    second = kv.get_entry("k")
    assert (second.value, second.expires_at) == (b"1", None)
    assert kv.delete("k", if_version=second.version) is True
    assert kv.put("k", b"4", if_version=second.version) is kv.exists("k") is False


@only_v2
def test_key_and_token_must_both_be_live_but_their_expiries_can_differ(backend: Backend, clock: ManualClock) -> None:
    kv: Any = backend.localkv(clock=clock)
    now = round(clock.now * 1000)
    for write in (lambda token: kv.put("k", b"2", if_version=token), lambda token: kv.delete("k", if_version=token)):
        for ttl, in_token, is_live in ((5, now, False), (5, now + 1, True), (5, None, True), (0, None, False)):
            kv.put("k", b"1")
            token = changed(kv.get_entry("k").version, expiresAtMillis=in_token)
            backend.sql("localkv", "UPDATE {kv} SET expires_at = ?", now + ttl)
            assert write(token) is is_live, (ttl, in_token)


@only_v2
def test_no_increment_by_version_is_lost(shared_backend: Backend) -> None:
    kv: Any = shared_backend.localkv()
    kv.put("count", b"0")

    def increment(_: int) -> None:
        entry = kv.get_entry("count")
        while not kv.put("count", b"%d" % (int(entry.value) + 1), if_version=entry.version):
            entry = kv.get_entry("count")

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(increment, range(40)))
    assert kv.get("count") == b"40"


@only_v2
def test_bad_token_or_second_condition_is_refused(checking_backend: Backend) -> None:
    kv: Any = checking_backend.localkv()
    kv.put("k", b"1")
    entry = kv.get_entry("k")
    wrong: dict[str, list[object]] = {
        "format": [2, True, "1"],
        "key": ["other", None],
        "backendVersion": [1, None, "\0", "\ud800"],
        "expiresAtMillis": [2e12, "1", True, 2**63],
    }
    bad = [changed(entry.version, **{name: value}) for name, values in wrong.items() for value in values]
    calls = [{"if_version": token} for token in (*bad, *UNREADABLE, entry.version + "=", None, 1, b"e")]
    calls += [{"if_version": entry.version, "if_value": value} for value in (b"1", None)]
    for arguments in calls:
        for write, values in ((kv.put, ("k", b"2")), (kv.delete, ("k",))):
            with pytest.raises(InvalidInput) as caught:
                write(*values, **arguments)
            assert caught.value.field == "if_version"
            assert len(str(caught.value)) < 1000
    with pytest.raises(InvalidInput, match="only one of"):
        kv.put("k", b"2", if_version=entry.version, if_not_exists=True)
    assert kv.get_entry("k") == entry


@only_v1
def test_condition_on_a_version_names_the_migration(backend: Backend) -> None:
    kv: Any = backend.localkv()
    kv.put("k", b"1")
    named = r"qstore migrate upgrade PLACE --to localkv\.v2.*migrate\.upgrade\(.*formats=.* to mount"
    for write, values in ((kv.put, ("k", b"2")), (kv.delete, ("k",))):
        with pytest.raises(FormatError, match=named) as caught:
            write(*values, if_version="any")
        assert (caught.value.found, caught.value.supported) == (V1, V2)
        with pytest.raises(InvalidInput, match=named):
            write(*values, if_version=kv.get_entry("k").version)
    assert kv.get("k") == b"1"


def test_cursor_goes_on_after_its_key_even_if_keys_are_deleted(backend: Backend) -> None:
    kv = backend.localkv()
    kv.put_many(dict.fromkeys(["j", "k1", "k2", "k3", "k4", "l"], b""))
    cursor = kv.scan_prefix("k", limit=2).next_cursor
    kv.delete("k1")
    kv.delete("k2")
    page = kv.scan_prefix("k", limit=2, cursor=cursor)
    assert (page.items, page.next_cursor) == ([("k3", b""), ("k4", b"")], None)


@only_v2
def test_bad_cursor_is_refused(checking_backend: Backend) -> None:
    kv: Any = checking_backend.localkv()
    kv.put_many({"k1": b"", "k2": b""})
    cursor = kv.scan_prefix("k", limit=1).next_cursor
    wrong: dict[str, list[object]] = {
        "version": [2, True],
        "prefix": ["", "k1", None],
        "last_key": ["j", "l", "k\0", "k\ud800", 1],
        "last_key_hex": ["z", 1],
    }
    bad = [changed(cursor, **{name: value}) for name, values in wrong.items() for value in values]
    if not checking_backend.one_writer:
        bad += [changed(cursor, last_key_hex=key) for key in ("6bff", "6b3100")]
    for each in (*bad, *UNREADABLE):
        with pytest.raises(InvalidInput) as caught:
            kv.scan_prefix("k", cursor=each)
        assert caught.value.field == "cursor"


def test_pages_go_on_after_keys_that_no_call_can_name(any_bytes_backend: Backend) -> None:
    kv = any_bytes_backend.localkv()
    kv.put_many({key: key.encode() for key in "abcde"})
    for key, foreign in (("b", "6100"), ("c", "61FF"), ("d", "61FFFF")):
        any_bytes_backend.sql("localkv", f"UPDATE {{kv}} SET key = CAST(x'{foreign}' AS TEXT) WHERE key = '{key}'")
    pages = [kv.scan_prefix("", limit=1)]
    for _ in range(4):
        pages.append(kv.scan_prefix("", limit=1, cursor=pages[-1].next_cursor))
    assert [key for page in pages for key, _ in page.items] == ["a", "a\0", "e"]
    assert pages[-1].next_cursor is None


@each_twin
def test_open_creates_the_format_and_keeps_an_existing_one(tmp_path: Path, twin: str, kv_format: str) -> None:
    for asked in (kv_format, V1, V2):
        with opened(twin, "localkv", tmp_path, format=asked) as kv:
            kv.put("k", b"")
            assert (kv.get_entry("k").version is not None) is (kv_format == V2)
    for bad, error in (("v2", InvalidInput), ("transport.v1", InvalidInput), (2, InvalidType)):
        with pytest.raises(error, match="format"), opened(twin, "localkv", tmp_path / "new", format=bad):
            pass
    assert not (tmp_path / "new").exists()
