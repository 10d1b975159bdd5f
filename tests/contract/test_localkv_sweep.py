"""Writes delete expired keys, in small portions."""

from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from qstore import LocalKvRepository
from qstore.localkv import sweep
from tests.contract.formats import each_format
from tests.support.backends import Backend, ManualClock

WRITES: dict[str, Callable[[Any, int], object]] = {
    "put": lambda kv, _: kv.put("same", b""),
    "put if absent": lambda kv, number: kv.put(f"new {number}", b"", if_not_exists=True),
    "compare_and_set": lambda kv, _: kv.compare_and_set("live 0", b"", b""),
    "put_many": lambda kv, _: kv.put_many({"same": b""}),
    "increment": lambda kv, _: kv.increment("counter"),
    "increment again": lambda kv, _: kv.increment("counter"),
}


def fill(kv: Any, clock: ManualClock, live: int, expired: int, value: bytes = b"") -> None:
    kv.put_many({f"live {number}": b"" for number in range(live)})
    kv.put_many({f"expired {number}": value for number in range(expired)}, ttl=1)
    kv.put("later", b"", ttl=1.001)
    clock.advance(1)


@each_format
def test_each_kind_of_write_deletes_a_portion_and_keeps_live_keys(
    backend: Backend, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not backend.cleans_up:
        pytest.skip("with innodb_snapshot_isolation, a cleanup could end the caller's transaction")
    monkeypatch.setattr(sweep, "INTERVAL", 1)
    kv = backend.localkv(clock=clock)
    fill(kv, clock, live=1, expired=40)
    counts = []
    for number, write in enumerate([*WRITES.values()] * 3):
        write(kv, number)
        [(count,)] = backend.sql("localkv", "SELECT count(*) FROM {kv} WHERE key LIKE 'expired%%'")
        counts.append(count)
    assert all(0 < before - after <= sweep.PACE for before, after in pairwise(counts[1 : len(WRITES) + 2]))
    assert counts[-1] == 0
    assert kv.get_many(["live 0", "later"]).keys() == {"live 0", "later"}


def test_repositories_that_write_only_once_reach_expired_keys_behind_many_live_ones(
    tmp_path: Path, clock: ManualClock, kv_format: str
) -> None:
    with LocalKvRepository.open(tmp_path, clock=clock, durability="normal", format=kv_format) as kv:
        fill(kv, clock, live=1000, expired=300)
        for number in range(700):
            LocalKvRepository(kv._database.engine, clock=clock).put(f"request {number}", b"")
        assert kv.purge_expired() == 0
        assert len(kv.scan_prefix("").items) == 1701


def test_portion_has_few_large_values_and_a_large_write_sweeps_more(
    tmp_path: Path, clock: ManualClock, kv_format: str
) -> None:
    value = bytes(sweep.INTERVAL * sweep.UNIT_BYTES)
    with LocalKvRepository.open(tmp_path, clock=clock, durability="normal", format=kv_format) as kv:
        fill(kv, clock, live=0, expired=10, value=value)
        kv.put("large", value)
        assert kv.purge_expired() == 10 - sweep.PACE


def test_repositories_that_publish_only_once_delete_expired_entries(tmp_path: Path, clock: ManualClock) -> None:
    with LocalKvRepository.open(tmp_path, clock=clock, durability="normal") as kv:
        for number in range(2 * sweep.INTERVAL):
            LocalKvRepository(kv._database.engine, clock=clock).topic("news", int, ttl=1).publish(number)
            clock.advance(1)
        assert kv.purge_expired() <= sweep.INTERVAL
