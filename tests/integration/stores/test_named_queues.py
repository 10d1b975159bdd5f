"""Named queues: in the metadata of an application, in a data directory, and on a server."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, MetaData, create_engine, func, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session

from qstore import (
    AsyncLocalQueueRepository,
    AsyncTransportRepository,
    Event,
    FormatError,
    InvalidInput,
    LocalQueueRepository,
    PayloadTooLarge,
    TransportRepository,
    migrate,
    mount,
)
from tests.support.situations import disposed

pytestmark = pytest.mark.slow

LONGEST = "a" * 20


def test_each_queue_has_its_own_messages_and_mapped_classes(empty_engine: Engine) -> None:
    class Base(DeclarativeBase):
        pass

    stores = mount(Base, queues=["mails", LONGEST], ordered_queues=["orders", "b" * 20])
    Base.metadata.create_all(empty_engine)
    assert migrate.check(empty_engine, naming=stores.naming) == ()
    with Session(binds={Base: empty_engine}) as session:
        assert stores.localqueue(session, name="mails").send_many(["a", "b"]) == [1, 2]
        assert stores.localqueue(session, name=LONGEST).send("c") == 1
        stores.transport(session, name="orders").publish("g", Event(kind="placed"))
        session.commit()
        assert migrate.check(session, naming=stores.queue("orders").naming) == ()

    assert stores.transport(empty_engine, name="b" * 20).claim("w") is None
    other = stores.localqueue(empty_engine, name=LONGEST)
    [message] = other.receive(10)
    other.dead_letter(message)
    assert (other.name, message.payload) == (LONGEST, "c")
    mails, longest, orders = map(stores.queue, ["mails", LONGEST, "orders"])
    classes = [mails.Message, mails.DeadLetter, longest.Message, longest.DeadLetter, orders.Message, orders.Group]
    with Session(empty_engine) as session:
        assert [session.scalar(select(func.count()).select_from(each)) for each in classes] == [2, 0, 0, 1, 1, 1]
    assert not hasattr(mails, "Group")


def test_an_async_session_sends_to_named_queues(empty_engine: Engine) -> None:
    stores = mount(MetaData(), queues=["mails"], ordered_queues=["orders"], max_payload=70_000)
    driver = "sqlite+aiosqlite" if empty_engine.name == "sqlite" else "postgresql+psycopg"

    async def send() -> None:
        engine = create_async_engine(empty_engine.url.set(drivername=driver))
        try:
            await migrate.upgrade_async(engine, naming=stores.naming)
            async with AsyncSession(engine) as session, session.begin():
                mails, orders = stores.localqueue(session, name="mails"), stores.transport(session, name="orders")
                assert (mails.name, orders.name) == ("mails", "orders")
                await mails.send("x" * 70_000)
                await orders.publish("g", Event(kind="placed"))
        finally:
            await engine.dispose()

    asyncio.run(send())
    assert [each.payload for each in stores.localqueue(empty_engine, name="mails").receive()] == ["x" * 70_000]
    assert stores.transport(empty_engine, name="orders").claim("w") is not None


def test_with_names_the_default_of_stores_is_the_localkv() -> None:
    assert mount(MetaData(), queues=["mails"]).stores == ("localkv", "activity")
    assert mount(MetaData(), ordered_queues=["orders"]).stores == ("localkv", "activity")
    assert mount(MetaData(), queues=["mails"], stores=[]).stores == ()
    assert mount(MetaData()).stores == ("transport", "localkv", "localqueue")


@pytest.mark.parametrize("store", ["transport", "localqueue"])
def test_a_queue_without_a_name_has_the_name_of_its_store(store: str) -> None:
    assert mount(MetaData()).queue(store).name == store


def test_a_second_call_adds_queues() -> None:
    metadata = MetaData()
    stores = mount(metadata, queues=["mails"])
    message = stores.queue("mails").Message
    assert mount(metadata, queues=["reports", "mails"], ordered_queues=["orders"], stores="transport") is stores
    assert (stores.queues, stores.ordered_queues) == (("mails", "reports"), ("orders",))
    assert stores.queue("mails").Message is message
    assert stores.queue("transport").Message is stores.TransportMessage
    naming = stores.queue("reports").naming
    assert (naming.prefix, naming.queue, naming.parent) == ("qstore_reports_", "reports", stores.naming)
    with disposed(create_engine("sqlite://")) as engine, Session(engine) as session:
        assert stores.transport(session).name == stores.transport(session, name="transport").name == "transport"


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        *(({"queues": [name]}, "name of a queue") for name in ("", "Mails", "1a", "a-b", "é", "a\n", "a" * 21, None)),
        ({"queues": "reports"}, "a list"),
        ({"queues": ["a", "a"]}, "'a' twice"),
        ({"queues": ["a"], "ordered_queues": ["a"]}, "'a' twice"),
        ({"ordered_queues": ["new", "mails"]}, "already has a localqueue called 'mails'"),
        ({"queues": ["transport"], "stores": "transport"}, "already has a transport called 'transport'"),
        ({"queues": [LONGEST], "prefix": "long_prefix_"}, "at most 29 characters"),
        ({"prefix": "QSTORE_mails_"}, "another mount"),
        ({"queues": ["shop"]}, "another mount"),
        ({"queues": ["new"], "max_payload": 0}, "at least 1"),
        ({"queues": ["new", "mails"], "max_payload": 5}, "expected 100, with which 'mails'"),
    ],
)
def test_a_refused_mount_adds_nothing(arguments: dict[str, Any], said: str) -> None:
    metadata = MetaData()
    stores = mount(metadata, queues=["mails"], max_payload=100)
    mount(metadata, prefix="qstore_shop_", stores="localkv")
    before = set(metadata.tables)
    with pytest.raises(InvalidInput, match=said):
        mount(metadata, **arguments)
    assert (set(metadata.tables), stores.queues, stores.ordered_queues) == (before, ("mails",), ())


def test_the_error_for_a_wrong_name_says_which_ones_exist() -> None:
    stores = mount(MetaData(), queues=["mails"], ordered_queues=["orders"])
    with Session() as session:
        with pytest.raises(InvalidInput, match="one of mails, orders, found 'mail'"):
            stores.localqueue(session, name="mail")
        with pytest.raises(InvalidInput, match=r"Use stores.transport\(bind, name='orders'\)"):
            stores.localqueue(session, name="orders")
        with pytest.raises(InvalidInput, match="as `name`: orders"):
            stores.transport(session)


def test_max_payload_applies_to_the_localqueues_of_its_call(empty_engine: Engine) -> None:
    metadata = MetaData()
    stores = mount(metadata, queues=["small", "large"], stores="localqueue")
    mount(metadata, queues=["large"], stores="localqueue", max_payload=200_000)
    metadata.create_all(empty_engine)
    large = LocalQueueRepository(empty_engine, naming=stores.queue("large").naming)
    for queue in (large, stores.localqueue(empty_engine, name="large"), stores.localqueue(empty_engine)):
        payloads: list[Any] = ["x" * 200_000, {"text": "x" * 199_000}]
        queue.send_many(payloads)
        assert [each.payload for each in queue.receive(10)] == payloads
        with pytest.raises(PayloadTooLarge, match="200,000"):
            queue.send("x" * 200_001)
    with pytest.raises(PayloadTooLarge, match="65,536"):
        stores.localqueue(empty_engine, name="small").send("x" * 65_537)


def test_open_finds_a_queue_by_its_name(empty_engine: Engine, tmp_path: Path) -> None:
    target = tmp_path / "data" if empty_engine.name == "sqlite" else empty_engine.url
    with LocalQueueRepository.open(target, name="mails") as mails, LocalQueueRepository.open(target) as unnamed:
        mails.send("hello")
        assert unnamed.receive() == []
    assert (mails.name, unnamed.name) == ("mails", "localqueue")
    with TransportRepository.open(target, name="orders") as orders:
        orders.publish("g", Event(kind="placed"))
    with pytest.raises(FormatError):
        TransportRepository.open(target, name="other", create=False)

    async def receive() -> None:
        async with AsyncLocalQueueRepository.open(target, name="mails", create=False) as queue:
            assert (queue.name, [each.payload for each in await queue.receive()]) == ("mails", ["hello"])
        async with AsyncTransportRepository.open(target, name="orders", create=False) as transport:
            assert transport.name == "orders"
            assert await transport.claim("w") is not None

    asyncio.run(receive())
    if isinstance(target, Path):
        files = {each.name for each in target.glob("*.sqlite")}
        assert files == {"localqueue.sqlite", "mails.localqueue.sqlite", "orders.transport.sqlite"}
    else:
        stores = mount(MetaData(), queues=["mails"], ordered_queues=["orders"], stores=[])
        assert migrate.check(empty_engine, naming=stores.naming) == ()


@pytest.mark.parametrize(("path", "name"), [("data", "../mails"), ("data", "Mails"), ("jobs.sqlite", "mails")])
def test_open_refuses_a_wrong_name_and_a_name_for_another_file(tmp_path: Path, path: str, name: str) -> None:
    with pytest.raises(InvalidInput, match="name"):
        LocalQueueRepository.open(tmp_path / path, name=name)
    assert list(tmp_path.iterdir()) == []
