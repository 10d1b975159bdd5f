"""`context=True`, and what `tasks.drain` does with `around` and `atomic=False`."""

import asyncio
from contextlib import asynccontextmanager, contextmanager, suppress

import pytest
from sqlalchemy import Engine, ForeignKey, delete
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship

import qstore
from qstore import InvalidInput
from qstore.worker.handler import current_session
from tests.support.application import BOTH_KINDS, Application, Note, notes_in
from tests.support.databases import async_url
from tests.tasks.running import in_test

pytestmark = pytest.mark.slow


class Base(DeclarativeBase):
    pass


class Line(Base):
    __tablename__ = "lines"
    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[int] = mapped_column(ForeignKey("orders.id"))


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    paid: Mapped[bool] = mapped_column(default=False)
    lines: Mapped[list[Line]] = relationship(lazy="raise")


def test_a_context_needs_a_parameter_and_around(app: Application) -> None:
    with pytest.raises(InvalidInput, match="context=False"):
        app.task(name="none", context=True)(lambda: None)
    with pytest.raises(InvalidInput, match="group"):
        app.recorder(context=True, queue="orders", group="value")
    record = app.recorder(context=True)
    with pytest.raises(InvalidInput, match=r"around.*record"):
        app.tasks.worker(app.sessions)
    app.tasks.worker(app.sessions, queues=["reports"])
    with app.sessions() as session:
        record.send(session)
        with pytest.raises(InvalidInput, match=r"around.*record"):
            app.tasks.drain(session)


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_drain_gives_a_task_its_context(each_app: Application, queue: str) -> None:
    app = each_app

    @contextmanager
    def around(message):
        session = current_session()
        session.add(Note(text="before"))
        yield (message.payload if queue == "default" else message.event)["kind"], message.attempt
        session.add(Note(text="after"))

    @asynccontextmanager
    async def async_around(message):
        with around(message) as value:
            yield value

    @app.task(context=True, queue=queue)
    def purge(request, project):
        app.calls.append((request, project))

    def test(session, drain):
        purge.send(session, "a")
        assert drain(around=async_around if app.is_async else around) == 1
        assert (app.calls, notes_in(session), app.tasks.sent(session)) == ([(("purge", 1), "a")], ["before"], [])

    in_test(app, test)


def test_around_cannot_suppress_an_exception_in_drain(app: Application) -> None:
    with app.sessions() as session:
        app.task(name="fail")(lambda: 1 / 0).send(session)
        with pytest.raises(ZeroDivisionError):
            app.tasks.drain(session, around=lambda _: suppress(ZeroDivisionError))
        assert len(app.tasks.sent(session)) == 1


@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_in_drain_the_commits_of_a_task_that_is_not_atomic_survive_it(each_app: Application, queue: str) -> None:
    app = each_app

    @app.task(atomic=False, queue=queue)
    def deliver(session: Session) -> None:
        app.calls.append(number := len(app.calls))
        session.add(Note(text=f"committed {number}"))
        session.commit()
        with session.begin():
            session.add(Note(text=f"block {number}"))
        session.add(Note(text="closed"))
        session.close()
        session.add(Note(text=f"left {number}"))
        session.flush()
        if number == 0:
            raise ZeroDivisionError

    def test(session, drain):
        deliver.send(session)
        with pytest.raises(ZeroDivisionError):
            drain()
        assert (notes_in(session), len(app.tasks.sent(session))) == (["committed 0", "block 0"], 1)
        assert drain() == 1
        assert (notes_in(session)[2:], app.tasks.sent(session)) == (["committed 1", "block 1", "left 1"], [])

    in_test(app, test)
    assert app.notes() == []


def test_after_an_async_drain_the_test_can_read_its_objects(empty_engine: Engine) -> None:
    tasks = qstore.Tasks(Base, queues=[empty_engine.name])  # all cases share the base

    @tasks.task(queue=empty_engine.name, atomic=False)
    async def charge(session: AsyncSession) -> None:
        async with session.begin():
            (await session.get_one(Order, 1)).paid = True
        session.add(Line(id=2, order_id=1))
        await session.execute(delete(Order).where(Order.id == 2), execution_options={"synchronize_session": False})

    async def test() -> None:
        url = async_url(empty_engine.url) if empty_engine.name == "mysql" else empty_engine.url
        engine = create_async_engine("sqlite+aiosqlite://" if empty_engine.name == "sqlite" else url)
        try:
            async with AsyncSession(engine) as session:
                await (await session.connection()).run_sync(Base.metadata.create_all)
                session.add_all(orders := [Order(id=1, lines=[Line(id=1)]), Order(id=2)])
                await charge.send(session)
                await tasks.drain(session)
                assert (orders[0].paid, [line.id for line in orders[0].lines]) == (True, [1, 2])
        finally:
            await engine.dispose()

    asyncio.run(test())


def test_sent_and_drain_see_the_calls_of_send_on_commit(each_app: Application) -> None:
    app = each_app
    record = app.recorder()

    @app.task(atomic=False)
    def deliver(session: Session) -> None:
        record.send_on_commit(session, "committed")
        session.commit()
        record.send_on_commit(session, "left")
        if not app.calls:
            app.calls.append("failed")
            raise ZeroDivisionError

    def test(session, drain):
        deliver.send_on_commit(session)
        with pytest.raises(ZeroDivisionError):
            drain()
        assert [each.arguments for each in app.tasks.sent(session)] == [{}, {"value": "committed"}]
        assert drain() == 4

    in_test(app, test)
    assert app.calls == ["failed", "committed", "committed", "left"]
