"""Payloads are stored only as JSON, and decoded when they are read."""

import json
from datetime import UTC, datetime
from math import inf, nan
from typing import Annotated, Any, Literal
from uuid import UUID

import pytest
from pydantic import BaseModel, Field, PlainSerializer, TypeAdapter

from qstore import Event, InvalidInput, InvalidType
from tests.contract.contents import unchanged
from tests.support.backends import Backend
from tests.support.events import claim, event


class Opened(BaseModel):
    type: Literal["opened"] = "opened"
    at: datetime


class Closed(BaseModel):
    type: Literal["closed"] = "closed"
    reason: str | None = None


AnyOf = Annotated[Opened | Closed, Field(discriminator="type")]
EVENTS: list[tuple[Any, Any]] = [
    (Closed, Closed(reason="é😀")),
    (TypeAdapter(AnyOf), Opened(at=datetime(2026, 1, 1, tzinfo=UTC))),
    (TypeAdapter(AnyOf), Closed()),
    (dict[str, int], {"z": 1, "a": 2}),
    (TypeAdapter(list[float]), [1.0, 0.1]),
    (str, "text"),
    (Event, Event(id="0", kind="k", data={"z": 1.0, "a": [None, 10**39]}, more={"x": "\u2028"})),  # type: ignore[call-arg]  # the model keeps additional fields
]


@pytest.mark.parametrize(("event_type", "sent"), EVENTS, ids=[repr(sent)[:30] for _, sent in EVENTS])
def test_an_event_of_any_pydantic_type_is_returned_unchanged(backend: Backend, event_type: Any, sent: Any) -> None:
    transport = backend.transport(event_type=event_type)
    transport.publish_many([("g", sent), ("h", sent)])
    received = [claim(transport).event, claim(transport).event]
    assert received == [sent, sent]
    assert type(received[0]) is type(sent)
    if isinstance(sent, BaseModel):
        assert backend.sql("transport", "SELECT DISTINCT event FROM {messages}") == [(sent.model_dump_json(),)]


def test_an_event_of_a_subclass_is_stored_with_the_fields_of_the_subclass(checking_backend: Backend) -> None:
    class Wider(Event):
        more: int = 5

    sent = Wider(kind="k")
    checking_backend.transport().publish("g", sent)
    assert checking_backend.sql("transport", "SELECT event FROM {messages}") == [(sent.model_dump_json(),)]


def test_an_event_is_stored_as_its_own_model_dump_json_returns_it(checking_backend: Backend) -> None:
    class Sorted(Event):
        def model_dump_json(self, **_: Any) -> str:
            return json.dumps(self.model_dump(), sort_keys=True)

    sent = Sorted(id="0", kind="k")
    checking_backend.transport(event_type=Sorted).publish("g", sent)
    assert checking_backend.sql("transport", "SELECT event FROM {messages}") == [(sent.model_dump_json(),)]


def test_an_event_of_another_type_is_refused(checking_backend: Backend) -> None:
    transport = checking_backend.transport()
    others: list[Any] = [None, "text", 1, {"kind": "a"}, Closed(), b"x"]
    for sent in others:
        with unchanged(checking_backend, "transport"):
            with pytest.raises(InvalidType) as caught:
                transport.publish("g", sent)
            assert caught.value.field == "event"
            with pytest.raises(InvalidType) as caught:
                transport.publish_many([("g", event("a")), ("g", sent)])
            assert caught.value.field == "event"


NOT_JSON: dict[str, tuple[Any, type[InvalidInput]]] = {
    "NaN": (nan, InvalidInput),
    "infinity": ([inf], InvalidInput),
    "nested NaN": ({"a": [{"b": (1, nan)}]}, InvalidInput),
    "NaN of a model": (Event(kind="a", data={"v": nan}), InvalidInput),
    "nested infinity of a model": (Event(kind="a", data={"v": [{"w": -inf}], "n": None}), InvalidInput),
    "surrogate": (["\ud800"], InvalidInput),
    "surrogate in a key": ({"\ud800": 1}, InvalidInput),
    "surrogate of a model": (Event(kind="\ud800"), InvalidInput),
    "set": ({1}, InvalidType),
    "bytes": (b"x", InvalidType),
    "nested bytes": ([b"x"], InvalidType),
    "object": (object(), InvalidType),
    "class": (Event, InvalidType),
    "key that is a number": ({1: "a"}, InvalidType),
    "key that is None": ({"a": {None: 1}}, InvalidType),
}


def test_a_payload_has_uuids_and_times_as_the_data_of_an_event_does(checking_backend: Backend) -> None:
    data = {"token": UUID(int=1), "at": datetime(2026, 1, 1, tzinfo=UTC)}
    queue = checking_backend.localqueue()
    queue.send(data)
    assert queue.receive()[0].payload == Event(kind="a", data=data).model_dump(mode="json")["data"]


def test_values_that_json_cannot_represent_are_refused_and_never_changed(checking_backend: Backend) -> None:
    queue = checking_backend.localqueue()
    for name, (payload, kind) in NOT_JSON.items():
        for send, sent in ((queue.send, payload), (queue.send_many, ["ok", payload])):
            with unchanged(checking_backend, "localqueue"), pytest.raises(InvalidInput) as caught:
                send(sent)
            assert (type(caught.value), caught.value.field) == (kind, "payload"), name


