"""`pop`, `touch`, `delete_many`, `delete_prefix` and `purge_expired`."""

from concurrent.futures import ThreadPoolExecutor
from itertools import count
from threading import Barrier
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from qstore import InvalidInput, InvalidType
from qstore.localkv import batches
from tests.contract.formats import each_format, only_v2
from tests.support.backends import every_backend

pytestmark = each_format


@pytest.fixture
def kv(backend, clock):
    kv = backend.localkv(clock=clock)
    kv.put("a:live", b"value", ttl=60)
    kv.put("a:empty", b"")
    kv.put("a:expired", b"old", ttl=1)
    clock.advance(1)
    return kv


def stored_keys(backend):
    return sorted(key for (key,) in backend.sql("localkv", "SELECT key FROM {kv}"))


@every_backend
def test_pop_returns_a_live_value_once(kv, backend):
    keys = "a:live", "a:live", "a:empty", "a:expired", "absent"
    assert [kv.pop(key) for key in keys] == [b"value", None, b"", None, None]
    assert kv.pop("absent", "default") == "default"
    assert stored_keys(backend) == []


def test_of_eight_racing_pops_one_gets_the_value(shared_backend):
    kv, start = shared_backend.localkv(), Barrier(8)

    def pop(_):
        start.wait(60)
        return kv.pop("token")

    with ThreadPoolExecutor(8) as threads:
        for _ in range(10):
            kv.put("token", b"once")
            assert [value for value in threads.map(pop, range(8)) if value is not None] == [b"once"]


@every_backend
def test_touch_sets_or_removes_the_expiry_of_a_live_key(kv, clock):
    assert [kv.touch(key, 5) for key in ("a:empty", "a:empty", "a:expired", "absent")] == [True, True, False, False]
    assert kv.touch("a:live", None) is True
    clock.advance(4.999)
    assert dict(kv.iter_prefix("")) == {"a:empty": b"", "a:live": b"value"}
    clock.advance(0.001)
    assert kv.get("a:empty") is None
    assert kv.get_entry("a:live").expires_at is None


@only_v2
def test_touch_gives_the_key_a_new_version(kv, monkeypatch):
    version = kv.get_entry("a:empty").version
    monkeypatch.setattr("qstore.localkv.writing._versioned", {})  # as in a process that has not written yet
    kv.touch("a:empty", None)
    assert not kv.put("a:empty", b"new", if_version=version)


@every_backend
def test_delete_many_counts_each_live_key_once(kv, backend):
    assert kv.delete_many([]) == 0
    assert kv.delete_many(iter(["a:live", "a:live", "a:expired", "absent", "A:EMPTY"])) == 1
    assert stored_keys(backend) == ["a:empty"]


@every_backend
def test_keys_that_are_the_same_number_stay_apart(kv):
    keys = ["89490200001234567890", "89490200001234567891", "1", "01", "1.0"]
    kv.put_many(dict.fromkeys(keys, b"active"))
    assert set(kv.get_many([keys[0], "1"])) == {keys[0], "1"}
    assert kv.delete_many([keys[0], "1"]) == 2


@every_backend
def test_delete_prefix_works_in_batches_and_takes_no_pattern(kv, backend, monkeypatch):
    monkeypatch.setattr("qstore.localkv.batches.BATCH", 2)
    kv.put_many(dict.fromkeys(["a", "a:", "a:ü", "a;", "A:b", "a%b", "a_b"], b""))
    assert [kv.delete_prefix(prefix) for prefix in ("a%", "a_", "a:", "a:")] == [1, 1, 4, 0]
    assert stored_keys(backend) == ["A:b", "a", "a;"]


def test_delete_prefix_pauses_for_other_writers_on_sqlite(shared_backend, monkeypatch):
    sleep, async_sleep = Mock(return_value=None), AsyncMock()
    monkeypatch.setattr(batches, "time", SimpleNamespace(sleep=sleep, monotonic=count().__next__))
    monkeypatch.setattr(batches, "asyncio", SimpleNamespace(sleep=async_sleep))
    monkeypatch.setattr(batches, "BATCH", 1)
    kv = shared_backend.localkv()
    kv.put_many({"a1": b"", "a2": b"", "a3": b""})
    assert kv.delete_prefix("a") == 3
    assert sleep.call_count + async_sleep.await_count == (2 if shared_backend.one_writer else 0)


def test_delete_prefix_keeps_the_keys_of_qstore(backend, monkeypatch):
    monkeypatch.setattr("qstore.localkv.batches.BATCH", 2)
    kv, own = backend.localkv(), [f"qstore:lock:{number}" for number in range(5)]
    kv.put_many(dict.fromkeys([*own, "qstore", "queue"], b""))
    assert [kv.delete_prefix(prefix) for prefix in ("qstore:lock:", "q")] == [0, 2]
    assert stored_keys(backend) == own


def test_bad_arguments_delete_nothing(kv):
    with pytest.raises(InvalidInput, match="prefix"):
        kv.delete_prefix("")
    with pytest.raises(InvalidType, match="keys"):
        kv.delete_many("a:live")
    with pytest.raises(InvalidInput, match="key"):
        kv.delete_many(["a:live", ""])
    with pytest.raises(InvalidInput, match="ttl"):
        kv.touch("a:live", -1)
    assert kv.exists("a:live")


@every_backend
def test_purge_expired_works_in_batches_and_pauses_for_other_writers_on_sqlite(backend, clock, monkeypatch):
    kv = backend.localkv(clock=clock)
    kv.put_many({"a": b"", "b": b""})
    kv.put_many({f"expired {number}": b"" for number in range(5)}, ttl=1)
    clock.advance(1)
    stored_at_pauses = []

    def pause(_seconds):
        stored_at_pauses.append(len(stored_keys(backend)))

    monkeypatch.setattr(batches, "time", SimpleNamespace(sleep=pause, monotonic=count().__next__))
    monkeypatch.setattr(batches, "asyncio", SimpleNamespace(sleep=AsyncMock(side_effect=pause)))
    monkeypatch.setattr(batches, "BATCH", 2)
    assert kv.purge_expired() == 5
    assert stored_keys(backend) == ["a", "b"]
    assert stored_at_pauses == ([7, 5, 3] if backend.one_writer and not backend.joins else [])
