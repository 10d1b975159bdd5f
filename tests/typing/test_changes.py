"""`tasks.on` keeps the type of its task, and `tasks.muted` follows that of its session. mypy runs over this file."""

import asyncio

import pytest
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from qstore import InvalidInput, Tasks
from tests.support.watches import temporary_watches


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    state: Mapped[str]


tasks = Tasks(Base)


def test_a_watched_task_keeps_its_signature() -> None:
    with temporary_watches():

        @tasks.on(Order, changed=[Order.state, "id"], where=Order.state == "paid", options={"delay": 1})
        @tasks.task
        def receipt(session: Session, order_id: int) -> None: ...

        with pytest.raises(InvalidInput):
            receipt.send(Session(), "one")  # type: ignore[call-overload]  # mypy must refuse it


def test_muted_needs_the_statement_that_fits_the_session() -> None:
    async def work() -> None:
        with tasks.muted(Session()), pytest.raises(TypeError):
            async with tasks.muted(Session()):  # type: ignore[attr-defined]  # mypy must refuse it
                pass
        async with tasks.muted(AsyncSession()):
            with pytest.raises(TypeError), tasks.muted(AsyncSession()):  # type: ignore[attr-defined]  # mypy must refuse it
                pass

    asyncio.run(work())
