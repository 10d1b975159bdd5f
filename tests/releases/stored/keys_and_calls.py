"""The new stored data of 0.8.0: typed values, held locks, the entries of caches and limiters, and calls on MySQL.

Run `python -m tests.releases.stored.keys_and_calls fill URL CACHE_URL` with a release, then `use` with the checkout.
"""

from __future__ import annotations

import os
import sys
from decimal import Decimal

import limits
from dogpile.cache import make_region
from pydantic import BaseModel
from sqlalchemy import Column, Integer, MetaData, String, Table, create_engine, select
from sqlalchemy.orm import Session, sessionmaker

import qstore
import qstore.contrib.limits
from qstore import steps
from qstore.contrib.flask_caching import QstoreCache
from tests.releases.in_process import imported_site
from tests.releases.stored.contents import expect


class Cart(BaseModel):
    owner: str
    total: Decimal


DAY = 86_400
CART = Cart(owner="zäh 🦆", total=Decimal("9.90"))
CACHED = {"page": {"a": (1, 2)}, "number": 7, "k" * 900: "a hashed key"}
TWICE = limits.parse("2/day")

metadata = MetaData()
effects = Table("effects", metadata, Column("id", Integer, primary_key=True), Column("name", String(40)))
stores = qstore.mount(metadata)
tasks = qstore.Tasks(metadata, queues=["default"], ordered_queues=["orders"])


def write(session: Session, name: str) -> str:
    session.execute(effects.insert().values(name=name))
    return name


@tasks.task(limit=qstore.Limit(at_once=1), keep_result=DAY)
def plain(session: Session, name: str) -> str:
    return write(session, name)


@tasks.task(queue="orders", group="group")
def ordered(session: Session, group: str, name: str) -> None:
    write(session, name)


@tasks.task(atomic=False)
def workflow(session: Session) -> None:
    steps.run("first", write, session, "first step")
    steps.run("second", write, session, steps.wait("waiting", "go", DAY))


class Shop:
    """An application with tasks, typed keys, two caches and a limiter."""

    def __init__(self, url: str, cache_url: str) -> None:
        self.engine = create_engine(url, isolation_level="READ COMMITTED" if url.startswith("mysql") else None)
        self.kv = stores.localkv(self.engine)
        self.carts = stores.localqueue(self.engine).typed(Cart)
        self.cache = QstoreCache(url=cache_url, default_timeout=DAY)
        self.region = make_region().configure("qstore", arguments={"url": cache_url, "ttl": DAY})
        storage = limits.storage.storage_from_string("qstore://", url=cache_url)
        self.limiter = limits.strategies.FixedWindowRateLimiter(storage)

    def fill(self) -> None:
        engine = self.engine
        metadata.create_all(engine)
        self.kv.typed(Cart, prefix="cart:").put("1", CART)
        self.carts.send(CART)
        self.cache.set_many(CACHED)
        self.region.set_multi(CACHED)
        self.limiter.hit(TWICE, "visitor")

        waiting = workflow.send(engine)
        ended = plain.send(engine, "ended")
        self.kv.typed(str).put("ref", ended.ref)
        tasks.worker(sessionmaker(engine)).drain()
        plain.options(after=waiting).send(engine, "dependent")
        plain.options(unique="one").send(engine, "unique")
        for name in "abc":
            ordered.send(engine, "group", name)

        lock = self.kv.lock("held", ttl=DAY)
        lock.acquire()
        os._exit(0)  # the owner dies with its lock

    def use(self) -> None:
        engine = self.engine
        expect("a typed value", self.kv.typed(Cart, prefix="cart:").get("1"), CART)
        expect("a typed message", self.carts.receive(1)[0].payload, CART)
        expect("Flask-Caching", self.cache.get_dict(*CACHED), CACHED)
        expect("dogpile.cache", self.region.get_multi(list(CACHED)), list(CACHED.values()))
        expect("the limiter", [self.limiter.hit(TWICE, "visitor") for _ in range(2)], [True, False])
        expect("a held lock is acquired", self.kv.lock("held", wait=0).acquire(), False)

        expect("a result", plain.result(engine, self.kv.typed(str).get("ref") or ""), "ended")
        expect("a duplicate is new", plain.options(unique="one").send(engine, "duplicate").is_new, False)
        tasks.signal(engine, "go", "second step")
        tasks.worker(sessionmaker(engine)).drain()
        with engine.connect() as connection:
            names = connection.scalars(select(effects.c.name).order_by(effects.c.id)).all()
        expect("the effects", sorted(names), [*"abc", "dependent", "ended", "first step", "second step", "unique"])
        expect("the order", [name for name in names if len(name) == 1], [*"abc"])


if __name__ == "__main__":
    imported_site()
    half, url, cache_url = sys.argv[1:]
    shop = Shop(url, cache_url)
    {"fill": shop.fill, "use": shop.use}[half]()
