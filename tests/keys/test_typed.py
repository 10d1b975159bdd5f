"""Typed values in an application's transactions, queries and workers."""

import asyncio
from decimal import Decimal
from typing import Annotated

import pytest
from pydantic import AfterValidator, BaseModel
from sqlalchemy import MetaData, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import qstore
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.situations import disposed, host_engine, recipe_engine
from tests.support.write_lock import is_free


class Cart(BaseModel):
    total: Decimal
    owner: str = "Zoë ° \ufffd 😀"


CART = Cart(total=Decimal("1.10"))

NOT_JSON = [
    b"",
    b"text",
    b"\x80\x04K\x01.",
    b"\x00",
    b"1\x00",
    b'"\xed\xa0\x80"',
    b'{"owner":"\xe9"}',
    b'{"owner":"\xb0"}',
]


@pytest.mark.parametrize("kv_format", ["localkv.v1", "localkv.v2"])
@pytest.mark.parametrize(
    "empty_engine", ["sqlite", pytest.param("postgresql", marks=pytest.mark.postgresql), MYSQL], indirect=True
)
def test_a_query_looks_into_values_and_no_binary_value_fails_it(empty_engine, kv_format):
    metadata = MetaData()
    stores = qstore.mount(metadata, stores="localkv", formats=[kv_format])
    metadata.create_all(empty_engine)
    kv, entry = stores.localkv(empty_engine), stores.KvEntry
    kv.typed(Cart).put("cart", CART)
    kv.increment("count", 7)
    kv.put_many({f"other {number}": value for number, value in enumerate(NOT_JSON)})
    nothing = [None] * len(NOT_JSON)

    with Session(empty_engine) as session:

        def column(expression):
            return session.scalars(select(expression).order_by(entry.key)).all()

        assert [found.value_json for found in column(entry)] == [CART.model_dump(mode="json"), 7, *nothing]
        assert column(entry.value_json) == [CART.model_dump(mode="json"), 7, *nothing]
        assert column(entry.value_json["owner"].as_string()) == [CART.owner, None, *nothing]
        is_dear = entry.value_json["total"].as_numeric(10, 2) > 1
        assert session.scalars(select(entry.key).where(is_dear)).all() == ["cart"]
    assert "value_json" not in entry.__table__.columns


def test_typed_keys_commit_with_the_transaction(kv_engine):
    carts = qstore.LocalKvRepository(kv_engine).typed(Cart, prefix="cart:")
    for ending in (Session.rollback, Session.commit):
        with Session(kv_engine) as session:
            carts.within(session).update(ending.__name__, lambda _: CART)
            ending(session)
    assert dict(carts.items()) == {"commit": CART}


@pytest.fixture
def counts_file(tmp_path):
    """A SQLite file in which the key `count` is 1."""
    with qstore.LocalKvRepository.open(tmp_path) as kv:
        kv.put("count", b"1")
    return tmp_path / "localkv.sqlite"


def int_that_notes_the_write_lock(path, was_free):
    """Return a type that appends to `was_free`, whenever a value is read, whether another connection could write."""

    def note(number):
        was_free.append(is_free(path))
        return number

    return Annotated[int, AfterValidator(note)]


READS_AND_WRITES = {
    "update": lambda counts: counts.update("count", lambda number: number),
    "pop": lambda counts: counts.pop("count"),
}


@pytest.mark.parametrize("make_engine", [host_engine, recipe_engine])
@pytest.mark.parametrize("method", READS_AND_WRITES)
def test_no_writer_comes_between_the_read_and_the_write_in_a_session(counts_file, make_engine, method):
    was_free = []
    value_type = int_that_notes_the_write_lock(counts_file, was_free)
    with disposed(make_engine(counts_file)) as engine, Session(engine) as session:
        assert READS_AND_WRITES[method](qstore.LocalKvRepository(session).typed(value_type)) == 1
    assert set(was_free) == {False}


@pytest.mark.parametrize("method", READS_AND_WRITES)
def test_no_writer_comes_between_the_read_and_the_write_in_an_async_session(counts_file, method):
    was_free = []
    value_type = int_that_notes_the_write_lock(counts_file, was_free)

    async def change():
        engine = create_async_engine(f"sqlite+aiosqlite:///{counts_file}")
        try:
            async with AsyncSession(engine) as session:
                return await READS_AND_WRITES[method](qstore.AsyncLocalKvRepository(session).typed(value_type))
        finally:
            await engine.dispose()

    assert asyncio.run(change()) == 1
    assert set(was_free) == {False}


@pytest.mark.parametrize("kv_url", [POSTGRESQL, MYSQL], indirect=True)
@pytest.mark.parametrize("old", [None, b"1"])
def test_update_of_a_key_that_is_newer_than_the_snapshot_raises_and_does_not_loop(kv_engine, kv, old):
    def add_after_another_writer(number):
        assert kv.compare_and_set("count", old, b"7"), "the function was called again"
        return (number or 0) + 1

    kv.compare_and_set("count", None, old)
    with (
        Session(kv_engine.execution_options(isolation_level="REPEATABLE READ")) as session,
        pytest.raises(qstore.StoreBusy),
    ):
        qstore.LocalKvRepository(session).typed(int).update("count", add_after_another_writer)
    assert kv.get("count") == b"7"


def test_the_handlers_of_both_workers_get_the_type(tmp_path):
    handled = []

    async def handle(message):
        handled.append(message.payload)

    async def work():
        async with qstore.AsyncLocalQueueRepository.open(tmp_path) as queue:
            await queue.typed(Cart).send(CART)
            await qstore.AsyncWorker(queue.typed(Cart), handle).drain()

    with qstore.LocalQueueRepository.open(tmp_path) as queue:
        queue.send("no cart")
        queue.typed(Cart).send(CART)
        qstore.Worker(queue.typed(Cart), lambda message: handled.append(message.payload), max_attempts=1).drain()
        assert queue.delete_dead_letters() == 1
    asyncio.run(work())
    assert handled == [CART, CART]
