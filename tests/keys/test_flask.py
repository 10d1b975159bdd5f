"""The back ends for Flask-Caching and for `limits`."""

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

pytest.importorskip("flask_limiter", reason="the extra test-all contains it")

from flask import Flask
from flask_caching import Cache
from flask_limiter import Limiter
from limits.errors import StorageError
from sqlalchemy import inspect

from qstore import FormatError, InvalidInput
from qstore.contrib.limits import QstoreStorage
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = pytest.mark.slow


def cache_on(url, **config):
    settings = {"CACHE_TYPE": "qstore.contrib.flask_caching.QstoreCache", "CACHE_QSTORE_URL": url, **config}
    return Cache(Flask(__name__), config=settings)


def test_the_methods_of_a_cache(kv_url, kv):
    cache = cache_on(kv_url).cache
    assert cache.set("for ever", {1, 2}, timeout=0)
    assert (cache.add("count", 1), cache.add("count", 5)) == (True, False)
    assert (cache.inc("count", 3), cache.dec("count")) == (4, 3)
    assert cache.set_many({"a": b"1", "b": True}) == ["a", "b"]
    assert cache.get_many("for ever", "count", "absent", "a", "b") == [{1, 2}, 3, None, b"1", True]
    assert kv.get_entry("flask_cache_for ever").expires_at is None
    assert kv.get_entry("flask_cache_count").expires_at / 1000 == pytest.approx(time.time() + 300, abs=100)
    assert cache.delete_many("a", "absent") == ["a", "absent"]
    assert (cache.has("a"), cache.has("b"), cache.delete("b"), cache.delete("b")) == (False, True, True, False)

    cache_on(None, CACHE_KEY_PREFIX="other:", CACHE_OPTIONS={"localkv": kv}).set("kept", 1)
    assert cache.clear()
    assert list(kv.iter_prefix("")) == [("other:kept", b"1")]


@pytest.mark.parametrize("timeout", [-1, -60])
def test_a_negative_timeout_ends_the_entry_as_in_simple_cache(kv_url, timeout):
    for cache in (cache_on(kv_url), cache_on(None, CACHE_TYPE="SimpleCache")):
        cache.set("price", 50)
        assert cache.set("price", 60, timeout=timeout)
        assert cache.get("price") is None


def test_each_path_of_a_visitor_is_cached_under_a_key_of_its_own(kv_url):
    cache, computed = cache_on(kv_url), []
    cache.app.debug = True  # otherwise, Flask-Caching only logs the errors of its back end

    @cache.app.get("/<path:path>")
    @cache.cached()
    def page(path):
        computed.append(path)
        return str(len(computed))

    paths = ["/short", "/nul%00", "/" + "ü" * 300, "/" + "ü" * 301]
    assert [cache.app.test_client().get(path).text for path in paths * 2] == ["1", "2", "3", "4"] * 2


def test_a_limit_holds_exactly_across_applications(kv_url):
    def create_app():
        app = Flask(__name__)
        app.add_url_rule("/", "index", lambda: "ok")
        options = {"url": kv_url}
        Limiter(lambda: "ada", app=app, default_limits=["20/hour"], storage_uri="qstore://", storage_options=options)
        return app

    apps = [create_app() for _ in range(3)]
    with ThreadPoolExecutor(6) as threads:
        codes = Counter(threads.map(lambda app: app.test_client().get("/").status_code, apps * 20))
    assert codes == {200: 20, 429: 40}


def test_the_methods_of_a_storage(kv):
    storage = QstoreStorage(localkv=kv)
    kv.put("kept", b"")
    assert (storage.incr("a", 3600), storage.incr("a", 1, amount=2), storage.incr("b", 60)) == (1, 3, 1)
    assert storage.get_expiry("a") == pytest.approx(time.time() + 3600, abs=100)
    storage.clear("b")
    assert (storage.get("a"), storage.get("b"), storage.check()) == (3, 0, True)
    assert storage.get_expiry("b") <= time.time()
    assert (storage.reset(), list(kv.iter_prefix(""))) == (1, [("kept", b"")])


@pytest.mark.parametrize("empty_engine", [POSTGRESQL, MYSQL], indirect=True)
def test_a_back_end_creates_no_table_on_a_server(empty_engine):
    cache, storage = cache_on(empty_engine.url), QstoreStorage(url=empty_engine.url, wrap_exceptions=True)
    with pytest.raises(FormatError, match="Run your migrations"):
        cache.get("key")
    with pytest.raises(StorageError):
        storage.get("key")
    assert not storage.check()
    assert inspect(empty_engine).get_table_names() == []


def test_a_file_is_created_at_the_first_use_and_a_missing_url_is_refused_at_once(tmp_path):
    cache = cache_on(tmp_path / "cache.sqlite")
    assert list(tmp_path.iterdir()) == []
    assert cache.set("key", "value")
    with pytest.raises(InvalidInput, match="CACHE_QSTORE_URL"):
        cache_on(None)
