"""The storage for `limits`."""

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

pytest.importorskip("flask_limiter", reason="the extra test-all contains it")

from flask import Flask
from flask_limiter import Limiter
from limits.errors import StorageError
from sqlalchemy import inspect

from qstore.contrib.limits import QstoreStorage
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = pytest.mark.slow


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
def test_a_storage_creates_no_table_on_a_server(empty_engine):
    storage = QstoreStorage(url=empty_engine.url, wrap_exceptions=True)
    with pytest.raises(StorageError):
        storage.get("key")
    assert not storage.check()
    assert inspect(empty_engine).get_table_names() == []