def test_a_payload_that_contains_itself_is_refused(checking_backend: Backend) -> None:
    endless: list[Any] = []
    endless.append(endless)
    queue = checking_backend.localqueue()
    for payload in (endless, Event(kind="a", data={"v": endless})):
        with unchanged(checking_backend, "localqueue"), pytest.raises(InvalidInput):
            queue.send(payload)


def test_an_event_that_json_cannot_represent_is_refused_and_never_changed(checking_backend: Backend) -> None:
    transport = checking_backend.transport()
    for bad in (
        Event(kind="a", data={"v": nan}),
        Event.model_validate({"kind": "a", "v": -inf}),
        Event(kind="\udfff"),
        Event(kind="a", data={"v": {1, nan}}),
    ):
        with unchanged(checking_backend, "transport"), pytest.raises(InvalidInput) as caught:
            transport.publish("g", bad)
        assert caught.value.field == "event"


class Measured(BaseModel):
    """A type that writes its own field in a form that it cannot read."""

    length: Annotated[int, PlainSerializer(lambda length: f"{length} m")]


def test_an_event_that_its_own_type_cannot_read_back_is_refused(checking_backend: Backend) -> None:
    transport = checking_backend.transport(event_type=Measured)
    for publish in (
        lambda: transport.publish("g", Measured(length=3)),
        lambda: transport.publish_many([("g", Measured(length=3))]),
    ):
        with (
            unchanged(checking_backend, "transport"),
            pytest.raises(InvalidInput, match="length: ") as caught,
        ):
            publish()
        assert caught.value.field == "event"
        assert "3 m" not in str(caught.value)  # errors are logged, and events can be confidential


def test_a_lone_surrogate_in_a_key_is_refused(checking_backend: Backend) -> None:
    """pydantic would store another character instead."""
    transport, queue = checking_backend.transport(), checking_backend.localqueue()
    for data in ({"\ud800": 1}, {"a": [{"b\udfff": None}]}):
        bad = Event(kind="k", data=data)
        for store, call in (
            ("transport", lambda bad=bad: transport.publish("g", bad)),
            ("transport", lambda bad=bad: transport.publish_many([("g", Event(kind="good")), ("g", bad)])),
            ("localqueue", lambda bad=bad: queue.send(bad)),
            ("localqueue", lambda data=data: queue.send(data)),
            ("localqueue", lambda bad=bad: queue.send_many(["good", bad])),
        ):
            with unchanged(checking_backend, store), pytest.raises(InvalidInput, match="lone surrogate"):
                call()
    transport.publish("g", Event(kind="k", data={"\ufffd": 1}))  # the replacement character itself is valid
    queue.send(Event(kind="k", data={"\ufffd": 1}))


PAYLOADS: list[Any] = [
    "",
    "text",
    '{"not": "json"}',
    None,
    True,
    0,
    -0.0,
    1.0,
    10**39 + 1,
    [],
    {},
    {"z": 1, "a": [1.0, None, {"nul": "\0", "wide": "😀\u2028"}]},
]


def test_a_payload_is_returned_unchanged(backend: Backend) -> None:
    queue = backend.localqueue()
    for payload in PAYLOADS:
        queue.send(payload)
        [message] = queue.receive()
        assert repr(message.payload) == repr(payload)


def test_every_published_event_can_be_decoded(backend: Backend) -> None:
    """Publishing refuses an event that could not be decoded again, for example because of a very long number."""
    transport = backend.transport()
    for n in (10**40, 10**4000, 10**5000):
        try:
            transport.publish("g", Event(kind="a", data={"n": n}))
        except InvalidInput:
            continue
        lease = claim(transport)
        assert lease.event.data == {"n": n}
        transport.ack(lease)


def test_the_shortest_event_that_is_nested_too_deeply_is_refused(checking_backend: Backend) -> None:
    transport = checking_backend.transport()
    for depth in range(180, 210):
        deep = Event(id="", kind="", data={"": json.loads("[" * depth + "]" * depth)})
        try:
            transport.publish("g", deep)
        except InvalidInput:
            return
        lease = claim(transport)
        assert lease.event == deep
        transport.ack(lease)
    pytest.fail("no event was refused")


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_an_event_that_was_made_invalid_after_its_creation_is_refused(checking_backend: Backend) -> None:
    class WithoutKind(Event):
        kind: str = Field(exclude=True)

    transport = checking_backend.transport()
    incomplete, shadowed = Event(kind="a"), Event(kind="a")
    del incomplete.kind
    assert shadowed.model_extra is not None
    shadowed.model_extra["kind"] = 1
    changed = [Event(kind="a").model_copy(update={name: 1}) for name in Event.model_fields]
    for invalid in (*changed, incomplete, shadowed, WithoutKind(kind="a")):
        with pytest.raises(InvalidInput, match="read back"):
            transport.publish("g", invalid)
    assert transport.claim("w") is None


def test_a_default_event_is_refused_if_the_event_type_cannot_read_it(checking_backend: Backend) -> None:
    transport = checking_backend.transport(event_type=TypeAdapter[Any](Opened))
    with pytest.raises(InvalidInput, match="read back"):
        transport.publish("g", Event(kind="a"))
