"""The back end for Flask-Caching."""

import time

import pytest

pytest.importorskip("flask_caching", reason="the extra test-all contains it")

from flask import Flask, session
from flask_caching import Cache
from sqlalchemy import inspect

from qstore import FormatError, InvalidInput
from qstore.contrib.flask_caching import QstoreCache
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
    assert cache.set_many({"a": b"1", "b": True}, timeout=9000) == ["a", "b"]
    assert cache.get_many("for ever", "count", "absent", "a", "b") == [{1, 2}, 3, None, b"1", True]
    assert kv.get_entry("flask_cache_for ever").expires_at is None
    assert kv.get_entry("flask_cache_count").expires_at / 1000 == pytest.approx(time.time() + 300, abs=100)
    assert kv.get_entry("flask_cache_b").expires_at / 1000 == pytest.approx(time.time() + 9000, abs=100)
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


@pytest.mark.parametrize("empty_engine", [POSTGRESQL, MYSQL], indirect=True)
def test_a_back_end_creates_no_table_on_a_server(empty_engine):
    cache = cache_on(empty_engine.url)
    with pytest.raises(FormatError, match="Run your migrations"):
        cache.get("key")
    assert inspect(empty_engine).get_table_names() == []


def test_a_file_is_created_at_the_first_use_and_a_missing_url_is_refused_at_once(tmp_path):
    cache = cache_on(tmp_path / "cache.sqlite")
    assert list(tmp_path.iterdir()) == []
    assert cache.set("key", "value")
    with pytest.raises(InvalidInput, match="CACHE_QSTORE_URL"):
        cache_on(None)


def test_key_prefix_is_another_name_for_prefix(kv):
    for name, key_prefix in {"a": "shop:", "b": "", "c": None}.items():
        QstoreCache(localkv=kv, key_prefix=key_prefix).set(name, 1)
    assert [key for key, _ in kv.iter_prefix("")] == ["flask_cache_b", "flask_cache_c", "shop:a"]
    with pytest.raises(InvalidInput, match="only one of key_prefix and prefix"):
        QstoreCache(localkv=kv, prefix="one:", key_prefix="other:")


def test_clearing_the_cache_keeps_the_sessions_of_a_cache_without_options(kv_url, kv):
    cache, sessions = cache_on(kv_url), QstoreCache(url=kv_url)
    sessions.set("session:abc", 17)
    cache.set_many({"price": 50, "sessions": 3, "tax": 7})
    cache.clear()
    assert list(kv.iter_prefix("")) == [("flask_cache_session:abc", b"17")]
    sessions.clear()
    assert list(kv.iter_prefix("")) == []


def test_sessions_with_hashed_keys_show_no_id_and_outlast_the_cache(kv_url, kv):
    flask_session = pytest.importorskip("flask_session", reason="the extra test-all contains it")
    cache = cache_on(kv_url)
    app = cache.app
    app.config["SESSION_TYPE"] = "cachelib"
    app.config["SESSION_CACHELIB"] = QstoreCache(url=kv_url, prefix="session:", hash_keys=True)
    flask_session.Session(app)

    @app.get("/")
    def count_visits():
        session["visits"] = session.get("visits", 0) + 1
        return str(session["visits"])

    client = app.test_client()
    assert client.get("/").text == "1"
    cache.clear()
    assert client.get("/").text == "2"
    [(key, value)] = kv.iter_prefix("")
    assert key.startswith("session:sha256:")
    assert client.get_cookie("session").value.encode() not in key.encode() + value


@pytest.mark.parametrize("pickled", [b"cbuiltins\nPrice\n.", b"cremoved_module\nPrice\n."])
def test_a_value_whose_class_is_gone_is_a_miss(kv_url, kv, pickled):
    cache = cache_on(kv_url)
    kv.put_many({"flask_cache_a": b"!" + pickled, "flask_cache_b": b"!" + pickled})
    assert (cache.get("a"), cache.get_many("b")) == (None, [None])
    assert not cache.has("a")
