"""No page shows a key of the back ends for other libraries, which can be a token."""

import pytest

pytest.importorskip("flask_limiter", reason="the extra test-all contains it")

import socketio
from dogpile.cache import make_region
from flask import Flask, request, session
from flask_caching import Cache
from flask_limiter import Limiter
from flask_session import Session  # type: ignore[import-untyped]  # it has no marker `py.typed`

import qstore.contrib.limits  # noqa: F401  it registers its scheme
from qstore.contrib.flask_caching import QstoreCache
from qstore.contrib.socketio import QstoreManager
from qstore.dashboard import key_counts
from tests.support.dashboard_pages import crawl

pytestmark = pytest.mark.slow

MARK = "bluekite"


def serve_requests(localkv):
    app = Flask(__name__)
    app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=QstoreCache(localkv=localkv))
    Session(app)
    settings = {"CACHE_TYPE": "qstore.contrib.flask_caching.QstoreCache", "CACHE_OPTIONS": {"localkv": localkv}}
    cache = Cache(app, config=settings)
    limiter = Limiter(
        lambda: request.headers["X-Api-Key"], app=app, storage_uri="qstore://", storage_options={"localkv": localkv}
    )

    @app.get("/<token>/<int:number>")
    @limiter.limit("100/minute", scope=lambda _: request.path)
    @cache.cached()
    def page(token, number):
        session["token"] = token
        cache.set(f"{token}:{number}", 1)
        return "done"

    for number in range(12):
        assert app.test_client().get(f"/{MARK}/{number}", headers={"X-Api-Key": MARK}).text == "done"


@pytest.mark.parametrize("show_payloads", [True, False])
def test_no_page_shows_the_key_of_a_back_end(shop, monkeypatch, show_payloads):
    monkeypatch.setattr(key_counts, "PATIENCE", 50)
    serve_requests(shop.keys)
    manager = QstoreManager(localkv=shop.keys, write_only=True)
    socketio.Server(client_manager=manager).emit("paid", MARK, to=MARK)
    region = make_region().configure("qstore", arguments={"localkv": shop.keys})
    region.set_multi({f"{MARK}:{number}": 1 for number in range(12)})

    def read_pages():
        return {url: page.source for url, page in crawl(shop.engine, show_payloads=show_payloads).items()}

    pages = region.get_or_create(MARK, read_pages)  # meanwhile, dogpile holds a lock

    assert sum(MARK in key for key, _ in shop.keys.iter_prefix("")) > 40
    for shown in ("limits:", "flask_cache_", "dogpile:", "socketio:", "Held locks"):
        assert shown in pages["keys"]
    assert [url for url, source in pages.items() if MARK in source] == []
