"""`send`, `send_many` and `purge` of localqueue."""

from collections.abc import Iterator
from contextlib import suppress
from enum import IntEnum
from typing import Any

import pytest
from pydantic import BaseModel

from qstore import InvalidInput, PayloadTooLarge
from tests.contract.contents import unchanged
from tests.support.backends import Backend, ManualClock

STORED = "SELECT payload_type, payload_data FROM {messages} ORDER BY id"


class Order(BaseModel):
    name: str
    amount: float = 1.0


class Level(IntEnum):
    HIGH = 3


def test_send_inserts_one_due_message_and_returns_its_id(backend: Backend, clock: ManualClock) -> None:
    clock.now = 1_700_000_000.123
    id = backend.localqueue(clock=clock).send("hello")
    assert backend.sql("localqueue", "SELECT * FROM {messages}") == [
        (id, "text", "hello", 1_700_000_000_123, 1_700_000_000_123, 0, None)
    ]


PAYLOADS: list[tuple[Any, str, str]] = [
    ("hello", "text", "hello"),
    ("", "text", ""),
    ('{"a":1}', "text", '{"a":1}'),
    (" \n\u2028 ünï😀", "text", " \n\u2028 ünï😀"),
    (None, "json", "null"),
    (True, "json", "true"),
    (0, "json", "0"),
    (-0.0, "json", "-0.0"),
    (1.0, "json", "1.0"),
    (0.1, "json", "0.1"),
    (1e300, "json", "1e+300"),
    (10**39 + 1, "json", str(10**39 + 1)),
    (2**63, "json", str(2**63)),
    ([], "json", "[]"),
    ({}, "json", "{}"),
    ((1, 2), "json", "[1,2]"),
    (Level.HIGH, "json", "3"),
    (["ünï😀", '"', "\n"], "json", '["ünï😀","\\"","\\n"]'),
    ({"z": 1, "a": [1.0, {"b": None}]}, "json", '{"z":1,"a":[1.0,{"b":null}]}'),
    ({"": ""}, "json", '{"":""}'),
    (Order(name="ä"), "json", '{"name":"ä","amount":1.0}'),
]


def test_text_is_stored_unchanged_and_other_payloads_as_compact_json(backend: Backend) -> None:
    queue = backend.localqueue()
    for payload, _, _ in PAYLOADS:
        queue.send(payload)
    queue.send_many(payload for payload, _, _ in PAYLOADS)
    assert backend.sql("localqueue", STORED) == [(kind, data) for _, kind, data in PAYLOADS] * 2


def test_json_with_a_very_long_number_is_stored_or_refused(backend: Backend) -> None:
    """A payload can have 65,536 bytes, but by default Python converts numbers of at most 4,300 digits."""
    queue = backend.localqueue()
    expected = []
    with suppress(InvalidInput):
        queue.send({"n": 10**5000})
        expected = [("json", f'{{"n":1{"0" * 5000}}}')]
    assert backend.sql("localqueue", STORED) == expected


LARGEST: list[Any] = [
    "x" * 65_536,
    "😀" * 16_384,
    ["x" * 65_532],
    ["é" * 32_766],
    Order(name="x" * (65_536 - len('{"name":"","amount":1.0}'))),
]


def test_a_payload_of_65536_utf8_bytes_is_accepted(backend: Backend) -> None:
    queue = backend.localqueue()
    for payload in LARGEST:
        queue.send(payload)
        queue.send_many([payload, payload])
    stored = backend.sql("localqueue", "SELECT payload_data FROM {messages}")
    assert [len(data.encode()) for (data,) in stored] == [65_536] * 3 * len(LARGEST)


TOO_LARGE: list[tuple[Any, int]] = [
    ("x" * 65_537, 65_537),
    ("😀" * 16_384 + "x", 65_537),
    ("😀" * 20_000, 80_000),
    (["x" * 65_533], 65_537),
    (Order(name="x" * (65_537 - len('{"name":"","amount":1.0}'))), 65_537),
]


def test_a_payload_of_65537_bytes_is_refused_and_nothing_is_stored(checking_backend: Backend) -> None:
    queue = checking_backend.localqueue()
    for payload, size in TOO_LARGE:
        for send, sent in ((queue.send, payload), (queue.send_many, ["fits", payload])):
            with unchanged(checking_backend, "localqueue"), pytest.raises(PayloadTooLarge, match="65,536") as caught:
                send(sent)
            error = caught.value
            assert (error.field, error.size, error.limit, error.code) == ("payload", size, 65_536, "INVALID_INPUT")


def test_send_many_keeps_the_order_and_returns_each_id(backend: Backend, clock: ManualClock) -> None:
    queue = backend.localqueue(clock=clock)
    first = queue.send("first")
    payloads: list[Any] = ["a", {"b": 1}, Order(name="c")]
    ids = queue.send_many(payload for payload in payloads)
    assert first < ids[0] < ids[1] < ids[2]
    rows = backend.sql("localqueue", "SELECT id, enqueued_at FROM {messages} ORDER BY id")
    assert rows == [(id, 1_700_000_000_000) for id in (first, *ids)]
    received = queue.receive(10)
    assert [message.payload for message in received] == ["first", "a", {"b": 1}, {"name": "c", "amount": 1.0}]


def test_send_many_of_no_payloads_returns_no_ids(backend: Backend) -> None:
    assert backend.localqueue().send_many([]) == []


def test_send_many_refuses_a_single_payload_or_none(checking_backend: Backend) -> None:
    """Otherwise a single payload would be split into its parts, or fail with an unclear error."""
    queue = checking_backend.localqueue()
    refused: list[Any] = ["text", {"a": 1}, Order(name="x"), b"abc", bytearray(b"a"), None, 5]
    for payloads in refused:
        with unchanged(checking_backend, "localqueue"), pytest.raises(TypeError) as caught:
            queue.send_many(payloads)
        assert getattr(caught.value, "field", None) == "payloads"


def test_send_many_writes_nothing_if_its_iterable_raises_an_error(checking_backend: Backend) -> None:
    queue = checking_backend.localqueue()

    def payloads() -> Iterator[str]:
        yield "a"
        raise LookupError("no more")

    with unchanged(checking_backend, "localqueue"), pytest.raises(LookupError, match="no more"):
        queue.send_many(payloads())


def test_purge_removes_all_messages_and_returns_their_number(backend: Backend) -> None:
    queue = backend.localqueue()
    assert queue.purge() == 0
    queue.send_many(["a", "b", "c"])
    queue.receive(1)
    assert queue.purge() == 3
    assert backend.sql("localqueue", "SELECT * FROM {messages}") == []
    assert backend.sql("localqueue", "SELECT * FROM {meta}") == [("format", "localqueue.v1")]


@pytest.mark.parametrize("emptied", ["purge", "ack"])
def test_an_id_is_never_reused_after_the_queue_was_emptied(backend: Backend, emptied: str) -> None:
    queue = backend.localqueue()
    highest = max(queue.send_many(["a", "b"]))
    received = queue.receive(2)
    if emptied == "purge":
        queue.purge()
    else:
        for message in received:
            queue.ack(message.receipt_handle)
    assert queue.send("c") > highest
    for message in received:
        queue.ack(message.receipt_handle, strict=False)
    assert [message.payload for message in queue.receive(5)] == ["c"]
