"""The manual's recipe for backfills, on a model that `tasks.on` watches."""

import pytest
from sqlalchemy import insert, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

import qstore

pytestmark = pytest.mark.slow


def test_a_retried_backfill_changes_and_announces_each_row_once(empty_engine):
    class Base(DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        id: Mapped[int] = mapped_column(primary_key=True)
        total: Mapped[int] = mapped_column(default=0)

    tasks, sessions = qstore.Tasks(Base), sessionmaker(empty_engine)
    Base.metadata.create_all(empty_engine)
    with sessions.begin() as session:
        session.execute(insert(Order), [{"id": id} for id in range(1, 6)])
    broken_chunks, announced = {2}, []

    @tasks.on(Order, changed="total")
    @tasks.task
    def announce(order_id: int) -> None:
        announced.append(order_id)

    @tasks.task
    def reprice(session: Session, after: int = 0) -> None:
        query = select(Order).where(Order.id > after).order_by(Order.id).limit(2)
        orders = session.scalars(query.with_for_update()).all()
        for order in orders:
            order.total += 1
        if orders:
            reprice.options(delay=0.01).send_on_commit(session, after=orders[-1].id)
        if after in broken_chunks:
            session.flush()
            raise qstore.Reject("a broken chunk")

    def totals_after_work():
        while tasks.find(empty_engine, state="queued"):
            tasks.worker(sessions).drain()
        with sessions() as session:
            return session.scalars(select(Order.total).order_by(Order.id)).all()

    reprice.send(empty_engine)
    assert (totals_after_work(), announced) == ([1, 1, 0, 0, 0], [1, 2])
    [dead] = tasks.find(empty_engine, state="dead")
    assert dead.arguments == {"after": 2}
    broken_chunks.clear()
    assert tasks.retry(empty_engine, dead.ref)
    assert (totals_after_work(), announced) == ([1] * 5, [1, 2, 3, 4, 5])
