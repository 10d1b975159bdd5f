"""The part of the tour about typed values and locks."""

from decimal import Decimal

from sqlalchemy import select
from sqlalchemy.orm import Session

from tests.setups.application import done, entered


def typed_values_and_locks(app):
    stores = app.tasks.stores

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
