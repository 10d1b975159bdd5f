"""`update` keeps the stored fields that its type does not know."""

import asyncio
import json
from typing import Literal

import pytest
from pydantic import AliasChoices, BaseModel, Field

from qstore import ABSENT, AsyncLocalKvRepository

only_sqlite = pytest.mark.parametrize("kv_url", ["sqlite"], indirect=True)


class Item(BaseModel):
    name: str


class Address(BaseModel):
    city: str


class Cart(BaseModel):
    items: list[Item] = []
    address: Address | None = None
    cents: int = Field(default=0, validation_alias=AliasChoices("total", "cents"))


PEAR = {"name": "pear", "gift": True}
PLUM = {"name": "plum", "gift": False}


def updated(kv, stored, function, kind=Cart):
    kv.put("cart", json.dumps(stored).encode())
    kv.typed(kind).update("cart", function)
    return json.loads(kv.get("cart"))


def add_fig(cart):
    cart.items.insert(0, Item(name="fig"))
    return cart


def test_unknown_fields_stay_at_the_top_and_in_unchanged_objects(kv):
    stored = {"items": [PEAR, PLUM], "address": {"city": "Ulm", "zip": "89073"}, "cents": 1, "coupon": {"code": "é"}}

    assert updated(kv, stored, add_fig) == stored | {"items": [{"name": "fig"}, PEAR, PLUM]}


@only_sqlite
def test_the_async_twin_keeps_them_too(kv, kv_url):
    async def update():
        async with await AsyncLocalKvRepository.open(kv_url) as twin:
            await twin.typed(Cart).update("cart", add_fig)

    kv.put("cart", b'{"coupon": "SPRING"}')
    asyncio.run(update())

    assert json.loads(kv.get("cart"))["coupon"] == "SPRING"


@only_sqlite
def test_a_changed_or_removed_object_loses_its_unknown_fields(kv):
    stored = {"items": [PEAR, PLUM], "address": {"city": "Ulm", "zip": "89073"}}

    new = updated(kv, stored, lambda cart: Cart(items=cart.items[1:], address=Address(city="Bonn")))

    assert new["items"] == [PLUM]
    assert new["address"] == {"city": "Bonn"}


@only_sqlite
def test_the_former_name_of_a_field_does_not_override_the_update(kv):
    new = updated(kv, {"total": 1, "coupon": "SPRING"}, lambda cart: cart.model_copy(update={"cents": cart.cents + 1}))

    assert new == {"items": [], "address": None, "cents": 2, "coupon": "SPRING"}


@only_sqlite
def test_a_key_that_the_function_removes_from_a_dict_is_gone(kv):
    new = updated(kv, {"a": PEAR, "b": PLUM}, lambda items: {"b": items["b"]}, dict[str, Item])

    assert new == {"b": PLUM}


@only_sqlite
def test_a_value_of_another_class_gets_no_fields_of_the_old_value(kv):
    class Paid(BaseModel):
        state: Literal["paid"]

    new = updated(kv, PEAR, lambda _: Paid(state="paid"), Item | Paid)

    assert new == {"state": "paid"}


@only_sqlite
def test_a_key_that_the_type_has_read_does_not_stay_with_its_old_value(kv):
    class Price(BaseModel):
        cents: int = Field(validation_alias=AliasChoices("cents", "total"))

    stored = [{"total": 1, "currency": "EUR"}]

    new = updated(kv, stored, lambda prices: [Price(cents=9), *prices], list[Price])

    assert new == [{"cents": 9}, {"cents": 1, "currency": "EUR"}]
    assert updated(kv, {"total": 1}, lambda _: Price(cents=2), Price) == {"cents": 2}


def test_absent_deletes_a_key_or_leaves_it_absent(kv):
    seats = kv.typed(int)

    def take_seat(left):
        return ABSENT if left in (None, 1) else left - 1

    seats.put("concert", 2)
    assert seats.update("concert", take_seat) == 1
    for _ in ("deletes the key", "leaves it absent"):
        assert seats.update("concert", take_seat) is ABSENT
        assert not kv.exists("concert")


def test_absent_deletes_no_value_that_another_writer_has_just_stored(kv):
    seats = kv.typed(int)
    seats.put("concert", 1)

    def take_seat(left):
        if left == 1:
            seats.put("concert", 5)
        return ABSENT if left == 1 else left - 1

    assert seats.update("concert", take_seat) == 4
