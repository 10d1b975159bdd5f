"""The part of the tour about typed values, caches and locks."""

import asyncio
import time
from decimal import Decimal
from secrets import token_hex

from sqlalchemy import select
from sqlalchemy.orm import Session

from tests.setups.application import done, entered


def keys_in_requests(app):
    visits = app.stores.localkv(app.engine).typed(int, prefix="visits:")
    with app.request() as session:
        done(visits.within(session).put("ada", 1, ttl=3600))
    with app.session() as session:
        done(visits.within(session).put("bob", 1))
        done(session.rollback())
    done(visits.update("ada", lambda count: count + 1))
    assert done(visits.get_many(["ada", "bob"])) == {"ada": 2}
    assert done(app.stores.localkv(app.engine).delete_prefix("visits:")) == 1


def cache_in_requests(app):
    pages = app.stores.localkv(app.engine).cache("pages", str, ttl=3600, max_size=2**20)

    async def render():
        return "home"

    assert done(pages.get_or_compute("/", render if app.is_async else lambda: "home", wait=30)) == "home"
    assert done(pages.get("/")) == "home"
    for number in range(12):  # each of these writes is large enough to evict
        assert done(pages.put(str(number), token_hex(100_000)))
    assert 0 < done(pages.clear()) < 10


def lock_that_outlasts_its_ttl(app):
    ttl = 3.5  # above 3 s, a timer starts the thread that renews the lock, as with the default ttl
    kv = app.stores.localkv(app.engine)
    rival = kv.lock("import", wait=0)
    with entered(kv.lock("import", ttl=ttl)):
        done((asyncio.sleep if app.is_async else time.sleep)(ttl + 0.1))
        has_two_owners = done(rival.acquire())
        assert not has_two_owners
    with entered(rival):
        assert rival.is_held


def typed_values_and_locks(app):
    stores = app.stores

    def totals(bind):
        return stores.localkv(bind).typed(Decimal, prefix="total:")

    @app.task()
    def add_to_total(session: Session) -> None:
        app.begin(session)
        done(totals(session).update("ada", lambda total: total + 1))
        app.work(session, "total")  # last, because it can select a role or a schema without access to the stores

    with app.request() as session:
        done(totals(session).put_many({"ada": Decimal("1.10"), "bob": Decimal(0)}, ttl=3600))
        done(add_to_total.send(session))
    with entered(stores.localkv(app.engine).lock("totals", ttl=600)):
        assert app.drain() == 1
    with app.request() as session:
        is_large = stores.KvEntry.key.startswith("total:") & (stores.KvEntry.value_json.as_float() > 2)
        assert done(session.scalars(select(stores.KvEntry.key).where(is_large))).all() == ["total:ada"]
        assert done(totals(session).pop("ada")) == Decimal("2.10")
        assert done(stores.localkv(session).delete_prefix("total:")) == 1
    app.expect("total")
