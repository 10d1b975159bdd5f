"""`tasks.sent` and `tasks.drain`, for the tests of applications."""

import asyncio
from contextlib import nullcontext, suppress
from decimal import Decimal
from uuid import UUID

import pytest
from sqlalchemy import create_engine, text, update
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import qstore
from tests.support.application import BOTH_KINDS, Application, Note, Own, notes_in
from tests.support.backends import ManualClock

pytestmark = [
    pytest.mark.slow,
    pytest.mark.exhaustive_if(app="postgresql"),
    pytest.mark.exhaustive_if(each_database="postgresql"),
]

each_kind = pytest.mark.parametrize("queue", BOTH_KINDS)


def test_sent_lists_the_waiting_messages_by_queue_and_id(each_database: Application) -> None:
    app = each_database

    @app.task()
    def charge(order: UUID, amount: Decimal = Decimal(0)) -> None: ...

    with app.sessions() as session:
        charge.options(queue="orders").send(session, UUID(int=1))
        charge.options(queue="reports").send(session, UUID(int=2))
        charge.options(delay=60).send(session, UUID(int=3), Decimal("1.50"))
        charge.send(session, order=UUID(int=4))
        for _ in range(2):
            assert [(each.name, each.queue, each.arguments) for each in app.tasks.sent(session)] == [
                ("charge", "default", {"order": UUID(int=3), "amount": Decimal("1.50")}),
                ("charge", "default", {"order": UUID(int=4)}),
                ("charge", "reports", {"order": UUID(int=2)}),
                ("charge", "orders", {"order": UUID(int=1)}),
            ]
        assert app.tasks.sent(app.engine) == []
        session.commit()
    assert len(app.tasks.sent(app.engine)) == 4
    assert [message.attempts for message in app.waiting()] == [0, 0]


def test_many_messages_are_no_chain(app: Application) -> None:
    with app.sessions() as session:
        app.recorder().options().send_many(session, [{"value": number} for number in range(120)])
        assert len(app.tasks.sent(session)) == 120
        assert app.tasks.drain(session) == 120
    assert app.calls == list(range(120))


def test_drain_runs_delayed_messages_and_those_that_tasks_send(each_database: Application) -> None:
    app = each_database
    write = app.writer()

    @app.task(queue="orders")
    def order(session: Session) -> None:
        message = qstore.current_message()
        assert message is not None
        app.calls.append((message.queue, message.group, message.attempt))
        write.options(delay=3600).send(session, "reminder")

    with app.sessions() as session:
        order.send(session)
        write.options(delay=60, unique="key").send(session, "first")
        assert app.tasks.drain(session) == 3
        assert (notes_in(session), app.tasks.sent(session)) == (["first", "reminder"], [])
        assert write.options(unique="key").send(session, "again").is_new
    assert app.calls == [("orders", "order", 1)]
    assert qstore.current_message() is None
    assert (app.notes(), app.tasks.sent(app.engine)) == ([], [])


def test_drain_works_with_sqlite_in_memory() -> None:
    app = Application(create_engine("sqlite://"), ManualClock())
    for metadata in (Own.metadata, app.base.metadata):
        metadata.create_all(app.engine)
    with app.sessions() as session:
        app.writer().options(unique="key").send(session, "a")
        session.commit()
        assert app.tasks.drain(session) == 1
        assert notes_in(session) == ["a"]
    assert app.notes() == []
    app.engine.dispose()


@pytest.mark.parametrize("is_joined", [False, True])
def test_commit_and_rollback_of_a_task_stay_inside_the_test(each_database: Application, is_joined: bool) -> None:
    app = each_database

    @app.task(atomic=True)
    def write(session: Session) -> None:
        session.add(Note(text="undone"))
        session.flush()
        session.rollback()
        session.add(Note(text="committed"))
        session.commit()
        session.add(Note(text="undone"))
        session.rollback()
        session.add(Note(text="left"))

    with app.engine.connect() as connection:
        if is_joined:
            connection.begin()
        with Session(connection if is_joined else app.engine) as session:
            write.send(session)
            session.add(Note(text="of the test"))
            app.tasks.drain(session)
            assert notes_in(session) == ["of the test", "committed", "left"]
    assert (app.notes(), app.waiting()) == ([], [])


@pytest.mark.parametrize("kind", ["atomic", "not atomic", "step"])
def test_the_session_stays_usable_after_a_task_has_swallowed_a_sql_error(each_database: Application, kind: str) -> None:
    app, aborts = each_database, each_database.engine.name == "postgresql"

    def swallow(session: Session) -> None:
        session.add(Note(text="of the task"))
        session.flush()
        with suppress(DBAPIError):
            session.execute(text("SELECT missing"))

    @app.task(atomic=kind == "atomic")
    def write(session: Session) -> None:
        if kind == "step":
            qstore.steps.run("swallow", swallow, session)
        else:
            swallow(session)

    with app.sessions.begin() as session:
        write.send(session)
        session.add(Note(text="of the test"))
        with pytest.raises(DBAPIError, match="aborted") if aborts else nullcontext():
            app.tasks.drain(session)
    expected = (["of the test"], 1) if aborts else (["of the test", "of the task"], 0)
    assert (app.notes(), len(app.waiting())) == expected


