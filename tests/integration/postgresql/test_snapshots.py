"""Leases and receipts in an application's transaction with an old snapshot. Case H31.

Each call returns the correct result, or raises StoreBusy.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, text
from sqlalchemy.orm import Session

from qstore import Lease, LocalQueueRepository, StaleLease, StaleReceipt, StoreBusy, TransportRepository
from tests.support.backends import MOUNTED

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


SETTLING = pytest.mark.parametrize("settling", ["ack", "nack", "park", "extend"])


@pytest.fixture(params=["REPEATABLE READ", "SERIALIZABLE"])
def host(request: pytest.FixtureRequest, url: URL) -> Iterator[Engine]:
    engine = create_engine(url, isolation_level=request.param)
    yield engine
    engine.dispose()


@pytest.fixture
def engine(url: URL) -> Iterator[Engine]:
    engine = create_engine(url)
    yield engine
    engine.dispose()


@contextmanager
def snapshot(host: Engine) -> Iterator[Session]:
    with Session(host) as session:
        session.execute(text("SELECT 1 FROM qstore_transport_groups")).all()
        yield session


def transport(bind: Any) -> TransportRepository[str]:
    return TransportRepository(bind, event_type=str, naming=MOUNTED)


def queue(bind: Any) -> LocalQueueRepository:
    return LocalQueueRepository(bind, naming=MOUNTED)


def claimed(bind: Any, visibility: float = 60) -> Lease[str]:
    lease = transport(bind).claim("w", visibility)
    assert lease is not None
    return lease


def received(bind: Any) -> str:
    [message] = queue(bind).receive()
    return message.receipt_handle


def settle(settling: str, bind: Any, lease: Lease[str]) -> None:
    calls: dict[str, Callable[[], object]] = {
        "ack": lambda: transport(bind).ack(lease),
        "nack": lambda: transport(bind).nack(lease),
        "park": lambda: transport(bind).nack(lease, 60),
        "extend": lambda: transport(bind).extend(lease, 60),
    }
    calls[settling]()


def contents(engine: Engine) -> list[tuple[Any, ...]]:
    with engine.connect() as connection:
        return [
            tuple(row)
            for table in ("transport_groups", "transport_messages", "localqueue_messages")
            for row in connection.execute(text(f"SELECT * FROM qstore_{table}"))
        ]


@SETTLING
@pytest.mark.parametrize("again", [False, True], ids=["drained", "there again"])
def test_a_message_that_was_deleted_before_the_snapshot_is_stale(
    engine: Engine, host: Engine, settling: str, *, again: bool
) -> None:
    transport(engine).publish("g", "e")
    lease = claimed(engine)
    transport(engine).ack(lease)
    if again:
        transport(engine).publish("g", "another")
    before = contents(engine)
    with snapshot(host) as session:
        with pytest.raises(StaleLease):
            settle(settling, session, lease)
        session.commit()
    assert contents(engine) == before


@SETTLING
def test_a_lease_that_was_stale_before_the_snapshot_raises_stale_lease(
    engine: Engine, host: Engine, settling: str
) -> None:
    transport(engine).publish("g", "e")
    lease = claimed(engine)
    transport(engine).nack(lease)
    with snapshot(host) as session, pytest.raises(StaleLease):
        settle(settling, session, lease)
    claimed(engine)
    with snapshot(host) as session, pytest.raises(StaleLease):
        settle(settling, session, lease)


@SETTLING
@pytest.mark.parametrize("since", ["claimed", "published and claimed", "claimed again", "acked", "freed"])
def test_a_change_since_the_snapshot_raises_store_busy_and_the_application_can_retry(
    engine: Engine, host: Engine, settling: str, since: str
) -> None:
    if since != "published and claimed":
        transport(engine).publish("g", "e")
    lease = claimed(engine) if since in ("claimed again", "acked", "freed") else None
    with snapshot(host) as session:
        if since == "published and claimed":
            transport(engine).publish("g", "e")
        if lease is None:
            lease = claimed(engine)
        elif since == "acked":
            transport(engine).ack(lease)
        else:
            transport(engine).nack(lease)
        if since == "claimed again":
            claimed(engine)
        before = contents(engine)
        with pytest.raises(StoreBusy):
            settle(settling, session, lease)
        session.rollback()
        assert contents(engine) == before
        good = since in ("claimed", "published and claimed")
        if good:
            settle(settling, session, lease)
        else:
            with pytest.raises(StaleLease):
                settle(settling, session, lease)
        session.commit()
    assert (contents(engine) != before) == good


@SETTLING
def test_a_message_can_be_claimed_and_acked_in_the_same_transaction(host: Engine, settling: str) -> None:
    with snapshot(host) as session:
        transport(session).publish("g", "e")
        lease = claimed(session)
        settle(settling, session, lease)
        with pytest.raises(StaleLease):
            settle("ack", session, lease)
        session.commit()
    left = contents(host)
    assert len(left) == (1 if settling == "ack" else 2)  # a group without messages keeps its row for a while


@pytest.mark.parametrize("settling", ["ack", "nack"])
def test_receipts_behave_like_leases_with_an_old_snapshot(engine: Engine, host: Engine, settling: str) -> None:
    def settled(bind: Any, handle: str) -> None:
        getattr(queue(bind), settling)(handle)

    queue(engine).send_many(["gone", "redelivered", "received later"])
    [gone, first] = [message.receipt_handle for message in queue(engine).receive(2)]
    queue(engine).ack(gone)
    queue(engine).nack(first)
    second = received(engine)
    before = contents(engine)
    with snapshot(host) as session:
        for handle in (gone, first):
            with pytest.raises(StaleReceipt):
                settled(session, handle)
        assert contents(session.get_bind()) == before  # type: ignore[arg-type]  # it is an Engine
        late = received(engine)
        queue(engine).send("sent later")
        latest = received(engine)
        for handle in (late, latest):
            with pytest.raises(StoreBusy), session.begin_nested():
                settled(session, handle)
        settled(session, second)
        session.commit()
        settled(session, late)
        settled(session, latest)
        session.commit()
    assert len(contents(engine)) == (0 if settling == "ack" else 3)
