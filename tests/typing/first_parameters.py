"""Only for type checkers: the first parameter of a task is either its session or an argument of its sends."""

from typing import assert_type
from uuid import UUID, uuid4

import sqlmodel
from pydantic import BaseModel
from sqlalchemy import Engine, MetaData
from sqlalchemy.orm import Session
from sqlmodel.ext.asyncio.session import AsyncSession

from qstore import Sent, Tasks

tasks = Tasks(MetaData())


class Mail(BaseModel):
    pass


def a_session_under_any_name(engine: Engine) -> None:
    def ship(work: Session, count: int) -> None: ...

    assert_type(tasks.task(ship).send(engine, 1), Sent)
    tasks.task(ship).send(engine, "1")  # type: ignore[call-overload]
    assert_type(tasks.task(timeout=1)(ship).send(engine, 1), Sent)
    tasks.task(timeout=1)(ship).send(engine, "1")  # type: ignore[call-overload]


def a_subclass_called_session(engine: Engine) -> None:
    def ship(session: sqlmodel.Session, count: int) -> None: ...

    assert_type(tasks.task(ship).send(engine, 1), Sent)
    tasks.task(ship).send(engine, "1")  # type: ignore[call-overload]
    assert_type(tasks.task(timeout=1)(ship).send(engine, 1), Sent)
    tasks.task(timeout=1)(ship).send(engine, "1")  # type: ignore[call-overload]


def a_subclass_called_db(engine: Engine) -> None:
    def ship(db: sqlmodel.Session, count: int) -> None: ...

    assert_type(tasks.task(ship).send(engine, 1), Sent)
    tasks.task(ship).send(engine, "1")  # type: ignore[call-overload]
    assert_type(tasks.task(timeout=1)(ship).send(engine, 1), Sent)
    tasks.task(timeout=1)(ship).send(engine, "1")  # type: ignore[call-overload]


def an_async_subclass(engine: Engine) -> None:
    async def ship(db: AsyncSession, count: int) -> None: ...

    assert_type(tasks.task(ship).send(engine, 1), Sent)
    tasks.task(ship).send(engine, "1")  # type: ignore[call-overload]
    assert_type(tasks.task(timeout=1)(ship).send(engine, 1), Sent)
    tasks.task(timeout=1)(ship).send(engine, "1")  # type: ignore[call-overload]


def a_subclass_under_another_name(engine: Engine) -> None:
    def ship(work: sqlmodel.Session, count: int) -> None: ...

    assert_type(tasks.task(ship).send(engine, 1), Sent)
    tasks.task(ship).send(engine, "1")  # type: ignore[call-overload]  # except in ty and pyrefly
    assert_type(tasks.task(timeout=1)(ship).send(engine, 1), Sent)
    tasks.task(timeout=1)(ship).send(engine, "1")  # type: ignore[call-overload]  # except in ty and pyrefly


def a_text_called_db(engine: Engine) -> None:
    def ship(db: str, count: int) -> None: ...

    assert_type(tasks.task(ship).send(engine, "shop", 1), Sent)
    tasks.task(ship).send(engine, "shop", "1")  # type: ignore[call-overload]
    assert_type(tasks.task(timeout=1)(ship).send(engine, "shop", 1), Sent)
    tasks.task(timeout=1)(ship).send(engine, "shop", "1")  # type: ignore[call-overload]


def a_uuid(engine: Engine) -> None:
    def ship(key: UUID, count: int) -> None: ...

    assert_type(tasks.task(ship).send(engine, uuid4(), 1), Sent)
    tasks.task(ship).send(engine, uuid4(), "1")  # type: ignore[call-overload]
    assert_type(tasks.task(timeout=1)(ship).send(engine, uuid4(), 1), Sent)
    tasks.task(timeout=1)(ship).send(engine, uuid4(), "1")  # type: ignore[call-overload]


def a_list(engine: Engine) -> None:
    def ship(ids: list[int], count: int) -> None: ...

    assert_type(tasks.task(ship).send(engine, [1], 1), Sent)
    tasks.task(ship).send(engine, [1], "1")  # type: ignore[call-overload]
    assert_type(tasks.task(timeout=1)(ship).send(engine, [1], 1), Sent)
    tasks.task(timeout=1)(ship).send(engine, [1], "1")  # type: ignore[call-overload]


async def a_model_in_an_async_session(session: AsyncSession) -> None:
    """pyrefly needs the comment that the manual names."""

    def ship(mail: Mail) -> None: ...

    await tasks.task(ship).options(delay=5).send(session, Mail())  # pyrefly: ignore[not-async]
    assert_type(await tasks.task(ship).send_many(session, [{"mail": Mail()}]), list[Sent])


def a_model(engine: Engine) -> None:
    def ship(mail: Mail, count: int) -> None: ...

    assert_type(tasks.task(ship).send(engine, Mail(), 1), Sent)
    tasks.task(ship).send(engine, Mail(), "1")  # type: ignore[call-overload]  # except in ty and pyrefly
    assert_type(tasks.task(timeout=1)(ship).send(engine, Mail(), 1), Sent)
    tasks.task(timeout=1)(ship).send(engine, Mail(), "1")  # type: ignore[call-overload]  # except in ty and pyrefly
