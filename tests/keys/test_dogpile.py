"""dogpile.cache's own suites for back ends, mutexes and serializers."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest

pytest.importorskip("dogpile.cache", reason="the extra test-all contains it")

from dogpile.cache import make_region
from dogpile.testing import fixtures
from sqlalchemy import create_engine, event

from qstore import InvalidInput, LocalKvRepository, LockLost, StoreBusy
from tests.support.situations import disposed

pytestmark = pytest.mark.slow


class OnEachDatabase:
    backend = "qstore"

    @classmethod
    def setup_class(cls):
        """The suites would create a back end before there is a database."""

    def teardown_method(self, method):
        """The fixture empties the database."""

    @pytest.fixture(autouse=True)
    def _configure(self, kv):
        self.config_args = {"arguments": {"localkv": kv}}


@pytest.mark.timing
class TestBackend(OnEachDatabase, fixtures._GenericBackendTestSuite):
    pass


class TestMutex(OnEachDatabase, fixtures._GenericMutexTestSuite):
    pass


class TestSerializer(OnEachDatabase, fixtures._GenericSerializerTestSuite, fixtures._GenericBackendFixture):
    pass


def test_of_several_regions_one_computes_a_missing_value(kv_url, kv):
    computed = []

    def compute():
        computed.append("once")
        return {"total": 1}

    regions = [make_region().configure("qstore", arguments={"url": kv_url, "ttl": 3600}) for _ in range(4)]
    with ThreadPoolExecutor(4) as threads:
        values = list(threads.map(lambda region: region.get_or_create("long" * 200, compute), regions))
    assert (values, computed) == ([{"total": 1}] * 4, ["once"])
    [(key, _)] = kv.iter_prefix("")
    assert key.startswith("dogpile:")
    assert kv.get_entry(key).expires_at is not None


def test_another_thread_can_release_a_mutex_and_its_loss_is_only_logged(kv, caplog):
    mutex = make_region().configure("qstore", arguments={"localkv": kv}).backend.get_mutex("key")
    assert mutex is not None
    assert mutex.acquire()
    [(key, _)] = kv.iter_prefix("qstore:lock:dogpile:sha256:")
    kv.delete(key)
    with ThreadPoolExecutor(1) as threads:
        threads.submit(mutex.release).result()
    assert "was lost" in caplog.text


def test_a_ttl_of_0_means_no_expiry_and_an_invalid_one_is_refused_at_once(kv):
    region = make_region().configure("qstore", arguments={"localkv": kv, "ttl": 0})
    region.set("key", 1)
    assert region.get("key") == 1
    with pytest.raises(InvalidInput, match="ttl"):
        make_region().configure("qstore", arguments={"localkv": kv, "ttl": -1})


@pytest.mark.parametrize("pool_size", ["ten", "0", 0, -1, 2.5])
def test_an_invalid_pool_size_is_refused(tmp_path, pool_size):
    with pytest.raises(InvalidInput, match="pool_size"):
        make_region().configure("qstore", arguments={"url": tmp_path / "cache.sqlite", "pool_size": pool_size})


@pytest.mark.parametrize("pool_size", [10, "10", None])
def test_a_relative_path_is_resolved_at_the_first_use(tmp_path, monkeypatch, pool_size):
    (tmp_path / "later").mkdir()
    monkeypatch.chdir(tmp_path)
    region = make_region().configure("qstore", arguments={"url": "cache.sqlite", "pool_size": pool_size})
    monkeypatch.chdir("later")
    region.set("key", 1)
    assert [file.parent.name for file in tmp_path.rglob("*.sqlite")] == ["later"]


def test_a_dropped_mutex_is_no_longer_renewed(kv):
    mutex: Any = make_region().configure("qstore", arguments={"localkv": kv}).backend.get_mutex("key")
    mutex.acquire()
    [lock] = mutex._acquired
    del mutex
    with pytest.raises(LockLost):
        lock.release()


def test_a_busy_store_gives_the_stale_value(kv):
    region = make_region().configure("qstore", arguments={"localkv": kv})
    region.set("key", "stale")
    with mock.patch.object(type(kv), "put", side_effect=StoreBusy("locked")):
        assert region.get_or_create("key", lambda: "new", expiration_time=0) == "stale"


def test_many_missing_values_do_not_open_a_connection_each(kv_url):
    connections = []
    keys = [str(number) for number in range(20)]
    with disposed(create_engine(kv_url)) as engine:
        event.listen(engine, "connect", lambda connection, _: connections.append(connection))
        region = make_region().configure("qstore", arguments={"localkv": LocalKvRepository(engine)})
        assert region.get_or_create_multi(keys, lambda *missing: missing) == keys
    assert len(connections) == 2  # one of the engine's pool, and one for all locks


def test_without_a_distributed_lock_a_missing_value_takes_no_lock(kv):
    region = make_region().configure("qstore", arguments={"localkv": kv, "distributed_lock": False})
    assert region.get_or_create("key", lambda: list(kv.iter_prefix("qstore:"))) == []


@pytest.mark.parametrize("pickled", [b"cbuiltins\nPrice\n.", b"cremoved_module\nPrice\n."])
def test_a_value_whose_class_is_gone_is_computed_again(kv, pickled):
    region = make_region().configure("qstore", arguments={"localkv": kv})
    region.set("pear", 1)
    kv.put("dogpile:pear", kv.get("dogpile:pear").partition(b"|")[0] + b"|" + pickled)
    assert region.get_or_create("pear", lambda: 50) == 50
