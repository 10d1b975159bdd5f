"""Functions that an application already has: own session types, `**kwargs`, decorators, and no annotations."""

from collections.abc import Callable
from contextlib import nullcontext
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import wraps
from typing import TYPE_CHECKING, Annotated, Any, NewType, NotRequired, TypeAliasType, Unpack
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from typing_extensions import TypedDict

from qstore import InvalidInput, Worker
from tests.support.application import BOTH_KINDS, Application, no_statements
from tests.tasks.defining import task_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.exhaustive_if(app="postgresql"),
    pytest.mark.exhaustive_if(each_app="async postgresql"),
]


if TYPE_CHECKING:
    from fractions import Fraction

    from sqlalchemy import orm

BERLIN = ZoneInfo("Europe/Berlin")


class Mail(TypedDict):
    to: UUID
    copies: NotRequired[int]


class Crm:
    pass


class Share(BaseModel):
    part: Fraction


def with_crm(function: Callable[..., None]) -> Callable[..., None]:
    @wraps(function)
    def call(*args, **kwargs):
        function(*args, crm=Crm(), **kwargs)

    return call


def test_a_session_behind_another_type(each_app: Application) -> None:
    app = each_app
    kind: Any = AsyncSession if app.is_async else Session
    new_type: Any = NewType
    alias: Any = TypeAliasType
    own = new_type("Own", kind)
    annotations = [own, Annotated[kind, 1], alias("Alias", Annotated[own, 1]), kind | None, "orm.Session | None"]
    for number, annotation in enumerate(annotations):

        def blocking(db):
            app.calls.append(isinstance(db, kind))

        async def awaited(db):
            app.calls.append(isinstance(db, kind))

        function = awaited if app.is_async else blocking
        function.__annotations__ = {"db": annotation}
        app.task(name=str(number))(function).send(app.engine)
    app.drain()
    assert app.calls == [True] * len(annotations)


def test_an_optional_session_with_a_default_is_not_passed(app: Application) -> None:
    @app.task()
    def take(db: orm.Session | None = None) -> None:
        app.calls.append(db)

    @app.task()
    def resolved(db: Session | None = None) -> None:
        app.calls.append(db)

    take.send(app.engine)
    resolved.send(app.engine)
    app.drain()
    assert app.calls == [None, None]


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_common_types_arrive_without_an_annotation(each_app: Application, queue: str) -> None:
    app = each_app
    values = [UUID(int=7), date(2030, 1, 2), time(3, 4), timedelta(days=400, microseconds=1), Decimal("0.10")]
    cases: list[tuple[Any, Any]] = [
        *((None, value) for value in values),
        (Any, {"a": [values, str(values[0])]}),
        (dict, {"a": values}),
        (list, values),
        (dict[int, Any], {1: values}),
        (tuple[UUID, Any], (values[0], values[0])),
    ]
    for annotation, value in cases:
        task_of(app, annotation, queue=queue).send(app.engine, value)
    assert [each.arguments["value"] for each in app.tasks.sent(app.engine)] == [value for _, value in cases]
    app.drain()
    assert repr(app.calls) == repr([value for _, value in cases])


def test_a_datetime_keeps_its_zone(app: Application) -> None:
    repeated, skipped = (
        datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=BERLIN),
        datetime(2030, 3, 31, 2, 30, tzinfo=BERLIN),
    )
    for annotation in (None, list[datetime]):
        task_of(app, annotation).send(app.engine, [repeated, skipped])
    task_of(app, None).send(app.engine, in_utc := datetime(2030, 1, 2, tzinfo=UTC))
    app.drain()
    assert repr(app.calls[:2]) == repr([[repeated, skipped]] * 2)
    assert app.calls[2] == in_utc


def test_the_types_are_beside_the_data_and_only_where_needed(app: Application) -> None:
    task_of(app, None).send(app.engine, [Decimal("1.50")])
    task_of(app, Decimal).send(app.engine, Decimal("1.50"))
    assert [message.payload for message in app.waiting()] == [
        {"kind": "take_0", "data": {"value": ["1.50"]}, "data_types": [[["value", 0], "decimal"]]},
        {"kind": "take_1", "data": {"value": "1.50"}},
    ]


@pytest.mark.parametrize("marks", [7, [[["value"], "later"]], [[["value"], "uuid"]], [["value"]]])
def test_types_that_cannot_be_read_postpone_the_message(app: Application, marks: Any) -> None:
    app.recorder()
    app.put("default", kind="record", data={"value": "a"}, data_types=marks)
    app.drain()
    assert (app.calls, len(app.waiting()), app.reasons()) == ([], 1, [])


