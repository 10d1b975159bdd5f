"""The rows of SQLModel validate nothing, and pydantic writes only their loaded attributes."""

from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from typing import Annotated, Any
from uuid import UUID

import pytest
from pydantic import BaseModel, PlainSerializer, PlainValidator, computed_field
from sqlalchemy import JSON, Column, Integer, MetaData, PickleType, String, TypeDecorator, Uuid, create_engine, func
from sqlalchemy.orm import Session
from sqlalchemy.orm.exc import DetachedInstanceError

import qstore
from qstore import steps
from qstore.serialization import rows

pytest.importorskip("sqlmodel", reason="the extra test-all contains it")

from sqlmodel import Field, Relationship, SQLModel

pytestmark = pytest.mark.slow

ADVICE = r"found an expired Product.*session\.refresh"


class Shelf(SQLModel, table=True):
    id: int = Field(primary_key=True)


class Product(SQLModel, table=True):
    id: int = Field(primary_key=True)
    name: str
    shelf_id: int = Field(foreign_key="shelf.id")
    shelf: Shelf = Relationship()


class Tag(SQLModel, table=True):
    name: str = Field(primary_key=True)

    @computed_field
    def label(self) -> str:
        return self.name.title()


class Status(StrEnum):
    PAID = "paid"


class Size(Enum):
    SMALL = 1


class Address(BaseModel):
    city: str


class Document(TypeDecorator[Any]):
    impl = JSON
    cache_ok = True


class AddressDocument(Document):
    cache_ok = True

    def process_result_value(self, value, dialect):
        return value and Address(**value)


class Parcel(SQLModel, table=True):
    id: int = Field(default=1, primary_key=True)
    day: date | None = None
    moment: datetime | None = None
    hour: time | None = None
    delay: timedelta | None = None
    price: Decimal | None = None
    code: UUID | None = None
    label: bytes | None = None
    status: Status | None = None
    size: Size | None = None
    days: list[date] | None = Field(default=None, sa_type=PickleType)
    statuses: list[Status] | None = Field(default=None, sa_type=PickleType)
    sender: Address | None = Field(default=None, sa_type=PickleType)
    receiver: Address | None = Field(default=None, sa_type=JSON)
    origin: Address | None = Field(default=None, sa_type=AddressDocument)
    depot: Address | None = Field(default=None, sa_type=Document)
    codes: list[UUID] | None = Field(default=None, sa_type=JSON)


class Article(SQLModel, table=True):
    id: int = Field(primary_key=True)
    title: str
    updated_at: datetime | None = Field(default=None, sa_column_kwargs={"onupdate": func.now()})


class Counter(SQLModel, table=True):
    id: int = Field(primary_key=True)
    hits: int = 0


class Delivery(BaseModel):
    parcels: list[Parcel]


class Offer(BaseModel):
    product: Product


class Note(BaseModel, extra="allow"):
    pass


@dataclass(slots=True)
class Basket:
    offers: dict[str, tuple[Offer, ...]]


metadata = MetaData()
stores = qstore.mount(metadata)
tasks = qstore.Tasks(metadata, prefix="tasks_")


@tasks.task
def advertise(offer: Offer) -> None: ...


delivered: list[Parcel] = []


@tasks.task
def deliver(delivery: Delivery) -> None:
    delivered.extend(delivery.parcels)


@tasks.task(atomic=False)
def pack() -> None:
    def load() -> Delivery:
        return Delivery(parcels=[delivered.pop()])

    delivered.extend(steps.run("load", load).parcels)


