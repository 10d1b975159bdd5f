"""The option `max_size` of the back ends."""

import pytest

pytest.importorskip("dogpile.cache", reason="the extra test-all contains it")
pytest.importorskip("flask_caching", reason="the extra test-all contains it")
pytest.importorskip("limits", reason="the extra test-all contains it")

from dogpile.cache import make_region

from qstore import InvalidInput, LocalKvRepository
from qstore.contrib.flask_caching import QstoreCache
from qstore.contrib.limits import QstoreStorage
from qstore.localkv.caches import eviction

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("kv_url", ["sqlite"], indirect=True)]

MIB = 2**20

WRITES = {
    "set": lambda cache, _, key: cache.set(key, 1),
    "add": lambda cache, _, key: cache.add(key, 1),
    "set_many": lambda cache, _, key: cache.set_many({key: 1}),
    "inc": lambda cache, _, key: cache.inc(key),
    "dec": lambda cache, _, key: cache.dec(key),
    "dogpile's set": lambda _, region, key: region.set(key, 1),
    "dogpile's set_multi": lambda _, region, key: region.set_multi({key: 1}),
}


@pytest.mark.parametrize("write", WRITES)
def test_every_way_to_write_evicts(kv, monkeypatch, write):
    monkeypatch.setattr(eviction, "OVERHEAD", MIB // 6)  # four entries fit, and each write examines them
    cache = QstoreCache(localkv=kv, max_size=MIB)
    region = make_region().configure("qstore", arguments={"localkv": kv, "max_size": str(MIB)})
    for key in "abcdefgh":
        WRITES[write](cache, region, key)
    assert ["sha256:" in key for key, _ in kv.iter_prefix("")] == [True] * 4


@pytest.mark.parametrize("write", ["set", "add", "set_many"])
def test_a_few_large_values_cause_an_eviction(kv, write):
    cache = QstoreCache(localkv=kv, max_size=8 * MIB)
    pages = dict.fromkeys("abcdefghij", bytes(MIB))
    if write == "set_many":
        cache.set_many(pages)
    else:
        for key, page in pages.items():
            getattr(cache, write)(key, page)
    stored = sum(len(value) for _, value in kv.iter_prefix(""))
    assert 4 * MIB < stored <= 8 * MIB


def test_a_too_large_value_removes_the_old_one_except_in_add(kv):
    cache = QstoreCache(localkv=kv, max_size=MIB)
    large = bytes(MIB // 4)
    cache.set_many(dict.fromkeys("abcd", "old"))
    assert not cache.set("a", large)
    assert not cache.add("b", large)
    assert cache.set_many({"c": large, "d": "new"}) == ["d"]
    assert cache.get_many(*"abcd") == [None, "old", None, "new"]


def test_rate_limits_and_transactions_refuse_a_bound(kv, kv_engine):
    with pytest.raises(InvalidInput, match="would reset a limit"):
        QstoreStorage(localkv=kv, max_size=MIB)
    with kv_engine.connect() as connection, pytest.raises(InvalidInput, match="on an engine"):
        QstoreCache(localkv=kv.within(connection), max_size=MIB)


@pytest.mark.parametrize("option", ["url", "localkv"])
@pytest.mark.parametrize("other", [{"max_size": 2 * MIB}, {"hash_keys": True}])
def test_two_bounds_for_one_prefix_cause_one_warning(kv, kv_url, caplog, option, other):
    place = {"url": kv_url} if option == "url" else {"localkv": kv}
    for options in [{"max_size": MIB}, other, other, {"max_size": 3 * MIB}]:
        QstoreCache(**place, **options).set("a", 1)
    assert caplog.text.count("its own prefix") == 1


def test_caches_that_keep_their_own_bounds_cause_no_warning(kv, tmp_path, caplog):
    for prefix, max_size in [("one:", MIB), ("one:", MIB), ("other:", 2 * MIB), ("one:", None)]:
        QstoreCache(localkv=kv, prefix=prefix, max_size=max_size).set("a", 1)
    for size in 2 * MIB, 3 * MIB:
        with LocalKvRepository.open(tmp_path / f"{size}.sqlite") as elsewhere:
            QstoreCache(localkv=elsewhere, max_size=size).set("a", 1)
    assert not caplog.records


@pytest.mark.parametrize("max_size", ["1MB", "", 0, -1, 1.5 * MIB])
def test_dogpile_refuses_an_invalid_max_size(kv, max_size):
    with pytest.raises(InvalidInput, match="max_size"):
        make_region().configure("qstore", arguments={"localkv": kv, "max_size": max_size})