def test_keyword_arguments(each_app: Application) -> None:
    app = each_app

    @app.task()
    def typed(session: Session, first: int, /, **prices: Decimal) -> None:
        app.calls.append((first, prices))

    @app.task()
    def untyped(**kwargs):
        app.calls.append(kwargs)

    typed.send(app.engine, 1, tea=Decimal(2), prices=Decimal(3))
    untyped.send(app.engine, id=UUID(int=1))
    untyped.send(app.engine)
    for wrong in ({"tea": "two"}, {"session": Decimal(1)}, {"first": 2}):
        with pytest.raises(InvalidInput):
            typed.send(app.engine, 1, **wrong)
    app.drain()
    assert app.calls == [(1, {"tea": Decimal(2), "prices": Decimal(3)}), {"id": UUID(int=1)}, {}]


def test_unpacked_keyword_arguments(app: Application) -> None:
    @app.task()
    def mail(subject: str, **fields: Unpack[Mail]) -> None:
        app.calls.append((subject, fields))

    to = UUID(int=1)
    mail.send(app.engine, "a", to=to)
    mail.send(app.engine, "b", to=to, copies=2)
    wrong: list[dict[str, Any]] = [{}, {"to": 1}, {"to": to, "colour": 1}]
    for fields in wrong:
        with pytest.raises(InvalidInput, match="mail"):
            mail.send(app.engine, "c", **fields)
    app.drain()
    assert app.calls == [("a", {"to": to}), ("b", {"to": to, "copies": 2})]


Envelope = TypedDict("Envelope", {"from": str})


def test_an_unpacked_key_that_is_no_name_stops_only_its_task(app: Application) -> None:
    @app.task()
    def mail(**fields: Unpack[Envelope]) -> None: ...

    with pytest.raises(InvalidInput, match=r"fields.*mail.*'from'"):
        mail.send(app.engine, **{"from": "ada"})
    app.recorder().send(app.engine, "ran")
    app.drain()
    assert app.calls == ["ran"]


def test_a_decorator_can_supply_an_argument(app: Application) -> None:
    def with_own_parameters(function):
        @wraps(function)
        def call(id):
            function(Crm(), id)

        return call

    @app.task()
    @with_own_parameters
    def first(crm: Crm, id: UUID) -> None:
        app.calls.append((type(crm), id))

    @app.task()
    @with_crm
    def second(id: UUID, crm: Crm | None = None) -> None:
        app.calls.append((type(crm), id))

    for task in (first, second):
        task.send(app.engine, UUID(int=1))
    app.tasks.check()
    app.drain()
    assert app.calls == [(Crm, UUID(int=1))] * 2


@no_statements
def test_the_error_names_the_decorator(app: Application) -> None:
    @app.task()
    @with_crm
    def push(id: int, crm: Crm) -> None: ...

    with pytest.raises(InvalidInput, match=r"crm.*decorator with_crm"):
        push.send(app.engine, 1)
    with pytest.raises(InvalidInput, match=r"with_crm is a decorator.*functools\.wraps"):
        app.task()(_without_wraps())


def _without_wraps() -> Any:
    call = with_crm(print)
    del vars(call)["__wrapped__"]
    return call


@no_statements
def test_check_lists_each_task_that_cannot_be_sent(app: Application) -> None:
    app.writer()
    app.tasks.check()
    for annotation in ("Fraction", Crm, Share, int):
        task_of(app, annotation)
    with pytest.raises(InvalidInput, match=r"take_1: .*TYPE_CHECKING.*\n- take_2: .*Crm.*\n- take_3: .*Fraction.*$"):
        app.tasks.check()


def test_a_worker_logs_them_once_at_its_start(each_app: Application, caplog: pytest.LogCaptureFixture) -> None:
    for annotation in ("Fraction", int):
        task_of(each_app, annotation)
    each_app.drain()
    [line] = [each for each in caplog.messages if "cannot be sent" in each]
    assert "take_0" in line


def test_combined_workers_of_tasks_enter_their_lifespan_once(app: Application) -> None:
    def lifespan():
        app.calls.append("entered")
        return nullcontext()

    workers = [app.tasks.worker(app.sessions, queues=[name], lifespan=lifespan) for name in BOTH_KINDS]
    Worker.combine(workers).drain()
    assert app.calls == ["entered"]
