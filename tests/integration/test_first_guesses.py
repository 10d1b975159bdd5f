"""The error of a likely first guess names the call that works."""

import asyncio
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel
from sqlalchemy import Engine, MetaData, NullPool, create_engine
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

import qstore
from qstore import FormatError, InvalidInput, InvalidType, MountedStores, Naming, View, migrate, models

pytestmark = pytest.mark.slow

NAMING = r"naming=stores\.naming, such as qstore\.Naming\('shop_'\)"

REPOSITORIES = [
    ("localkv", qstore.LocalKvRepository, qstore.AsyncLocalKvRepository, lambda kv: kv.get("a")),
    ("localqueue", qstore.LocalQueueRepository, qstore.AsyncLocalQueueRepository, lambda queue: queue.receive()),
    ("transport", qstore.TransportRepository, qstore.AsyncTransportRepository, lambda queue: queue.claim("w")),
    ("activity", qstore.ActivityRepository, qstore.AsyncActivityRepository, lambda it: it.paused()),
]


class Order(BaseModel):
    number: int


@pytest.fixture
def file(tmp_path: Path) -> Iterator[Engine]:
    engine = create_engine(f"sqlite:///{tmp_path / 'app.db'}")
    yield engine
    engine.dispose()


@pytest.fixture
def async_file(file: Engine) -> AsyncEngine:
    return create_async_engine(file.url.set(drivername="sqlite+aiosqlite"), poolclass=NullPool)


@pytest.fixture
def stores(file: Engine) -> MountedStores:
    metadata = MetaData()
    kinds = ["localkv", "localqueue", "transport", "activity"]
    stores = qstore.mount(metadata, prefix="shop_", stores=kinds, queues=["mails"], ordered_queues=["orders"])
    metadata.create_all(file)
    return stores


@pytest.fixture
def view(file: Engine, stores: MountedStores) -> Iterator[View]:
    with qstore.open_view(file, naming=stores.naming) as view:
        yield view


@pytest.mark.parametrize(("store", "sync", "twin", "use"), REPOSITORIES, ids=[each[0] for each in REPOSITORIES])
def test_a_constructor_names_the_mount(
    file: Engine, async_file: AsyncEngine, stores: MountedStores, store: str, sync: Any, twin: Any, use: Any
) -> None:
    advice = rf"has mounted stores.*stores\.{store}\(engine\).*{NAMING}"
    with pytest.raises(FormatError, match=advice):
        use(sync(file))
    with pytest.raises(FormatError, match=advice):
        asyncio.run(use(twin(async_file)))
    use(getattr(stores, store)(file))
    use(sync(file, naming=Naming("shop_")))


def test_an_upgrade_names_the_naming(file: Engine, async_file: AsyncEngine, stores: MountedStores) -> None:
    with pytest.raises(FormatError, match=NAMING):
        migrate.upgrade(file)
    with pytest.raises(FormatError, match=NAMING):
        asyncio.run(migrate.upgrade_async(async_file))
    migrate.upgrade(file, naming=stores.naming)


@pytest.mark.parametrize(
    "write",
    [
        lambda kv: kv.put("a", {"b": 1}),
        lambda kv: kv.put_many({"a": {"b": 1}}),
    ],
    ids=["put", "put_many"],
)
def test_a_dict_as_a_value_names_typed(
    file: Engine, async_file: AsyncEngine, stores: MountedStores, write: Any
) -> None:
    advice = r"expected bytes, bytearray or memoryview, found dict\. .*kv\.typed\(dict\)"
    with pytest.raises(InvalidType, match=advice):
        write(stores.localkv(file))
    with pytest.raises(InvalidType, match=advice):
        asyncio.run(write(stores.localkv(async_file)))
    write(stores.localkv(file).typed(dict))
    assert stores.localkv(file).typed(dict).get("a") == {"b": 1}


@pytest.mark.parametrize(
    "publish",
    [lambda it: it.publish("g", Order(number=1)), lambda it: it.publish_many([("g", Order(number=1))])],
    ids=["publish", "publish_many"],
)
def test_a_model_as_an_event_names_event_type(
    file: Engine, async_file: AsyncEngine, stores: MountedStores, publish: Any
) -> None:
    advice = r"expected Event, found Order\. .*event_type=Order"
    with pytest.raises(InvalidType, match=advice):
        publish(stores.transport(file))
    with pytest.raises(InvalidType, match=advice):
        asyncio.run(publish(stores.transport(async_file)))
    assert publish(stores.transport(file, event_type=Order))


def test_a_transport_with_an_event_type_names_only_that_type(file: Engine, stores: MountedStores) -> None:
    transport: Any = stores.transport(file, event_type=Order)
    with pytest.raises(InvalidType, match=r"expected Order, found dict$"):
        transport.publish("g", {"number": 1})


@pytest.mark.parametrize(
    ("guess", "queue", "works"),
    [
        ("messages", "mails", "queue"),
        ("dead_messages", "mails", "dead_queue"),
        ("queue", "orders", "messages"),
        ("dead_queue", "orders", "dead_messages"),
    ],
)
def test_the_frame_of_the_other_store_names_the_right_one(view: View, guess: str, queue: str, works: str) -> None:
    with pytest.raises(InvalidInput, match=rf"expected a \w+, found the \w+ '{queue}'\. .*view\.{works}\b"):
        getattr(view, guess)(queue=queue)


@pytest.mark.parametrize(
    ("store", "guess", "works"), [("localqueue", "messages", "queue"), ("transport", "queue", "messages")]
)
def test_a_view_of_one_queue_names_its_frame(file: Engine, store: str, guess: str, works: str) -> None:
    migrate.upgrade(file, stores=[store])
    with qstore.open_view(file) as view, pytest.raises(FormatError, match=rf"in this view\. .*view\.{works}\b"):
        getattr(view, guess)()


@pytest.mark.parametrize(
    ("method", "field"),
    [("queue", "since"), ("calls", "since"), ("calls", "until"), ("attempts", "since"), ("dead_queue", "older_than")],
)
def test_a_date_as_text_names_an_aware_datetime(view: View, method: str, field: str) -> None:
    with pytest.raises(
        InvalidInput, match=rf"{field}: expected seconds or a duration.*'2027-01-01'\. .*aware datetime"
    ):
        getattr(view, method)(**{field: "2027-01-01"})


def test_a_search_for_calls_names_an_aware_datetime(file: Engine) -> None:
    metadata = MetaData()
    tasks = qstore.Tasks(metadata)
    metadata.create_all(file)
    with pytest.raises(InvalidInput, match=r"aware datetime, such as datetime\(2030, 1, 31, tzinfo=UTC\)"):
        tasks.find(file, since="2027-01-01")
    assert not list(tasks.find(file, since=datetime(2030, 1, 31, tzinfo=UTC)))


@pytest.mark.parametrize("name", models.__all__)
def test_a_model_names_its_class_in_a_mount(stores: MountedStores, name: str) -> None:
    mounted = name.removesuffix("V2")
    assert f"`stores.{mounted}`" in getattr(models, name).__doc__
    assert hasattr(stores, mounted)
