"""The Flask application that `bursts.py` serves. Each request uses a limiter, a session, a cache and a lock."""

import os
from pathlib import Path

from flask import Flask, session
from flask_caching import Cache
from flask_limiter import Limiter
from flask_session import Session  # type: ignore[import-untyped]  # it has no marker `py.typed`
from sqlalchemy import Column, Integer, MetaData, Table, create_engine, select

import qstore
import qstore.contrib.limits
from qstore.contrib.flask_caching import QstoreCache

metadata = MetaData()
stores = qstore.mount(metadata, stores="localkv")
counters = Table(
    "counters",
    metadata,
    Column("id", Integer, primary_key=True, autoincrement=False),
    Column("value", Integer, nullable=False),
)


def create_app(url, directory):
    """Create the application of one process. The file `PID.ready` in the directory then shows that it has started."""
    engine = create_engine(url, pool_size=3, max_overflow=0)
    if engine.name == "sqlite":
        keys_url = f"sqlite:///{directory}/cache.sqlite"
        locks = qstore.LocalKvRepository.open(f"{directory}/locks.sqlite")
    else:
        keys_url = url
        locks = stores.localkv(engine)

    app = Flask(__name__)
    app.config["CACHE_TYPE"] = "qstore.contrib.flask_caching.QstoreCache"
    app.config["CACHE_QSTORE_URL"] = keys_url
    app.config["SESSION_TYPE"] = "cachelib"
    app.config["SESSION_CACHELIB"] = QstoreCache(url=keys_url, prefix="session:", hash_keys=True)
    Session(app)
    cache = Cache(app)
    limiter = Limiter(lambda: "everyone", app=app, storage_uri="qstore://", storage_options={"url": keys_url})

    @app.post("/counters/<int:counter_id>")
    @limiter.limit("1000000/day")
    def increment(counter_id):
        session["visits"] = session.get("visits", 0) + 1
        if cache.get("prices") is None:  # `cached` would only log the errors of the back end
            cache.set("prices", {"pear": 50}, timeout=1)
        is_counter = counters.c.id == counter_id
        with locks.lock(f"counter {counter_id}"), engine.begin() as connection:
            value = connection.scalar(select(counters.c.value).where(is_counter))
            connection.execute(counters.update().where(is_counter).values(value=value + 1))
        return {"visits": session["visits"]}

    Path(directory, f"{os.getpid()}.ready").touch()
    return app
