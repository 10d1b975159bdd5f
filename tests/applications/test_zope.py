"""Sessions that zope.sqlalchemy manages."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from qstore import Event, InvalidInput, Worker, migrate, write_session
from tests.support.marks import POSTGRESQL
from tests.support.shop import STORES, Shop, shop_on

pytestmark = pytest.mark.slow


zope = pytest.importorskip("zope.sqlalchemy", reason="needs the extra `applications`")
transaction = pytest.importorskip("transaction", reason="needs the extra `applications`")


@pytest.fixture(params=["sqlite", POSTGRESQL])
def shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    with shop_on(request.param, tmp_path, "localqueue", awaited=False) as shop:
        yield shop


def managed(engine: Any, manager: Any, **options: Any) -> sessionmaker[Session]:
    sessions = sessionmaker(engine)
    zope.register(sessions, transaction_manager=manager, **options)
    return sessions


def test_only_write_of_a_request_is_committed_or_aborted(shop: Shop) -> None:
    manager = transaction.TransactionManager(explicit=True)
    sessions = managed(shop.engine, manager)
    with manager:
        STORES.localqueue(sessions()).send("kept")
    with manager:
        STORES.transport(scoped_session(sessions)).publish("group", Event(kind="kept"))
    with manager:
        STORES.localkv(sessions().connection()).put("key", b"kept")
    with manager:
        [message] = STORES.localqueue(sessions()).receive()
    manager.begin()
    STORES.localqueue(sessions()).ack(message)
    manager.abort()
    assert (shop.waiting(), shop.leased()) == (1, 1)
    with manager:
        STORES.localqueue(sessions()).ack(message)
    assert shop.waiting() == 0
    assert STORES.transport(shop.engine).claim("worker") is not None
    assert STORES.localkv(shop.engine).get("key") == b"kept"


def test_upgrade_is_committed_and_writes_that_would_be_lost_are_refused(tmp_path: Path) -> None:
    engine, manager = create_engine(f"sqlite:///{tmp_path}/shop.sqlite"), transaction.TransactionManager()
    with manager:
        migrate.upgrade(managed(engine, manager)(), naming=STORES.naming)
    with pytest.raises(InvalidInput, match="read-only"), manager:
        STORES.localkv(managed(engine, manager, initial_state="readonly")()).put("key", b"")
    with pytest.raises(InvalidInput, match="Pass a session"), manager, write_session(managed(engine, manager)) as own:
        STORES.localkv(own).put("key", b"")
    assert not STORES.localkv(engine).exists("key")
    engine.dispose()


@pytest.mark.parametrize("explicit", [False, True])
def test_worker_commits_the_changes_of_a_handler_with_the_ack(shop: Shop, explicit: bool) -> None:
    manager = transaction.TransactionManager(explicit=explicit)

    def add(session: Session, number: int) -> None:
        session.execute(text("INSERT INTO effects (id, message) VALUES (:n, :n)"), {"n": number})

    def handle(session: Session, message: Any) -> None:
        if message.payload == "nothing":
            return
        with manager:
            add(session, message.attempt)
        manager.begin()
        add(session, 10)
        manager.abort()
        manager.begin()
        add(session, 20 + message.attempt)
        if message.attempt == 1:
            raise ConnectionError

    shop.send("nothing", "writes")
    Worker(shop.queue, handle, session=managed(shop.engine, manager), atomic=True, retry_delay=0).drain()
    assert (shop.effects(), shop.waiting(), shop.dead_letters()) == ([2, 22], 0, [])
