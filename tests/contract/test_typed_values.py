"""`typed` of the localkv and of the localqueue."""

import json
import pickle
import traceback
from concurrent.futures import ThreadPoolExecutor
from dataclasses import make_dataclass
from decimal import Decimal
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, BaseModel, PositiveInt, TypeAdapter, create_model

from qstore import InvalidInput, InvalidType, PayloadTooLarge, QstoreError, UndecodablePayload, UndecodableValue
from qstore.serialization import decode, decode_json
from tests.contract.formats import each_format, only_v2


class Cart(BaseModel):
    total: Decimal = Decimal(0)


class Bill(BaseModel):
    total: Decimal = Decimal(0)


class GiftCart(Cart):
    greeting: str = "Hello"


CART = Cart(total=Decimal("1.10"))


def add_one(number):
    return (number or 0) + 1


@each_format
def test_typed_keys_store_plain_json_under_their_prefix(backend, clock):
    kv = backend.localkv(clock=clock)
    kv.put("other", b"\xff")
    carts = kv.typed(Cart, prefix="cart:")
    assert carts.put("ada", CART)
    assert not carts.put("ada", Cart(), if_not_exists=True)
    carts.put_many({"bob": Cart(), "eve": Cart()}, ttl=5)
    assert kv.get("cart:ada") == b'{"total":"1.10"}'
    assert (carts.get("ada"), carts.get("absent")) == (CART, None)
    assert carts.get_many(["ada", "absent"]) == {"ada": CART}
    assert carts.touch("bob", 60)
    clock.advance(5)
    assert list(carts.items()) == [("ada", CART), ("bob", Cart())]
    assert (carts.pop("ada"), carts.pop("ada")) == (CART, None)
    assert (carts.exists("bob"), carts.delete("bob"), carts.exists("bob")) == (True, True, False)


def test_items_without_a_prefix_leave_out_the_keys_of_qstore(backend):
    kv = backend.localkv()
    kv.put_many({"count": b"1", "qstore:lock:count": b"{}"})
    assert list(kv.typed(TypeAdapter(int)).items()) == [("count", 1)]


@each_format
def test_update_keeps_the_expiry_unless_it_gets_a_ttl(backend, clock):
    kv = backend.localkv(clock=clock)
    counts, start = kv.typed(int), clock.now * 1000
    found = []
    for options in ({}, {"ttl": 60}, {}, {"ttl": None}):
        found.append((counts.update("key", add_one, **options), kv.get_entry("key").expires_at))
        clock.advance(1)
    assert found == [(1, None), (2, start + 61_000), (3, start + 61_000), (4, None)]
    assert counts.update("key", lambda same: same) == 4


@each_format
@only_v2
def test_update_gives_the_key_a_new_version(backend):
    kv = backend.localkv()
    kv.put("key", b"1")
    version = kv.get_entry("key").version
    kv.typed(int).update("key", add_one)
    assert not kv.delete("key", if_version=version)


@each_format
def test_racing_updates_lose_no_change(shared_backend):
    lists = shared_backend.localkv().typed(list[int])
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda number: lists.update("key", lambda old: [*(old or []), number]), range(48)))
        assert sorted(lists.get("key")) == list(range(48))
        assert sum(value is not None for value in threads.map(lists.pop, ["key"] * 8)) == 1


def test_a_stored_value_that_does_not_fit_raises_and_stays(backend):
    kv = backend.localkv()
    kv.put("cart:ada", b"\xffsecret")
    carts = kv.typed(Cart, prefix="cart:")
    reads = carts.get, carts.pop, lambda key: carts.get_many([key]), lambda key: carts.update(key, lambda _: CART)
    for read in (*reads, lambda _: list(carts.items())):
        with pytest.raises(UndecodableValue, match="'cart:ada'") as raised:
            read("ada")
        assert (raised.value.key, raised.value.raw) == ("ada", b"\xffsecret")
        assert "secret" not in str(raised.value)
    assert kv.get("cart:ada") == b"\xffsecret"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_the_error_names_the_byte_order_mark_of_a_value(backend, encoding):
    kv = backend.localkv()
    kv.put("key", "\ufeff{}".encode(encoding))
    with pytest.raises(UndecodableValue, match="byte order mark"):
        kv.typed(Cart).get("key")


def test_the_error_names_the_byte_order_mark_of_a_payload():
    raw = "\ufeff{}".encode()
    with pytest.raises(UndecodablePayload, match="byte order mark"):
        decode(1, raw, TypeAdapter(Cart))
    with pytest.raises(UndecodablePayload, match="byte order mark"):
        decode_json(1, raw)


