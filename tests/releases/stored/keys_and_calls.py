"""The new stored data of 0.8.0: typed values, held locks, the entries of caches and limiters, and calls on MySQL.

Run `python -m tests.releases.stored.keys_and_calls fill URL CACHE_URL` with a release, then `use` with the checkout.
Append `--topics` for the new stored data of 0.9.0: topics, moving and sliding windows, and hashed keys.
Append `--bounded-caches` instead to add the bounded caches of 0.10.0 too, or `--strict-workflows` to also add the
steps of the strict workflows of 0.11.0.
"""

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
TWICE_A_YEAR = limits.parse("2/year")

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


class ShopWithTopics(Shop):
    """The application also has a topic, limiters with moving and sliding windows, and a cache that hashes its keys."""

    def __init__(self, url: str, cache_url: str) -> None:
        super().__init__(url, cache_url)
        self.topic = self.kv.topic("room:zäh", Cart, ttl=DAY)
        self.windows = {
            "a moving window": limits.strategies.MovingWindowRateLimiter(self.limiter.storage),
            "a sliding window": limits.strategies.SlidingWindowCounterRateLimiter(self.limiter.storage),
        }
        self.logins = QstoreCache(url=cache_url, prefix="session:", hash_keys=True)

    def fill(self) -> None:
        metadata.create_all(self.engine)
        self.topic.publish(CART)
        self.kv.typed(int).put("cursor", self.topic.last_id())
        with Session(self.engine) as session, session.begin():
            self.topic.within(session).publish(Cart(owner="second", total=Decimal(2)))
        for window in self.windows.values():
            window.hit(TWICE_A_YEAR, "window")
        self.logins.set("id", {"user": 1}, DAY)
        super().fill()  # last, because it ends the process

    def use(self) -> None:
        self.topic.publish(Cart(owner="third", total=Decimal(3)))
        cursor = self.kv.typed(int).get("cursor") or 0
        expect("a topic", self.owners_after(0), [CART.owner, "second", "third"])
        expect("a topic after a stored id", self.owners_after(cursor), ["second", "third"])
        for name, window in self.windows.items():
            expect(f"the second hit of {name}", window.hit(TWICE_A_YEAR, "window"), True)
            expect(f"the third hit of {name}", window.hit(TWICE_A_YEAR, "window"), False)
        expect("a hashed key", self.logins.get("id"), {"user": 1})
        super().use()

    def owners_after(self, entry_id: int) -> list[str]:
        return [entry.value.owner for entry in self.topic.subscribe(after=entry_id, wait=0)]


class ShopWithBoundedCaches(ShopWithTopics):
    """The application also has a typed cache, and a back end with `max_size`."""

    def __init__(self, url: str, cache_url: str) -> None:
        super().__init__(url, cache_url)
        self.cached_carts = self.kv.cache("carts", list[Cart], ttl=DAY)
        self.pages = QstoreCache(url=cache_url, prefix="bounded:", max_size=2**24)

    def fill(self) -> None:
        metadata.create_all(self.engine)
        self.cached_carts.put("plain", [CART])
        self.cached_carts.put("compressed", [CART] * 100)
        self.pages.set_many(CACHED, DAY)
        super().fill()  # last, because it ends the process

    def use(self) -> None:
        expect("a typed cache", self.cached_carts.get("plain"), [CART])
        expect("a compressed entry", self.cached_carts.get("compressed"), [CART] * 100)
        expect("a bounded back end", self.pages.get_dict(*CACHED), CACHED)
        expect("cleared entries", self.cached_carts.clear(), 2)
        super().use()


class ShopWithStrictWorkflows(ShopWithBoundedCaches):
    """The application also has a task with `strict_replay`. In one of its calls, `use` renames a finished step."""

    def __init__(self, url: str, cache_url: str) -> None:
        super().__init__(url, cache_url)
        self.half = "fill"
        self.strict_refs = self.kv.typed(str, prefix="strict:")

        @tasks.task(name="strict", atomic=False, strict_replay=True, keep_result=DAY)
        def strict(is_renamed: bool) -> str:
            first = steps.options(undo=print).run("first", str, self.half)
            second = steps.run(self.half if is_renamed else "second", str, self.half)
            steps.wait("waiting", "go", DAY)
            third = steps.run("third", str, self.half)
            return f"{first} {second} {third}"

        self.strict = strict

    def fill(self) -> None:
        metadata.create_all(self.engine)
        self.strict_refs.put("unchanged", self.strict.send(self.engine, is_renamed=False).ref)
        self.strict_refs.put("renamed", self.strict.send(self.engine, is_renamed=True).ref)
        super().fill()  # last, because it ends the process

    def use(self) -> None:
        self.half = "use"
        super().use()  # first, because it sends the signal and runs the calls
        unchanged = self.strict_refs.get("unchanged") or ""
        renamed = tasks.status(self.engine, self.strict_refs.get("renamed") or "")
        expect("a strict workflow", self.strict.result(self.engine, unchanged), "fill fill use")
        expect("a strict workflow with a renamed step", renamed and renamed.state, "dead")


SHOPS = {
    "--topics": ShopWithTopics,
    "--bounded-caches": ShopWithBoundedCaches,
    "--strict-workflows": ShopWithStrictWorkflows,
}

if __name__ == "__main__":
    imported_site()
    half, url, cache_url, *options = sys.argv[1:]
    shop = SHOPS[options[0]](url, cache_url) if options else Shop(url, cache_url)
    {"fill": shop.fill, "use": shop.use}[half]()
