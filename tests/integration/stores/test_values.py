"""Text that some back ends refuse, and sizes in bytes. Cases H34 and H37."""

import json
import random
import sqlite3
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest
from pydantic import BaseModel

from qstore import Event, InvalidInput, LocalKvRepository, LocalQueueRepository, PayloadTooLarge, TransportRepository
from tests.support.backends import Backend

pytestmark = pytest.mark.slow

EMOJI = "\U0001f600"
NAN, INFINITY = float("nan"), float("inf")


class Reading(BaseModel):
    """Model with a number."""

    v: float


class Stores:
    """All three stores on one back end."""

    def __init__(self, backend: Backend) -> None:
        self.transport: TransportRepository[Event] = backend.transport()
        self.kv: LocalKvRepository = backend.localkv()
        self.queue: LocalQueueRepository = backend.localqueue()
        self._backend = backend

    def rows(self) -> int:
        """Return the number of rows in all tables."""
        tables = [("transport", "messages"), ("transport", "groups"), ("localkv", "kv"), ("localqueue", "messages")]
        return sum(self._backend.sql(store, f"SELECT count(*) FROM {{{table}}}")[0][0] for store, table in tables)


@pytest.fixture
def stores(shared_backend: Backend) -> Stores:
    return Stores(shared_backend)


def test_the_traps_are_real_sqlite_stores_nul_and_nan_but_reads_them_wrongly() -> None:
    with closing(sqlite3.connect(":memory:")) as bare:
        assert bare.execute("SELECT length(?), ?", ("a\0b", "a\0b")).fetchall() == [(1, "a\0b")]
        assert bare.execute("SELECT json_valid(?)", (json.dumps({"v": NAN}),)).fetchall() == [(0,)]
    assert Reading(v=NAN).model_dump_json() == '{"v":null}'


REFUSED: dict[str, tuple[str, Callable[[Stores, str], object]]] = {
    "a group id": ("group_id", lambda stores, text: stores.transport.publish(text, Event(kind="k"))),
    "a group id among many": (
        "group_id",
        lambda stores, text: stores.transport.publish_many([("g", Event(kind="k")), (text, Event(kind="k"))]),
    ),
    "a worker id": ("worker_id", lambda stores, text: stores.transport.claim(text, 5)),
    "a key to get": ("key", lambda stores, text: stores.kv.get(text)),
    "a key to look for": ("key", lambda stores, text: stores.kv.exists(text)),
    "a key to put": ("key", lambda stores, text: stores.kv.put(text, b"")),
    "a key among many": ("key", lambda stores, text: stores.kv.put_many({"a": b"", text: b""})),
    "a key to delete": ("key", lambda stores, text: stores.kv.delete(text)),
    "a prefix": ("prefix", lambda stores, text: stores.kv.scan_prefix(text)),
    "a prefix to walk": ("prefix", lambda stores, text: stores.kv.iter_prefix(text)),
    "a payload": ("payload", lambda stores, text: stores.queue.send(text)),
    "a payload among many": ("payload", lambda stores, text: stores.queue.send_many(["a", text])),
}


def test_nul_and_lone_surrogates_are_refused_before_a_write(stores: Stores) -> None:
    for where, (field, call) in REFUSED.items():
        for text in ("a\0b", "\0", "a\udfffb"):
            with pytest.raises(InvalidInput, match="NUL" if "\0" in text else "surrogate") as refused:
                call(stores, text)
            assert (refused.value.field, refused.value.code) == (field, "INVALID_INPUT"), where
            assert stores.rows() == 0, where


NOT_FINITE: dict[str, Any] = {
    "NaN": {"v": NAN},
    "Infinity": {"v": INFINITY},
    "minus Infinity": {"v": -INFINITY},
    "nested": {"a": [1, {"b": (2.0, [NAN])}]},
    "beside a null": {"a": None, "b": INFINITY},
}


@pytest.mark.parametrize("payload", NOT_FINITE.values(), ids=NOT_FINITE)
def test_numbers_that_json_does_not_support_are_refused_before_a_write(payload: Any, stores: Stores) -> None:
    calls: list[Callable[[], object]] = [
        lambda: stores.queue.send(payload),
        lambda: stores.queue.send_many(["a", payload]),
        lambda: stores.queue.send([payload]),
        lambda: stores.transport.publish("g", Event(kind="k", data=payload)),
        lambda: stores.transport.publish_many([("g", Event(kind="k")), ("g", Event(kind="k", data={"deep": payload}))]),
    ]
    if isinstance(payload.get("v"), float):
        calls.append(lambda: stores.queue.send(Reading(**payload)))
    for call in calls:
        with pytest.raises(InvalidInput, match="finite"):
            call()
    assert stores.rows() == 0


KEPT: list[Any] = [
    {"b": 1, "a": 1.0, "c": 1e100, "d": -0.0},
    {"n": 1234567890123456789012345678901234567890, "m": -(10**39)},
    [EMOJI, "ünï", "\u2028", '"\\', "\x01", ""],
    {"": {EMOJI: None}},
    [True, False, None, 0, 0.1],
    "NaN",
    ["Infinity", "null", None],
]