@pytest.mark.parametrize("atomic", [True, False])
def test_a_task_can_end_its_transaction_inside_a_block(each_app: Application, atomic: bool) -> None:
    @each_app.task(atomic=atomic)
    def write(session: Session, run: str) -> None:
        for number, begin in enumerate((session.begin, session.begin_nested)):
            for end in ("commit", "rollback"):
                with begin():
                    session.add(Note(text=f"{run} {end} {number}"))
                    getattr(session, end)()

    async def drain() -> list[str]:
        async with each_app.async_engine() as engine, AsyncSession(engine) as session, session.begin():
            await each_app.tasks.drain(session)
            return await session.run_sync(notes_in)

    write.send(each_app.engine, "worker")
    each_app.drain()
    write.send(each_app.engine, "test")
    expected = ["worker commit 0", "worker commit 1", "test commit 0", "test commit 1"]
    if each_app.is_async:
        assert asyncio.run(drain()) == expected
    else:
        with each_app.sessions.begin() as session:
            each_app.tasks.drain(session)
            assert notes_in(session) == expected


def test_the_objects_of_the_test_are_expired(app: Application) -> None:
    @app.task()
    def rename(session: Session) -> None:
        session.execute(update(Note).values(text="new"), execution_options={"synchronize_session": False})

    with app.sessions() as session:
        session.add(note := Note(text="old"))
        rename.send(session)
        app.tasks.drain(session)
        assert note.text == "new"


@each_kind
def test_drain_raises_the_first_exception_and_undoes_that_call(each_database: Application, queue: str) -> None:
    app = each_database
    broken = {"b"}

    @app.task(queue=queue)
    def write(session: Session, text: str) -> None:
        session.add(Note(text=text))
        session.flush()
        if text in broken:
            raise ZeroDivisionError

    with app.sessions() as session:
        write.options().send_many(session, [{"text": text} for text in "abc"])
        with pytest.raises(ZeroDivisionError):
            app.tasks.drain(session)
        assert notes_in(session) == ["a"]
        assert [each.arguments["text"] for each in app.tasks.sent(session)] == ["b", "c"]
        broken.clear()
        assert app.tasks.drain(session) == 2


def test_a_chain_may_have_100_sends(app: Application) -> None:
    @app.task()
    def again(session: Session, left: int) -> None:
        if left:
            again.send(session, left - 1)

    with app.sessions() as session:
        again.send(session, 99)
        assert app.tasks.drain(session) == 100
        again.send(session, 100)
        with pytest.raises(qstore.QstoreError, match="again"):
            app.tasks.drain(session)


def test_drain_raises_for_a_message_that_no_task_can_read(app: Application) -> None:
    app.put("default", kind="invented")
    with app.sessions() as session, pytest.raises(qstore.QstoreError, match="invented"):
        app.tasks.drain(session)


def test_with_an_async_session_sent_and_drain_are_awaited(each_database: Application) -> None:
    app = each_database
    record = app.recorder()

    @app.task(queue="orders")
    async def write(session: AsyncSession, text: str) -> None:
        session.add(Note(text=text))
        await record.send(session, text)
        await session.commit()
        assert qstore.current_message() is not None
        if text == "b":
            raise ZeroDivisionError

    async def test() -> None:
        async with app.async_engine() as engine, AsyncSession(engine) as session:
            await write.send(session, "a")
            assert await app.tasks.drain(session) == 2
            await write.send(session, "b")
            with pytest.raises(ZeroDivisionError):
                await app.tasks.drain(session)
            assert [each.arguments for each in await app.tasks.sent(session)] == [{"value": "b"}]
            assert await session.run_sync(notes_in) == ["a", "b"]

    asyncio.run(test())
    assert (app.calls, app.notes()) == (["a"], [])


def test_an_async_session_runs_the_tasks_of_both_kinds_of_worker(each_database: Application) -> None:
    app = each_database
    write = app.writer()

    @app.task(queue="reports", atomic=False)
    def workflow(session: Session) -> None:
        assert qstore.current_session() is session
        qstore.steps.run("write", write.send, session, "second")

    @app.task(queue="orders")
    async def ping(session: AsyncSession) -> None:
        await workflow.send(session)

    async def main() -> None:
        async with app.async_engine() as engine, AsyncSession(engine) as session:
            await write.send(session, "first")
            await ping.send(session)
            assert await app.tasks.drain(session) == 4
            assert await session.run_sync(notes_in) == ["first", "second"]

    asyncio.run(main())
