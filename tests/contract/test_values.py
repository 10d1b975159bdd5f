"""A value arrives as it was sent, or is refused with the name of the field and a remedy."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import cached_property, reduce
from math import nan
from pathlib import Path
from threading import Lock
from typing import Annotated, Any, cast
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    Json,
    PlainSerializer,
    PrivateAttr,
    Secret,
    SecretBytes,
    SecretStr,
    computed_field,
    create_model,
)

from qstore import Event, InvalidInput, InvalidType, LocalQueueRepository, PayloadTooLarge, TransportRepository
from qstore.common.validation import seconds
from tests.support.events import claim


class Paid(BaseModel):
    model_config = ConfigDict(frozen=True)
    order: int | None = None


class Refunded(BaseModel):
    order: int | None = None


class PaidLate(Paid):
    days: int = 3


class Discounted(BaseModel):
    model_config = ConfigDict(serialize_by_alias=True)
    off: int = Field(default=0, serialization_alias="amountOff")


class Taxed(BaseModel):
    model_config = ConfigDict(extra="forbid")
    price: int

    @computed_field
    def with_tax(self) -> int:
        return self.price * 6 // 5


class Noted(BaseModel):
    _note: str = ""

    def noted(self) -> Noted:
        self._note = "confidential"
        return self


class Locked(BaseModel):
    n: int
    _lock: Any = PrivateAttr(default_factory=Lock)

    @cached_property
    def double(self) -> int:
        return 2 * self.n


class Tree(BaseModel):
    children: list[Tree] = []
    _parent: Tree | None = None

    def model_post_init(self, _: Any) -> None:
        for child in self.children:
            child._parent = self


class Totalled(Event):
    prices: tuple[int, ...]

    @computed_field  # type: ignore[prop-decorator]  # mypy does not support decorators on properties
    @property
    def total(self) -> int:
        return sum(self.prices)


class Birthday(Secret[date]):
    def _display(self) -> str:
        return "day hidden"


@dataclass
class Login:
    token: SecretStr


def holder(annotation: Any, value: Any, field: Any = ...) -> tuple[Any, Any]:
    """Return a model with the one field `x`, and an instance."""
    model = create_model("Holder", x=(annotation, field))
    return model, model(x=value)


SECRET = SecretStr("confidential")
Revealed = Annotated[SecretStr, PlainSerializer(lambda secret: secret.get_secret_value(), when_used="json")]
TWICE = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))

REFUSED: dict[str, tuple[Any, Any, str]] = {
    "union": (Paid | Refunded, Refunded(order=17), "Refunded, which would arrive as Paid. .*Literal"),
    "nested union": (*holder(list[Paid | Refunded], [Paid(), Refunded()]), "as Paid at x.1. "),
    "subclass": (Paid, PaidLate(), "PaidLate, which would arrive as Paid. Declare PaidLate"),
    "nested subclass": (*holder(Paid, PaidLate()), "as Paid at x. "),
    "alias": (Discounted, Discounted(off=5), "at off. .*aliases"),
    "excluded": (*holder(str, "confidential", Field("", exclude=True)), "at x. .*excluded"),
    "private": (Noted, Noted().noted(), "at _note. Make it a field"),
    "serializer": (*holder(Annotated[float, PlainSerializer(round)], 1.5), "at x. .*serializers"),
    "validator": (*holder(Annotated[int, AfterValidator(lambda n: 2 * n)], 1), "at x. .*validators"),
    "text or date": (*holder(str | date, date(2026, 1, 1)), "date, which would arrive as str at x"),
    "Any": (*holder(Any, {"a": Decimal(1) / 3}), "Decimal, which would arrive as str at x.a"),
    "keys": (dict[Any, int], {1: 1}, "keys that would change"),
    "NaN": (*holder(float | None, nan), "finite .* at x. Send None"),
    "bytes": (*holder(bytes, b"\xff"), "at x: .*base64"),
    "secret": (*holder(SecretStr, SECRET), "secret .* at x. .*get_secret_value"),
    "secret in a dataclass": (Login, Login(SECRET), "secret .* at token"),
    "secret in data": (Totalled, Totalled(kind="k", prices=(), data={"a": SECRET}), "secret .* at data.a"),
}

KEPT: dict[str, tuple[Any, Any]] = {
    "first of a union": (Paid | Refunded, Paid(order=17)),
    "excluded default": holder(str, "", Field("", exclude=True)),
    "alias for both": (dict[int, Discounted], {1: Discounted()}),
    "revealed secret": holder(Revealed, SECRET),
    "asterisks": holder(str, "*" * 10),
    "computed field": (Totalled, Totalled(kind="k", prices=(1, 2))),
    "computed field without extras": (Taxed, Taxed(price=10)),
    "Json": holder(Json[list[int]], "[1]"),
    "set of models": holder(frozenset[Paid], {Paid(), Paid(order=1)}),
    "many types": holder(tuple[Decimal, bytes, timedelta, set[int]], ("1.10", b"a", timedelta(-1, 1, 1), {1})),
}


@pytest.fixture
def queue(tmp_path: Path) -> Iterator[LocalQueueRepository]:
    with LocalQueueRepository.open(tmp_path, durability="normal") as queue:
        yield queue


def sent_through(folder: Path, event_type: Any, event: Any) -> Any:
    with TransportRepository.open(folder, event_type=event_type, durability="normal") as transport:
        try:
            transport.publish("g", event)
        except InvalidInput:
            assert transport.claim("w") is None
            raise
        transport.ack(lease := claim(transport))
        return lease.event


@pytest.mark.parametrize("name", REFUSED)
def test_an_event_that_would_arrive_changed_is_refused(tmp_path: Path, name: str) -> None:
    event_type, event, message = REFUSED[name]
    with pytest.raises(InvalidInput, match=message) as caught:
        sent_through(tmp_path, event_type, event)
    assert caught.value.field == "event"
    assert "confidential" not in str(caught.value)


@pytest.mark.parametrize("name", KEPT)
def test_an_event_that_arrives_equal_is_accepted(tmp_path: Path, name: str) -> None:
    event_type, event = KEPT[name]
    assert sent_through(tmp_path, event_type, event) == event


@pytest.mark.parametrize("kind", [Any, dict, dict[str, Any], dict[str, Any] | None])
def test_a_uuid_or_datetime_in_a_field_of_type_any_arrives_as_text(tmp_path: Path, kind: Any) -> None:
    sent = {"id": UUID(int=17), "at": [datetime.fromisoformat("2026-01-02T03:04Z")]}
    arrived = sent_through(tmp_path, *holder(kind, sent))
    assert arrived.x == {"id": str(UUID(int=17)), "at": ["2026-01-02T03:04:00Z"]}


def test_times_are_compared_in_utc(tmp_path: Path) -> None:
    [(key, [member])] = sent_through(tmp_path, dict[datetime, set[datetime]], {TWICE: {TWICE}}).items()
    assert key.timestamp() == member.timestamp() == TWICE.timestamp()


def test_a_lock_or_a_cached_property_is_no_difference(tmp_path: Path) -> None:
    event = Locked(n=2)
    assert event.double == sent_through(tmp_path, Locked, event).double == 4


def test_private_attributes_that_the_model_restores_may_form_a_cycle(tmp_path: Path) -> None:
    tree = sent_through(tmp_path, Tree, Tree(children=[Tree()]))
    assert tree.children[0]._parent is tree


def test_without_a_type_the_json_arrives(tmp_path: Path, queue: LocalQueueRepository) -> None:
    revealed = holder(Revealed, SECRET)[1]
    event = Event(kind="k", data={"a": (date(2026, 1, 1), Paid(), {1: {2}}, revealed, SecretStr(""))})
    expected = {"a": ["2026-01-01", {"order": None}, {"1": [2]}, {"x": "confidential"}, ""]}
    queue.send(event)
    assert sent_through(tmp_path, Event, event).data == queue.receive()[0].payload["data"] == expected


def test_without_a_type_a_value_that_json_would_lose_is_refused(tmp_path: Path, queue: LocalQueueRepository) -> None:
    secrets = SECRET, SecretBytes(b"a"), Birthday(date(2000, 1, 1)), Login(SECRET), {SECRET: 1}
    for lost in (*secrets, {1: "a", "1": "b"}, holder(float, nan)[1]):
        event = Event(kind="k", data={"a": [lost]})
        with pytest.raises(InvalidInput, match=r"^event: .* at data\.a\.0"):
            sent_through(tmp_path, Event, event)
        with pytest.raises(InvalidInput, match=r"^payload: .* at data\.a\.0"):
            queue.send(event)
    with pytest.raises(InvalidType, match=r"found SecretStr at a\.0\. Convert"):
        queue.send({"a": [SECRET]})
    assert queue.receive() == []


def test_an_event_may_be_nested_200_levels_deep(tmp_path: Path) -> None:
    def nested(levels: int) -> Event:
        return Event(id="0", kind="k", data={"a": reduce(lambda inner, _: [inner], range(levels - 2), cast(Any, 1))})

    assert sent_through(tmp_path, Event, nested(200)) == nested(200)
    for levels in (201, 5000):
        with pytest.raises(InvalidInput, match="at most 200 levels"):
            sent_through(tmp_path, Event, nested(levels))


@pytest.mark.slow
def test_a_payload_that_is_far_too_large_is_refused_before_it_is_converted(queue: LocalQueueRepository) -> None:
    doubled: list[Any] = []
    for _ in range(60):
        doubled = [doubled, doubled]
    for payload in (doubled, ["a" * 1_000_000] * 1_000_000):
        with pytest.raises(PayloadTooLarge, match="bytes or more"):
            queue.send(payload)


def test_numbers_of_numpy_are_accepted(tmp_path: Path, queue: LocalQueueRepository) -> None:
    np = pytest.importorskip("numpy", reason="numpy is optional")
    data = {"n": np.int64(3), "x": np.float32(0.5), "b": np.bool_(True)}
    queue.send(data, delay=np.int8(0))
    [message] = queue.receive(np.uint8(5), visibility_timeout=np.timedelta64(1, "m"))
    assert repr(message.payload) == "{'n': 3, 'x': 0.5, 'b': True}"
    assert sent_through(tmp_path, Event, Event(kind="k", data=data)).data == message.payload
    queue.dead_letter(message)
    with pytest.raises(InvalidType):  # a mask is no list of ids
        queue.redrive(np.array([True]))
    assert queue.redrive(np.array([message.id])) == 1
    assert seconds("delay", np.timedelta64(1_500_000_000, "ns")) == 1.5
    for refused in (np.timedelta64("NaT", "s"), np.timedelta64(1, "M"), np.float32("nan")):
        with pytest.raises(InvalidInput):
            queue.send("a", delay=refused)
    with pytest.raises(InvalidInput, match="finite"):
        sent_through(tmp_path, Event, Event(kind="k", data={"x": np.float32("nan")}))


def test_a_data_frame_is_no_list_of_payloads(queue: LocalQueueRepository) -> None:
    pandas = pytest.importorskip("pandas", reason="pandas is optional")
    with pytest.raises(InvalidType, match="found DataFrame"):
        queue.send_many(pandas.DataFrame({"to": ["ada"]}))
