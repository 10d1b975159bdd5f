"""`send` has the signature of the function. mypy runs over this file, and tells of an ignored error that is none."""

import asyncio
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import assert_type

import pytest
from sqlalchemy import Engine, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session, scoped_session, sessionmaker

from qstore import AsyncWorker, CallStatus, InvalidInput, ScheduleStatus, Sent, Tasks, Worker


class Base(DeclarativeBase):
    pass


class ShopSession(Session):
    pass


tasks = Tasks(Base, queues=["default", "awaited"], ordered_queues=["orders"])


@tasks.task(keep_result=60)
def receipt(session: Session, order_id: int) -> str:
    return f"receipt {order_id}"


@tasks.task(queue="orders", group="customer_id", max_attempts=5, retry_delay=3, retry_on=(KeyError, OSError))
def charge(session: ShopSession, customer_id: int, *, amount: Decimal = Decimal(0)) -> None: ...


@tasks.task(retry_delay=lambda attempt: attempt * 2)
def ping(url: str) -> None: ...


@tasks.task(cron="0 4 * * *", timezone="Europe/Berlin")
def rebuild() -> None: ...


@tasks.task(queue="awaited", keep_result=60)
async def notify(session: AsyncSession, user_id: int) -> int:
    return user_id


class Request:
    pass


pages = Tasks(Base, queues=["pages"])


@pages.task(context=True, atomic=False, former_names=["clear"])
def purge(request: Request, project: str) -> str:
    return project


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = create_engine(f"sqlite:///{tmp_path / 'host.sqlite'}")
    Base.metadata.create_all(engine)
    yield engine
    engine.dispose()


def test_right_arguments(engine: Engine) -> None:
    sessions = sessionmaker(engine, class_=ShopSession)
    scoped = scoped_session(sessions)
    with sessions.begin() as session:
        assert_type(receipt.send(session, order_id=1), Sent)
        assert_type(receipt.options(delay=60).send(session.connection(), 1), Sent)
        assert_type(charge.send(session, 1, amount=Decimal(2)), Sent)
        assert_type(notify.send(session, user_id=1), Sent)
        assert_type(ping.options().send_many(session, [{"url": "a"}]), list[Sent])
        assert_type(receipt(session, 1), str)
    assert_type(rebuild.send(engine), Sent)
    assert_type(ping.send(scoped, "a"), Sent)
    scoped.remove()
    assert_type(tasks.worker(sessions, queues=["default"], concurrency={"default": 2}, grace=1), Worker)
    assert len(tasks.sent(engine)) == 6


def test_the_context_is_no_argument(engine: Engine) -> None:
    assert_type(purge.send(engine, "a"), Sent)
    assert_type(purge(Request(), "a"), str)
    with pytest.raises(InvalidInput):
        purge.send(engine, Request(), "a")  # type: ignore[call-overload]  # the context is no argument
    with pytest.raises(InvalidInput):
        purge.send(engine, project=1)  # type: ignore[call-overload]  # a wrong type


def test_right_arguments_with_an_async_bind(engine: Engine) -> None:
    async def send() -> None:
        awaited = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
        async with AsyncSession(awaited) as session:
            assert_type(await notify.send(session, 1), Sent)
            assert_type(await notify(session, 1), int)
            assert_type(await tasks.drain(session), int)
        assert_type(await receipt.options(unique="key").send(awaited, order_id=1), Sent)
        assert_type(tasks.worker(async_sessionmaker(awaited), queues=["awaited"]), AsyncWorker)
        assert len(await tasks.sent(awaited)) == 1
        await awaited.dispose()

    asyncio.run(send())


def test_a_result_has_the_return_type_of_its_task(engine: Engine) -> None:
    of_sync, of_async = receipt.send(engine, 1), notify.send(engine, 2)
    tasks.worker(sessionmaker(engine), queues=["default"]).drain()

    async def read() -> None:
        awaited = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
        await tasks.worker(async_sessionmaker(awaited), queues=["awaited"]).drain()
        assert assert_type(await receipt.result(awaited, of_sync), str) == "receipt 1"
        assert assert_type(await notify.result(awaited, of_async.ref, timeout=1), int) == 2
        assert_type(await tasks.status(awaited, of_sync), CallStatus | None)
        assert_type(await tasks.retry(awaited, of_sync, from_step="first"), bool)
        assert_type(await tasks.cancel(awaited, of_sync), bool)
        await awaited.dispose()

    asyncio.run(read())
    assert assert_type(receipt.result(engine, of_sync.ref, timeout=1), str) == "receipt 1"
    assert assert_type(notify.result(engine, of_async), int) == 2
    assert_type(tasks.status(engine, of_sync), CallStatus | None)
    assert_type(tasks.retry(engine, of_sync, failed_steps=True), bool)
    assert_type(tasks.cancel(engine, of_sync), bool)


def test_wrong_arguments_are_errors_to_the_checker_and_at_run_time(engine: Engine) -> None:
    with pytest.raises(InvalidInput):
        receipt.send(engine, order_id="1")  # type: ignore[call-overload]  # a wrong type
    with pytest.raises(InvalidInput):
        receipt.send(engine)  # type: ignore[call-overload]  # a missing argument
    with pytest.raises(InvalidInput):
        receipt.options(delay=1).send(engine, order=1)  # type: ignore[call-overload]  # a wrong name
    with pytest.raises(InvalidInput):
        charge.send(engine, 1, Decimal(2))  # type: ignore[call-overload]  # only by name
    with pytest.raises(InvalidInput):
        notify.send(engine, "1")  # type: ignore[call-overload]  # a wrong type for an async task
    with pytest.raises(InvalidInput):
        rebuild.send(engine, 1)  # type: ignore[call-overload]  # one too many
    with pytest.raises(InvalidInput):
        ping.send("a")  # type: ignore[call-overload]  # no bind


def test_the_methods_for_schedules_have_types(engine: Engine) -> None:
    status = assert_type(receipt.schedule(engine, "a", every=60, arguments={"order_id": 1}), ScheduleStatus)
    assert assert_type(receipt.get_schedule(engine, "a"), ScheduleStatus | None) == status
    assert assert_type(tasks.find_schedules(engine, task=receipt), list[ScheduleStatus]) == [status]
    assert assert_type(receipt.unschedule(engine, "a"), bool)
    with pytest.raises(InvalidInput):
        assert_type(tasks.pause_schedule(engine, "a"), bool)