def test_an_error_names_only_the_first_problems_and_escapes_them(backend):
    kv, queue = backend.localkv(), backend.localqueue()
    wrong = {"\x1b[2J\n": -1, "long" * 1000: -1} | {f"item {number}": -1 for number in range(998)}
    kv.put("key", json.dumps(wrong).encode())
    queue.send(wrong)
    stocks, orders = kv.typed(dict[str, PositiveInt]), queue.typed(dict[str, PositiveInt])
    refusals = [
        (UndecodableValue, lambda: stocks.get("key")),
        (UndecodablePayload, lambda: orders.peek()[0].payload),
        (InvalidInput, lambda: stocks.put("key", wrong)),
        (InvalidInput, lambda: orders.send(wrong)),
    ]
    for kind, refused in refusals:
        with pytest.raises(kind, match=r"\\x1b\[2J\\n: Input should be greater than 0; .*; and 995 more") as raised:
            refused()
        assert str(raised.value).isprintable()
        assert len(str(raised.value)) < 1000
        assert "input_value" not in "".join(traceback.format_exception(raised.value))


def test_a_refused_value_is_checked_only_once(checking_backend):
    checked = []

    def refuse(number):
        checked.append(number)
        raise ValueError("sold out")

    with pytest.raises(InvalidInput, match="sold out"):
        checking_backend.localkv().typed(list[Annotated[int, AfterValidator(refuse)]]).put("key", [1, 2])
    assert checked == [1, 2]


def test_a_value_of_another_type_or_one_that_would_change_is_refused(checking_backend):
    kv, queue = checking_backend.localkv(), checking_backend.localqueue()
    wrong = [(Cart, value) for value in (Bill(), GiftCart(), {"total": "1"}, None)]
    for kind, value in (*wrong, (int, "1"), (float, float("nan")), (dict[str, Any], {"total": Decimal(1)})):
        with pytest.raises(InvalidInput, match="value"):
            kv.typed(kind).put("key", value)
        with pytest.raises(InvalidInput, match="payload"):
            queue.typed(kind).send(value)
    with pytest.raises(PayloadTooLarge):
        queue.typed(str).send("x" * 70_000)
    with pytest.raises(InvalidType, match="value_type"):
        kv.typed("Cart")
    assert (kv.exists("key"), queue.peek()) == (False, [])


@pytest.mark.parametrize("define", [create_model, lambda name: make_dataclass(name, [])], ids=["model", "dataclass"])
def test_the_error_tells_two_classes_with_one_name_apart(checking_backend, define):
    first, second = define("Cart"), define("Cart")
    with pytest.raises(InvalidInput, match="another class with the same name at 0"):
        checking_backend.localkv().typed(list[first]).put("key", [second()])  # type: ignore[valid-type]  # a class of this test
    with pytest.raises(InvalidInput, match="defined again"):
        checking_backend.localqueue().typed(first).send(second())


def test_a_typed_queue_returns_its_type_and_a_misfit_blocks_no_other_message(backend):
    queue = backend.localqueue()
    carts = queue.typed(Cart)
    queue.send({"total": "much"})
    [second, _] = carts.send_many([Cart(), Cart()])
    assert carts.rewrite(second, CART)
    assert (carts.peek([second])[0].payload, queue.peek([second])[0].payload) == (CART, {"total": "1.10"})

    misfit, *others = carts.receive(3)
    assert [message.payload for message in others] == [CART, Cart()]
    assert pickle.loads(pickle.dumps(others[0])).payload == CART
    with pytest.raises(UndecodablePayload, match="total"):
        _ = misfit.payload
    carts.dead_letter(misfit)
    carts.ack_many(others, strict=True)
    assert queue.peek() == []


def test_a_queue_of_str_also_reads_text_payloads(checking_backend):
    queue = checking_backend.localqueue()
    queue.send('as "text"')
    queue.typed(str).send("as JSON")
    assert [message.payload for message in queue.typed(str).receive(2)] == ['as "text"', "as JSON"]


@pytest.mark.parametrize("closed", [0, 1])
def test_closing_a_queue_or_its_typed_form_closes_both(shared_file_backend, closed):
    queue = shared_file_backend.localqueue()
    both = queue, queue.typed(Cart)
    both[closed].close()
    with pytest.raises(QstoreError, match="closed"):
        both[1 - closed].peek()
