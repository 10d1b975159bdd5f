"""Arguments are checked at `send`, stored as JSON, and built again for the call."""

import math
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, Field, SecretStr, validate_call

import qstore
from qstore import InvalidInput
from tests.support.application import BOTH_KINDS, Application, Note, new_base, no_statements, only_sqlite
from tests.tasks.defining import task_of

pytestmark = pytest.mark.slow


BERLIN = ZoneInfo("Europe/Berlin")


class Colour(Enum):
    RED = "red"


@dataclass
class Line:
    article: UUID
    price: Decimal


class Address(BaseModel):
    street: str
    since: date


class ForeignAddress(Address):
    country: str


class Aliased(BaseModel):
    first_name: str = Field(alias="firstName")


class Appointment(BaseModel):
    at: datetime


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_values_arrive_as_they_were_sent(each_database: Application, queue: str) -> None:
    app = each_database
    cases: list[tuple[Any, Any]] = [
        (UUID, UUID(int=7)),
        (datetime, datetime(2030, 1, 2, 3, 4, 5, 6, UTC)),
        (datetime, datetime(2030, 1, 2, 3, 4, 5)),  # noqa: DTZ001  a naive time stays naive
        (timedelta, timedelta(days=1, microseconds=1)),
        (Decimal, Decimal("0.10")),
        (Colour, Colour.RED),
        (list[Line], [Line(UUID(int=1), Decimal("19.99"))]),
        (Address, Address(street="Größe 😀", since=date(2020, 2, 29))),
        (Aliased, Aliased(firstName="Ada")),
        (dict[int, tuple[int, str]], {1: (2, "3")}),
        (set[int], {1, 2}),
        (bytes, b"text"),
        (int | None, None),
        (int, 2**70),
        (None, {"a": [1, 2.5, None, True, "x"]}),
    ]
    for annotation, value in cases:
        task_of(app, annotation, queue=queue).send(app.engine, value)
    assert app.drain() == len(cases)
    assert [(type(value), value) for value in app.calls] == [(type(value), value) for _, value in cases]


def test_aware_datetimes_are_compared_in_utc(app: Application) -> None:
    repeated = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=BERLIN)  # in Python, it equals no time of another zone
    task_of(app, datetime).send(app.engine, repeated)
    task_of(app, dict[str, list[datetime]]).send(app.engine, {"a": [repeated]})
    task_of(app, Appointment).send(app.engine, Appointment(at=repeated))
    app.drain()
    alone, nested, model = app.calls
    assert {each.astimezone(UTC) for each in (alone, nested["a"][0], model.at)} == {repeated.astimezone(UTC)}


def test_what_would_arrive_as_something_else_is_refused(app: Application) -> None:
    cases: list[tuple[Any, Any]] = [
        (int, "seven"),
        (int, "7"),
        (str, 7),
        (UUID, str(UUID(int=7))),
        (float, math.nan),
        (Annotated[int, Field(gt=0)], 0),
        (Address, ForeignAddress(street="a", since=date(2020, 1, 1), country="b")),
        (Address, {"street": "a", "since": "2020-01-01"}),
        (SecretStr, SecretStr("would arrive as stars")),
        (str, "lone \ud800"),
        (Any, {UUID(int=7): 1}),
        (None, (1, 2)),
        (None, {1: 2}),
        (None, [Decimal(1), (1, 2)]),
        (None, object()),
    ]
    for annotation, value in cases:
        with pytest.raises(InvalidInput, match="value"):
            task_of(app, annotation).send(app.engine, value)
    assert app.waiting() == []


@no_statements
def test_an_orm_object_is_refused_with_the_advice_to_pass_its_id(app: Application) -> None:
    note = Note(id=1, text="a")
    for annotation, value in [(Note, note), (None, note), (int, note), (list[Note], [note]), (None, {"a": note})]:
        with pytest.raises(InvalidInput, match=r"\bid\b"):
            task_of(app, annotation).send(app.engine, value)


@no_statements
def test_a_call_that_does_not_fit_the_signature_is_refused(app: Application) -> None:
    write = app.writer()
    calls: list[tuple[tuple[Any, ...], dict[str, Any]]] = [
        ((), {}),
        (("a", "b"), {}),
        (("a",), {"text": "b"}),
        (("a",), {"colour": "b"}),
        (("a",), {"session": "b"}),
    ]
    for args, kwargs in calls:
        with pytest.raises(InvalidInput, match="write"):
            write.send(app.engine, *args, **kwargs)


def test_parameters_of_each_kind_and_with_any_name(app: Application) -> None:
    @app.task()
    def take(first: int, /, bind: int, *, self: int, _hidden: int, model_config: int, json: int, delay: int) -> None:
        app.calls.append((first, bind, self, _hidden, model_config, json, delay))

    take.send(app.engine, 1, bind=2, self=3, _hidden=4, model_config=5, json=6, delay=7)
    app.drain()
    assert app.calls == [(1, 2, 3, 4, 5, 6, 7)]