@pytest.fixture
def session(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.sqlite'}")
    metadata.create_all(engine)
    SQLModel.metadata.create_all(engine)
    with Session(engine) as session:
        yield session
    engine.dispose()


@pytest.fixture
def pear(session):
    product = Product(id=1, name="pear", shelf_id=7, shelf=Shelf(id=7))
    session.add(product)
    session.commit()
    return product


def as_received(session, payload):
    queue = stores.localqueue(session)
    queue.send(payload)
    [message] = queue.receive()
    return message.payload


WRITES = {
    "key": lambda bind, row: stores.localkv(bind).typed(Product).put("pear", row),
    "list": lambda bind, row: stores.localkv(bind).typed(list[Product]).put("all", [row]),
    "deep": lambda bind, row: stores.localkv(bind).typed(Basket).put("ada", Basket({"a": (Offer(product=row),)})),
    "cache": lambda bind, row: stores.localkv(bind).cache("products", Product, ttl=60).put("pear", row),
    "topic": lambda bind, row: stores.localkv(bind).topic("products", Product).publish(row),
    "payload": lambda bind, row: stores.localqueue(bind).send(row),
    "typed event": lambda bind, row: stores.transport(bind, event_type=Product).publish("shop", row),
    "event": lambda bind, row: stores.transport(bind).publish("shop", qstore.Event(kind="new", data={"row": row})),
    "additional field": lambda bind, row: stores.localqueue(bind).send(Note.model_validate({"row": row})),
    "among builtins": lambda bind, row: stores.localqueue(bind).send(Note.model_validate({"a": [1, {"b": ([], row)}]})),
    "argument": lambda bind, row: advertise.send(bind, Offer(product=row)),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_an_expired_row_is_refused_until_it_is_refreshed(session, pear, write):
    with pytest.raises(qstore.InvalidInput, match=ADVICE):
        write(session.bind, pear)
    session.refresh(pear)
    write(session.bind, pear)


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_an_expired_row_is_refused_after_an_assignment(session, pear, write):
    pear.name = "apple"
    with pytest.raises(qstore.InvalidInput, match=ADVICE):
        write(session.bind, pear)


def test_an_expired_row_is_refused_although_a_computed_field_would_load_it(session):
    tag = Tag(name="ripe")
    session.add(tag)
    session.commit()
    with pytest.raises(qstore.InvalidInput, match="found an expired Tag"):
        as_received(session, tag)


@pytest.mark.parametrize("kind", [list[Any], list[SQLModel]], ids=str)
def test_an_expired_row_is_refused_although_the_type_names_no_table_model(session, pear, kind):
    with pytest.raises(qstore.InvalidInput, match="Product"):
        stores.localkv(session).typed(kind).put("all", [pear])


def test_an_expired_row_is_refused_in_a_field_that_is_not_compared(session, pear):
    @dataclass
    class Job:
        priority: int
        item: Any = field(compare=False)

    with pytest.raises(qstore.InvalidInput, match=ADVICE):
        stores.localkv(session).typed(Job).put("next", Job(1, pear))


def test_an_expired_row_is_refused_before_pydantic_has_built_the_schema(session, pear):
    class Deferred(BaseModel, defer_build=True):
        product: Product

    with pytest.raises(qstore.InvalidInput, match=ADVICE):
        stores.localkv(session).typed(Deferred).put("pear", Deferred.model_construct(product=pear))


def test_an_expired_row_is_refused_in_a_recursive_type(session, pear):
    class Bundle(BaseModel):
        parts: list[Bundle | Product]

    with pytest.raises(qstore.InvalidInput, match=ADVICE):
        stores.localkv(session).typed(Bundle).put("fruit", Bundle(parts=[Bundle(parts=[pear])]))


def test_a_type_without_a_table_model_can_store_an_expired_row_as_its_id(session, pear):
    load = PlainValidator(lambda key: session.get(Product, key))
    by_ids: Any = list[Annotated[Any, load, PlainSerializer(lambda row: row.id)]]
    products = stores.localkv(session).typed(by_ids)
    products.put("all", [pear])
    assert products.get("all") == [pear]


def test_a_new_row_needs_no_id(session):
    values: dict[str, Any] = {"name": "pear"}
    assert as_received(session, Product(**values)) == values


def test_a_row_can_lack_some_attributes(session, pear):
    session.refresh(pear, ["name"])
    assert as_received(session, pear) == {"name": "pear"}


def test_a_row_is_refused_if_an_attribute_that_is_not_loaded_would_arrive_as_its_default(session):
    counter = Counter(id=1, hits=5)
    session.add(counter)
    session.flush()
    session.expire(counter, ["hits"])
    with pytest.raises(qstore.InvalidInput):
        stores.localkv(session).typed(Counter).put("1", counter)


def test_a_copy_from_before_the_commit_has_its_values(session, pear):
    session.refresh(pear)
    copy = pear.model_copy()
    session.commit()
    assert as_received(session, copy)["name"] == "pear"


def test_a_related_row_can_be_expired(session, pear):
    session.expire(pear.shelf)
    assert as_received(session, pear)["name"] == "pear"


def test_an_excluded_field_can_have_an_expired_row(session, pear):
    class Mail(BaseModel):
        to: str
        about: Product = Field(exclude=True)

    assert as_received(session, Mail(to="ada", about=pear)) == {"to": "ada"}


def test_a_value_that_contains_itself_is_still_refused(session):
    loop: list[Any] = [Note()]
    loop.append(loop)
    with pytest.raises(qstore.InvalidInput, match="Circular reference"):
        as_received(session, Note.model_validate({"loop": loop}))


DAY = date(2026, 5, 4)

FIELDS: dict[str, Any] = {
    "day": DAY,
    "moment": datetime(2026, 5, 4, 12, tzinfo=UTC),
    "hour": time(12, 30),
    "delay": timedelta(hours=2),
    "price": Decimal("1.10"),
    "code": UUID(int=7),
    "label": b"fragile",
    "status": Status.PAID,
    "size": Size.SMALL,
    "days": [DAY],
    "statuses": [Status.PAID],
    "sender": Address(city="Oslo"),
    "origin": Address(city="Bergen"),
}


def through_key(session, row):
    parcels = stores.localkv(session).typed(Parcel)
    parcels.put("one", row)
    return parcels.get("one")


def through_cache(session, row):
    parcels = stores.localkv(session.bind).cache("parcels", dict[str, list[Parcel]], ttl=60)
    parcels.put("all", {"today": [row]})
    cached = parcels.get("all")
    assert cached is not None
    return cached["today"][0]


def through_topic(session, row):
    topic = stores.localkv(session.bind).topic("parcels", Parcel)
    topic.publish(row)
    [entry] = topic.subscribe(after=0, wait=0)
    return entry.value


def through_transport(session, row):
    transport = stores.transport(session, event_type=Parcel)
    transport.publish("shop", row)
    lease = transport.claim("worker", 60)
    assert lease is not None
    return lease.event


def through_argument(session, row):
    deliver.send(session, Delivery(parcels=[row]))
    tasks.drain(session)
    return delivered.pop()


def through_step(session, row):
    delivered.append(row)
    pack.send(session)
    tasks.drain(session)
    return delivered.pop()


@pytest.mark.parametrize(
    "through", [through_key, through_cache, through_topic, through_transport, through_argument, through_step]
)
def test_a_row_arrives_with_its_declared_types(session, through):
    arrived = through(session, Parcel(**FIELDS))
    assert {name: getattr(arrived, name) for name in FIELDS} == FIELDS
    assert arrived.status is Status.PAID
    assert arrived.statuses[0] is Status.PAID


def test_a_loaded_row_arrives_with_its_enum(session):
    session.add(Parcel(status=Status.PAID))
    session.commit()
    arrived = through_key(session, session.get(Parcel, 1))
    assert arrived.status is Status.PAID
    assert arrived.day is None


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize(
    ("name", "sent", "expected"),
    [
        ("day", "2026-05-04", DAY),
        ("day", "soon", "soon"),
        ("price", 1.1, Decimal("1.1")),
        ("id", "5", "5"),
        ("receiver", {"city": "Oslo"}, {"city": "Oslo"}),
        ("depot", {"city": "Oslo", "zip": "0150"}, {"city": "Oslo", "zip": "0150"}),
        ("codes", [str(UUID(int=7))], [str(UUID(int=7))]),
    ],
)
def test_a_row_can_have_values_of_other_types_than_it_declares(session, name, sent, expected):
    arrived = through_key(session, Parcel(**{name: sent}))
    assert getattr(arrived, name) == expected


class Priority(IntEnum):
    HIGH = 1


class Ticket(SQLModel, table=True):
    id: int = Field(primary_key=True)
    status: Status = Field(sa_type=String)
    code: UUID = Field(sa_type=String)
    priority: Priority = Field(sa_type=Integer)


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_a_field_in_a_text_or_integer_column_arrives_as_it_does_from_the_database(session):
    code: Any = str(UUID(int=7))
    session.add(Ticket(id=1, status=Status.PAID, code=code, priority=Priority.HIGH))
    session.commit()
    tickets = stores.localkv(session).typed(Ticket)
    tickets.put("1", session.get_one(Ticket, 1))
    arrived = tickets.get("1")
    assert arrived is not None
    assert [type(value) for value in (arrived.status, arrived.code, arrived.priority)] == [str, str, int]


def test_a_new_row_can_have_the_declared_types_in_such_columns(session):
    tickets = stores.localkv(session).typed(Ticket)
    tickets.put("1", Ticket(id=1, status=Status.PAID, code=UUID(int=7), priority=Priority.HIGH))
    arrived = tickets.get("1")
    assert arrived is not None
    assert str(arrived.code) == str(UUID(int=7))


class Voucher(SQLModel, table=True):
    id: int = Field(primary_key=True)
    code: UUID = Field(sa_column=Column(String(36).with_variant(Uuid(), "postgresql")))


def test_a_text_column_with_a_variant_of_another_type_keeps_the_declared_type(session):
    vouchers = stores.localkv(session).typed(Voucher)
    vouchers.put("1", Voucher(id=1, code=UUID(int=7)))
    arrived = vouchers.get("1")
    assert arrived is not None
    assert arrived.code == UUID(int=7)


class Invoice(SQLModel, table=True):
    model_config = {"use_enum_values": True}

    id: int = Field(primary_key=True)
    status: Status


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_a_row_that_uses_enum_values_arrives_with_them(session):
    invoices = stores.localkv(session).typed(Invoice)
    invoices.put("1", Invoice.model_validate({"id": 1, "status": Status.PAID}))
    arrived = invoices.get("1")
    assert arrived is not None
    assert not isinstance(arrived.status, Enum)


def test_a_relationship_is_not_stored(session, pear):
    assert pear.shelf.id == 7
    products = stores.localkv(session).typed(Product)
    products.put("pear", pear)
    arrived = products.get("pear")
    assert arrived is not None
    assert arrived.shelf is None


def test_a_partly_loaded_row_is_refused_if_it_would_arrive_as_a_row(session):
    article = Article(id=1, title="Draft")
    articles = stores.localkv(session).typed(Article)
    session.add(article)
    session.flush()
    articles.put("1", article)
    article.title = "Final"
    session.flush()
    with pytest.raises(qstore.InvalidInput, match=r"Article.*session\.refresh\(row, \['updated_at'\]\)"):
        articles.put("1", article)


def test_a_partly_loaded_row_arrives_as_a_dict_with_one_warning_for_its_class(session, caplog):
    article = Article(id=1, title="Draft")
    session.add(article)
    session.flush()
    article.title = "Final"
    session.flush()
    stores.localqueue(session).send(article)
    assert as_received(session, article) == {"id": 1, "title": "Final"}
    [warning] = caplog.messages
    assert "Article" in warning
    assert "['updated_at']" in warning


@pytest.mark.parametrize("item", [{"id": 1}, {"day": DAY}], ids=["plain", "date"])
def test_values_without_rows_or_empty_dicts_are_not_searched(session, monkeypatch, item):
    searched: list[Any] = []
    monkeypatch.setattr(rows, "_rows_in", searched.append)
    stores.localqueue(session).send(Note.model_validate({"items": [item]}))
    stores.transport(session).publish("shop", qstore.Event(kind="new", data={"items": [item]}))
    assert not searched


def test_a_relationship_of_a_cached_row_raises_until_a_session_has_the_row(session, pear):
    session.refresh(pear)
    products = stores.localkv(session.bind).cache("products", Product, ttl=60)
    products.put("pear", pear)
    session.close()

    hit = products.get("pear")

    assert hit.name == "pear"
    with pytest.raises(DetachedInstanceError, match="shelf"):
        _ = hit.shelf
    assert session.merge(hit).shelf.id == 7


def test_a_cache_refuses_a_new_row_with_related_rows(session):
    products = stores.localkv(session.bind).cache("products", Product, ttl=60)

    with pytest.raises(qstore.InvalidInput, match="a new Product whose relationship shelf would be lost"):
        products.put("plum", Product(id=2, name="plum", shelf_id=8, shelf=Shelf(id=8)))


def test_a_new_row_from_a_cache_can_be_inserted(session, pear):
    products = stores.localkv(session.bind).cache("products", Product, ttl=60)
    products.put("plum", Product(id=2, name="plum", shelf_id=7))

    session.add(products.get("plum"))
    session.commit()

    assert session.get_one(Product, 2).name == "plum"
