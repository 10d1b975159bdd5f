"""dogpile.cache's own suites for back ends, mutexes and serializers."""

from concurrent.futures import ThreadPoolExecutor

import pytest

pytest.importorskip("dogpile.cache", reason="the extra test-all contains it")

from dogpile.cache import make_region
from dogpile.testing import fixtures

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
    assert kv.delete("qstore:lock:dogpile:key")
    with ThreadPoolExecutor(1) as threads:
        threads.submit(mutex.release).result()
    assert "was lost" in caplog.text