def test_only_passed_arguments_are_stored_and_the_worker_has_the_defaults(app: Application) -> None:
    @app.task(name="greet")
    def old(name: str, greeting: str = "Hello", mark: str = "!") -> None: ...

    new_release = app.next_release()

    @new_release.task(name="greet")
    def new(name: str, greeting: str = "Hi", mark: str = "?") -> None:
        app.calls.append(f"{greeting} {name}{mark}")

    old.send(app.engine, "Ada", mark="!")
    assert app.waiting()[0].payload["data"] == {"name": "Ada", "mark": "!"}
    new_release.drain()
    assert app.calls == ["Hi Ada!"]


def test_a_message_is_the_json_of_the_default_event(app: Application) -> None:
    for queue in BOTH_KINDS:
        task_of(app, Decimal, queue=queue).send(app.engine, Decimal("1.50"))
    event = qstore.Event.model_validate(app.waiting()[0].payload)
    assert (event.kind, event.data) == ("take_0", {"value": "1.50"})
    lease = app.tasks.stores.transport(app.engine, name="orders").claim("another program")
    assert lease is not None
    assert (lease.event.kind, lease.event.data) == ("take_1", {"value": "1.50"})


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_any_program_can_write_a_message(app: Application, queue: str) -> None:
    task_of(app, UUID, queue=queue)
    app.recorder(queue=queue)
    app.put(queue, kind="take_0", data={"value": str(UUID(int=7))}, origin="another program")
    app.put(queue, kind="record")
    app.drain()
    assert app.calls == [UUID(int=7), None]


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_a_message_without_a_kind_is_a_dead_letter_at_once(each_app: Application, queue: str) -> None:
    app = each_app
    app.recorder(queue=queue)
    app.put(queue, data={"value": 1})
    app.put(queue, kind=["record"])
    if queue == "default":
        app.queue(queue).send_many(["text", [1]])
    count = len(app.waiting(queue))
    app.put(queue, kind="record", data={"value": 2})
    app.drain()
    assert ["kind" in reason for reason in app.reasons(queue)] == [True] * count
    assert app.calls == [2]


def test_max_payload_allows_larger_arguments(app: Application) -> None:
    with pytest.raises(qstore.PayloadTooLarge):
        app.recorder().send(app.engine, "x" * 2**21)
    base = new_base()
    tasks = qstore.Tasks(base, prefix="large_", max_payload=2**22)
    base.metadata.create_all(app.engine)

    @tasks.task
    def measure(text: str) -> None:
        app.calls.append(len(text))

    measure.send(app.engine, "x" * 2**21)
    tasks.worker(app.sessions).drain()
    assert app.calls == [2**21]


@no_statements
def test_the_error_of_an_argument_names_only_the_first_problems(app: Application) -> None:
    task = task_of(app, list[int])
    with pytest.raises(InvalidInput, match="and 995 more") as raised:
        task.send(app.engine, ["wrong"] * 1000)
    assert raised.value.__cause__ is None


@only_sqlite
def test_a_field_as_a_default_is_refused_with_the_form_to_write(app: Application) -> None:
    def resize(width: int = Field(default=5)) -> None: ...

    with pytest.raises(InvalidInput, match=r"width: Annotated\[TYPE, Field\(…\)\] = DEFAULT"):
        app.task()(resize)


@only_sqlite
def test_a_field_as_a_default_works_below_validate_call(app: Application) -> None:
    @app.task()
    @validate_call
    def resize(width: int = Field(default=5)) -> None:
        app.calls.append(width)

    resize.send(app.engine)
    app.drain()

    assert app.calls == [5]


@only_sqlite
def test_a_call_in_an_ordered_queue_can_have_16_mib(app: Application) -> None:
    task = task_of(app, str, queue="orders")
    task.send(app.engine, "a" * 2**20)

    with pytest.raises(qstore.PayloadTooLarge, match="16,777,216"):
        task.send(app.engine, "a" * 2**24)
    with app.sessions() as session, pytest.raises(qstore.PayloadTooLarge):
        task.send_on_commit(session, "a" * 2**24)
    assert len(app.waiting("orders")) == 1


@only_sqlite
def test_max_payload_allows_a_larger_call_in_an_ordered_queue(app: Application) -> None:
    app.tasks = qstore.Tasks(new_base(), ordered_queues=["orders"], max_payload=2**25)

    task_of(app, str, queue="orders").send(app.engine, "a" * 2**24)

    assert len(app.waiting("orders")) == 1


def test_a_parameter_whose_default_is_none_takes_none(app):
    @app.task()
    def greet(user_id: int = None) -> None:  # type: ignore[assignment]  # noqa: RUF013  as in many older jobs
        app.calls.append(user_id)

    greet.send(app.engine, user_id=None)
    greet.send(app.engine, user_id=17)
    with pytest.raises(qstore.InvalidType, match="user_id"):
        greet.send(app.engine, user_id="seventeen")
    app.drain()
    assert app.calls == [None, 17]


def test_a_huge_integer_is_refused_before_it_is_converted(app):
    with pytest.raises(qstore.InvalidInput, match="found over 100,000"):
        app.recorder().send(app.engine, {"numbers": [1 << 4_000_000]})
