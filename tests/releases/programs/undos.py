"""A program with what 0.5.0 has added: tasks for changes of models, schedules made at run time, and undos."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

import qstore

if TYPE_CHECKING:
    from tests.releases.programs.calls import Caller


def call_undos(caller: Caller, *, is_async: bool) -> None:
    class Base(DeclarativeBase):
        pass

    class Parcel(Base):
        __tablename__ = "parcels"
        id: Mapped[int] = mapped_column(primary_key=True)
        place: Mapped[str]

    steps = import_module("qstore.steps")
    call = caller.method
    tasks = qstore.Tasks(Base)
    engine = sa.create_engine("sqlite:///shop.sqlite")
    Base.metadata.create_all(engine)
    bind: Any = create_async_engine("sqlite+aiosqlite:///shop.sqlite") if is_async else engine
    sessions: Any = async_sessionmaker(bind, expire_on_commit=False) if is_async else sessionmaker(bind)
    seen: list[str] = []

    @tasks.on(Parcel, created=True, changed="place")
    @tasks.task
    def track(place: str) -> None:
        seen.append(place)

    def ring() -> None:
        seen.append("ring")
        raise TimeoutError("nobody is at home")

    undone = steps.options(undo=seen.append)
    repeated = steps.options(max_attempts=2, retry_delay=0, retry_on=(TimeoutError,))

    def deliver() -> None:
        undone.run("load", str, "unload")
        repeated.run("ring", ring)

    async def deliver_async() -> None:
        await undone.run_async("load", str, "unload")
        await repeated.run_async("ring", ring)

    delivery = tasks.task(name="deliver", atomic=False)(deliver_async if is_async else deliver)
    worker = tasks.worker(sessions, total_concurrency=1)

    def runs(*wanted: str) -> None:
        seen.clear()
        caller.wait(worker.drain())
        assert seen == [*wanted], f"the tasks have seen {seen}"

    try:
        with Session(engine) as session:
            session.add(Parcel(id=1, place="depot"))
            session.commit()
            session.get_one(Parcel, 1).place = "van"
            session.commit()
            with tasks.muted(session=session):
                session.add(Parcel(id=2, place="archive"))
            session.commit()
        runs("depot", "van")

        made = call(track, "schedule", bind, "a", cron="@yearly", timezone="Asia/Tokyo", arguments={"place": "Tokyo"})
        assert call(track, "get_schedule", bind, "a") == made, "get_schedule returns another schedule"
        assert call(tasks, "find_schedules", bind, task=track) == [made], "find_schedules returns other schedules"
        with Session(engine) as session:
            assert session.scalar(sa.select(tasks.Schedule.next_tick)) == made.next_tick, "tasks.Schedule differs"
        for method in ("pause_schedule", "run_schedule", "resume_schedule", "unschedule"):
            assert call(track, method, bind, "a"), f"{method} has no effect"
        assert call(tasks, "unschedule_all", bind, task=track) == 0, "a removed schedule is left"
        runs("Tokyo")

        sent = delivery.send(engine)
        runs("ring", "ring", "unload")
        assert call(tasks, "retry", bind, sent, from_step="load"), "the dead call is not retried"
        runs("ring", "ring", "unload")
    finally:
        caller.wait(bind.dispose())
        engine.dispose()
