"""The first part of `qstore demo`: the three stores, mounted in an application's database."""

from collections.abc import Iterator

from sqlalchemy import select
from sqlalchemy.orm import DeclarativeBase, Session

from qstore import Event, migrate, mount, open_engine


class Base(DeclarativeBase):
    """The tables of the application."""


stores = mount(Base)


def use_stores(session: Session) -> Iterator[tuple[str, object]]:
    """Repositories write in the session's transaction, and models read."""
    transport = stores.transport(session)
    for group, kind in ("ada", "placed"), ("ada", "paid"), ("bob", "placed"):
        transport.publish(group, Event(kind=kind))
    leases = transport.claim_many("worker-1", 10)
    yield "one claim for each group", [lease.group_id for lease in leases]

    queue = stores.localqueue(session)
    queue.send("now")
    queue.send("later", delay=3600)
    yield "only due messages", [message.payload for message in queue.receive(10)]

    kv = stores.localkv(session)
    first = kv.put("leader", b"a", if_not_exists=True)
    second = kv.put("leader", b"b", if_not_exists=True)
    yield "one conditional put wins", [first, second]

    query = select(stores.QueueMessage).order_by(stores.QueueMessage.id)
    yield "a model", {row.payload: row.state for row in session.scalars(query)}


def run(file: str) -> dict[str, object]:
    """Create the stores in a file, and return their revisions and the results of `use_stores`."""
    engine = open_engine(file)
    try:
        migrate.upgrade(engine, naming=stores.naming)
        revisions = ", ".join(migrate.current(engine, naming=stores.naming))
        with Session(engine) as session, session.begin():
            return {**dict(use_stores(session)), "Alembic revisions": revisions}
    finally:
        engine.dispose()
