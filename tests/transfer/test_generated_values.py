"""Generated models and JSON values go through both queues, and through export and import.

Each one arrives as it was sent, or is refused at once. The generator is seeded, so each run has the same values.
"""

import json
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any
from uuid import UUID

import pytest
from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field, PlainSerializer, SecretStr, create_model

from qstore import Event, InvalidInput, LocalQueueRepository, TransportRepository, transfer
from tests.support.events import claim
from tests.support.seeds import seed_of

pytestmark = pytest.mark.slow


seeded = settings(  # no shrinking: with stores on disk, it takes minutes
    database=None,
    deadline=None,
    max_examples=10,
    phases=[Phase.generate],
    suppress_health_check=list(HealthCheck),
)


class Size(Enum):
    SMALL = 1
    LARGE = "large"


@dataclass(frozen=True)
class Kind:
    """A type and its values. `is_safe`: JSON can keep them all, so that none may be refused."""

    annotation: Any
    values: st.SearchStrategy[Any]
    is_safe: bool = True


TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=8) | st.sampled_from(["\0", "\u2028", "null", "\r\n"])
FINITE = st.floats(allow_nan=False, allow_infinity=False)
INTEGERS = st.integers() | st.integers(-(10**60), 10**60)
ZONES = st.sampled_from([None, UTC, timezone(timedelta(hours=5, minutes=45))])
JSON = st.recursive(
    st.none() | st.booleans() | INTEGERS | FINITE | TEXT,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=6,
)
LEAVES = [
    Kind(int, INTEGERS),
    Kind(float, FINITE),
    Kind(str, TEXT),
    Kind(Any, JSON),
    Kind(Size, st.sampled_from(Size)),
    Kind(UUID, st.uuids()),
    Kind(date, st.dates()),
    Kind(datetime, st.datetimes(datetime(1900, 1, 1), datetime(2200, 1, 1), timezones=ZONES)),  # noqa: DTZ001  bounds
    Kind(timedelta, st.timedeltas(timedelta(-9999), timedelta(9999))),
    Kind(Decimal, st.decimals(-(10**9), 10**9, places=4)),
    Kind(set[int], st.sets(INTEGERS, max_size=3)),
    Kind(float | None, st.sampled_from([float("nan"), float("inf"), 1.5, None]), is_safe=False),
    Kind(bytes, st.binary(max_size=3), is_safe=False),
    Kind(SecretStr, st.just(SecretStr("token")), is_safe=False),
    Kind(Any, st.just(Decimal(1)) | st.tuples(INTEGERS) | st.just({1: "a", "1": "b"}), is_safe=False),
    Kind(Annotated[float, PlainSerializer(lambda number: round(number, 1))], FINITE, is_safe=False),
]


def _list(kind: Kind) -> Kind:
    return Kind(list[kind.annotation], st.lists(kind.values, max_size=2), kind.is_safe)  # type: ignore[name-defined]  # a type made at run time


def _dict(kind: Kind) -> Kind:
    return Kind(dict[int, kind.annotation], st.dictionaries(st.integers(0, 9), kind.values, max_size=2), kind.is_safe)  # type: ignore[name-defined]  # a type made at run time


def _union(first: Kind, second: Kind) -> Kind:
    return Kind(first.annotation | second.annotation, first.values | second.values, is_safe=False)


def _dataclass(kind: Kind) -> Kind:
    made = make_dataclass("Data", [("a", kind.annotation)])
    return Kind(made, kind.values.map(made), kind.is_safe)


def _model(kinds: list[Kind], option: str) -> Kind:
    options: Any = {"alias": {"alias": "A"}, "renamed": {"serialization_alias": "A"}, "excluded": {"exclude": True}}
    named = dict(zip("abc", kinds, strict=False))
    fields: Any = {name: (kind.annotation, ...) for name, kind in named.items()}
    fields["a"] = kinds[0].annotation, Field(None, **options.get(option, {}))
    config = ConfigDict(validate_by_name=True, serialize_by_alias=option == "renamed")
    model = create_model("Model", __config__=config, **fields)
    made = create_model("Wider", __base__=model, more=(int, 1)) if option == "subclass" else model
    values = st.fixed_dictionaries({name: kind.values for name, kind in named.items()}).map(made.model_validate)
    return Kind(model, values, option in ("plain", "alias") and all(kind.is_safe for kind in kinds))


def _models(kinds: st.SearchStrategy[Kind]) -> st.SearchStrategy[Kind]:
    options = st.sampled_from(["plain"] * 4 + ["alias", "renamed", "excluded", "subclass"])
    return st.builds(_model, st.lists(kinds, min_size=1, max_size=3), options)


KINDS = st.recursive(
    st.sampled_from(LEAVES),
    lambda inner: st.one_of(
        inner.map(_list), inner.map(_dict), inner.map(_dataclass), st.builds(_union, inner, inner), _models(inner)
    ),
    max_leaves=4,
)
MODELS = _models(KINDS).flatmap(lambda kind: st.tuples(st.just(kind), kind.values))


def _original_and_imported(folder: str) -> tuple[Path, Path]:
    transfer.export(Path(folder, "data"), Path(folder, "backup.jsonl"))
    transfer.import_(Path(folder, "backup.jsonl"), Path(folder, "restored"))
    return Path(folder, "data"), Path(folder, "restored")


@seeded
@seed(seed_of(0))
@given(st.lists(MODELS, min_size=8, max_size=8))
def test_a_generated_model_arrives_or_is_refused(cases: list[tuple[Kind, BaseModel]]) -> None:
    events, payloads = [], []
    with TemporaryDirectory() as folder:
        with LocalQueueRepository.open(Path(folder, "data"), durability="normal") as queue:
            for group, (kind, model) in enumerate(cases):
                with TransportRepository.open(Path(folder, "data"), event_type=kind.annotation) as transport:
                    try:
                        transport.publish(str(group), model)
                        events.append((kind.annotation, model))
                    except InvalidInput:
                        assert not kind.is_safe
                try:
                    queue.send(model)
                    payloads.append(json.loads(model.model_dump_json()))
                except InvalidInput:
                    assert not kind.is_safe
        assert "*" * 10 not in repr(payloads)
        for target in _original_and_imported(folder):
            for event_type, model in events:
                with TransportRepository.open(target, event_type=event_type) as transport:
                    assert claim(transport).event == model
            with TransportRepository.open(target) as transport, LocalQueueRepository.open(target) as queue:
                assert transport.claim("w") is None
                assert [message.payload for message in queue.receive(100)] == payloads


@settings(seeded, max_examples=5)
@seed(seed_of(0))
@given(st.lists(JSON.filter(lambda value: not isinstance(value, str) or "\0" not in value), min_size=25, max_size=25))
def test_a_generated_json_value_arrives(values: list[Any]) -> None:
    with TemporaryDirectory() as folder:
        data = Path(folder, "data")
        with TransportRepository.open(data) as transport, LocalQueueRepository.open(data) as queue:
            transport.publish_many((str(n), Event(kind="k", data={"v": value})) for n, value in enumerate(values))
            queue.send_many(values)
        for target in _original_and_imported(folder):
            with TransportRepository.open(target) as transport, LocalQueueRepository.open(target) as queue:
                leases = sorted(transport.claim_many("w", 100), key=lambda lease: lease.seq)
                assert repr([lease.event.data["v"] for lease in leases]) == repr(values)
                assert repr([message.payload for message in queue.receive(100)]) == repr(values)