@pytest.mark.parametrize("payload", KEPT, ids=ascii)
def test_json_payloads_are_returned_unchanged(payload: Any, stores: Stores) -> None:
    """Keeps the type, the order of keys, and every digit."""
    stores.queue.send(payload)
    [message] = stores.queue.receive()
    assert repr(message.payload) == repr(payload)
    stores.transport.publish("g", Event(kind="k", data={"payload": payload}))
    lease = stores.transport.claim("w", 5)
    assert lease is not None
    assert repr(lease.event.data["payload"]) == repr(payload)


def test_a_payload_is_stored_unchanged(stores: Stores, shared_backend: Backend) -> None:
    """Keys keep their order, 1.0 does not become 1, UTF-8 is not escaped, and text does not become JSON."""
    stores.queue.send({"b": 1.0, "a": [EMOJI, 10**39]})
    stores.queue.send('{ "as": 1.0,  "it": "is" }')
    assert shared_backend.sql("localqueue", "SELECT payload_type, payload_data FROM {messages} ORDER BY id") == [
        ("json", '{"b":1.0,"a":["' + EMOJI + '",' + str(10**39) + "]}"),
        ("text", '{ "as": 1.0,  "it": "is" }'),
    ]


def test_keys_and_ids_with_emoji_are_returned_unchanged(stores: Stores) -> None:
    stores.kv.put(EMOJI, b"\0\xff")
    assert stores.kv.scan_prefix(EMOJI).items == [(EMOJI, b"\0\xff")]
    stores.transport.publish(EMOJI, Event(kind=EMOJI))
    lease = stores.transport.claim(EMOJI, 5)
    assert lease is not None
    assert (lease.group_id, lease.worker_id, lease.event.kind) == (EMOJI, EMOJI, EMOJI)
    stores.transport.ack(lease)


def test_the_trap_is_real_characters_are_not_bytes() -> None:
    text = EMOJI * 20_000
    assert len(text) < 65_536 < len(text.encode()) == 80_000
    assert len(json.dumps(text)) == 240_002


@pytest.mark.parametrize(
    ("payload", "size"),
    [(EMOJI * 20_000, 80_000), ([EMOJI * 20_000], 80_004), ("a" * 65_537, 65_537), (["a" * 65_533], 65_537)],
    ids=["emoji", "emoji in JSON", "one too many", "one too many in JSON"],
)
def test_the_size_of_a_payload_is_its_number_of_stored_bytes(payload: Any, size: int, stores: Stores) -> None:
    for call in (lambda: stores.queue.send(payload), lambda: stores.queue.send_many(["a", payload])):
        with pytest.raises(PayloadTooLarge, match=rf"65,536.*{size:,}") as refused:
            call()
        assert (refused.value.size, refused.value.limit, refused.value.field) == (size, 65_536, "payload")
    assert stores.rows() == 0


@pytest.mark.parametrize(
    "payload",
    [EMOJI * 16_384, "a" * 65_536, [EMOJI * 16_383], ["a" * 65_532], ""],
    ids=["emoji", "ASCII", "emoji in JSON", "ASCII in JSON", "nothing"],
)
def test_a_payload_of_the_maximum_size_is_accepted(payload: Any, stores: Stores) -> None:
    stores.queue.send(payload)
    [message] = stores.queue.receive()
    assert message.payload == payload


def _random_text(length: int) -> str:
    """Return random text. PostgreSQL would compress repeated letters in an index."""
    return "".join(random.Random(length).choices("abcdefghijklmnopqrstuvwxyz0123456789", k=length))


LIMITS = {"group_id": 1024, "worker_id": 1024, "key": 512}
NAMED: dict[str, Callable[[Stores, str], object]] = {
    "group_id": lambda stores, text: stores.transport.publish(text, Event(kind="k")),
    "worker_id": lambda stores, text: stores.transport.claim(text, 5),
    "key": lambda stores, text: stores.kv.put(text, b""),
}


@pytest.mark.parametrize("field", LIMITS)
def test_ids_that_are_too_long_are_refused_with_their_size_and_the_limit(field: str, stores: Stores) -> None:
    """The limit is in bytes, and the same on every back end."""
    limit = LIMITS[field]
    for text in (_random_text(3000), _random_text(9000), "a" * (limit + 1), EMOJI * (limit // 4) + "a"):
        with pytest.raises(InvalidInput, match=rf"{limit:,} bytes.*{len(text.encode()):,}") as refused:
            NAMED[field](stores, text)
        assert refused.value.field == field
    assert stores.rows() == 0


@pytest.mark.parametrize("field", LIMITS)
def test_ids_up_to_the_limit_are_accepted_and_empty_ones_are_refused(field: str, stores: Stores) -> None:
    """A single space is a valid id."""
    limit = LIMITS[field]
    for text in (_random_text(limit), EMOJI * (limit // 4), " ", "a"):
        NAMED[field](stores, text)
    with pytest.raises(InvalidInput, match="at least 1 byte") as refused:
        NAMED[field](stores, "")
    assert refused.value.field == field


def test_an_id_of_the_maximum_length_is_returned_unchanged(stores: Stores) -> None:
    group, key = _random_text(1024), _random_text(512)
    stores.transport.publish(group, Event(kind="k"))
    lease = stores.transport.claim("w", 5)
    assert lease is not None
    assert lease.group_id == group
    stores.kv.put(key, b"1")
    assert stores.kv.get(key) == b"1"
    assert stores.kv.scan_prefix(key[:-1]).items == [(key, b"1")]
