"""A commit expires a SQLModel row, and pydantic would then write it as `{}`."""

from dataclasses import dataclass, field
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, PlainSerializer, PlainValidator, computed_field
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import Session

import qstore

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


def test_an_expired_row_is_refused_after_an_assignment(session, pear):
    pear.name = "apple"
    with pytest.raises(qstore.InvalidInput, match=ADVICE):
        as_received(session, pear)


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
        parts: list["Bundle | Product"]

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
