"""`send_on_commit`."""

import asyncio
from contextlib import suppress
from importlib import import_module
from typing import Any

import pytest
from sqlalchemy import event
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session

import qstore
from qstore.backends import commit_writes
from tests.support.application import Application, Note
from tests.tasks.running import in_session

pytestmark = pytest.mark.slow


def values(app: Application, queue: str = "default") -> list[Any]:
    return [each.payload["data"]["value"] for each in app.waiting(queue)]


def statements_of(session: Session) -> list[Any]:
    found: list[Any] = []
    event.listen(session.get_bind(), "before_cursor_execute", lambda *args: found.append(args[2:4]))
    return found


def test_the_commit_writes_the_calls_in_order_with_few_statements(each_app: Application) -> None:
    app = each_app
    record = app.recorder()

    def work(session: Session) -> None:
        statements = statements_of(session)
        for number in range(60):
            assert record.send_on_commit(session, number) is None
            record.options(queue="orders", group=str(number % 2)).send_on_commit(session, value=number)
        assert statements == []
        session.commit()
        assert 0 < len(statements) < 15
        session.commit()

    in_session(app, work)
    assert values(app) == values(app, "orders") == list(range(60))


def test_it_takes_each_kind_of_session(each_database: Application) -> None:
    app = each_database
    record, scoped = app.recorder(), scoped_session(app.sessions)
    record.send_on_commit(scoped, 0)
    scoped.commit()

    async def send() -> None:
        async with app.async_engine() as engine:
            sessions = async_sessionmaker(engine)
            for number, session in enumerate([sessions(), async_scoped_session(sessions, asyncio.current_task)], 1):
                record.send_on_commit(session, number)
                await session.commit()  # type: ignore[attr-defined]  # the two kinds of session share no base class

    asyncio.run(send())
    assert values(app) == [0, 1, 2]
    for wrong in (app.engine, app.sessions, 17):
        with pytest.raises(qstore.InvalidType, match="use send"):
            record.send_on_commit(wrong)


def test_the_arguments_are_checked_and_encoded_at_once(app: Application) -> None:
    record, changing = app.recorder(), [1]
    with app.sessions.begin() as session:
        for refused in (object(), "x" * 2**21):
            with pytest.raises(qstore.InvalidInput):
                record.send_on_commit(session, refused)
        with pytest.raises(qstore.InvalidInput, match="group"):
            app.recorder(name="ordered", queue="orders", group="value").send_on_commit(session, "")
        record.options(headers={"list": changing}).send_on_commit(session, changing)
        changing.append(2)
    assert [each.payload for each in app.waiting()] == [
        {"kind": "record", "data": {"value": [1]}, "headers": {"list": [1]}}
    ]


def test_a_call_that_replace_moves_goes_to_the_end_of_its_new_group(each_app: Application) -> None:
    record = each_app.recorder()

    def work(session: Session) -> None:
        record.options(queue="orders", group="a", unique="key").send_on_commit(session, "old")
        record.options(queue="orders", group="b").send_on_commit(session, "first")
        record.options(queue="orders", group="b", unique="key", replace=True).send_on_commit(session, "second")
        session.commit()

    in_session(each_app, work)
    each_app.drain()
    assert each_app.calls == ["first", "second"]


def test_the_options_apply_at_the_commit(each_app: Application) -> None:
    app = each_app
    record = app.recorder()
    record.options(unique="waiting").send(app.engine, "old")

    def work(session: Session) -> None:
        record.options(delay=60).send_on_commit(session, "delayed")
        for number in (1, 2):
            record.options(unique="z").send_on_commit(session, f"first {number}")
            record.send_on_commit(session, f"plain {number}")
            record.options(unique="y", replace=True).send_on_commit(session, f"last {number}")
            record.options(unique="x", unique_for=999).send_on_commit(session, f"once {number}")
        record.options(unique="waiting").send_on_commit(session, "skipped")
        record.options(unique="waiting", replace=True).send_on_commit(session, "new")
        app.clock.advance(100)
        session.commit()

    in_session(app, work)
    app.drain()
    assert app.calls == ["new", "first 1", "plain 1", "last 2", "once 1", "plain 2"]
    app.clock.advance(60)
    assert app.drain() == 1


def test_keys_and_queues_are_locked_in_one_order(each_database: Application) -> None:
    app = each_database
    record = app.recorder()
    with app.sessions.begin() as session:
        statements = statements_of(session)
        for key, queue in (("second", "reports"), ("first", "orders")):
            record.options(unique=key, queue=queue).send_on_commit(session)
    log = str(statements)
    places = [log.index(each) for each in ("record:first", "record:second", "orders_", "reports_")]
    assert places == sorted(places)


def test_rollbacks_drop_the_calls_that_were_made_inside(each_app: Application) -> None:
    app = each_app
    send = app.recorder().send_on_commit

    def work(session: Session) -> None:
        for end in (session.rollback, session.close):
            send(session, "dropped")
            end()
            session.commit()
        send(session, "before")
        session.add(Note(text="twice"))
        with suppress(IntegrityError), session.begin_nested():
            with session.begin_nested():
                send(session, "dropped with the outer savepoint")
            session.add(Note(text="twice"))
        with session.begin_nested():
            send(session, "inside")
        assert commit_writes.has_pending(session)
        session.commit()

    in_session(app, work)
    assert values(app) == ["before", "inside"]


@pytest.mark.parametrize("savepoints", [1, 2])
def test_a_commit_with_open_savepoints_writes_the_calls(each_app: Application, savepoints: int) -> None:
    app = each_app
    send = app.recorder().send_on_commit

    def work(session: Session) -> None:
        for commit in (lambda root: root.commit(), lambda _: session.commit()):
            root = session.begin()
            send(session, "outside")
            for _ in range(savepoints):
                session.begin_nested()
            send(session, "inside")
            commit(root)

    in_session(app, work)
    assert values(app) == ["outside", "inside"] * 2


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("name", ["before_flush", "after_flush", "before_commit"])
def test_listeners_can_send(each_app: Application, name: str, is_late: bool) -> None:
    app = each_app
    send = app.recorder().send_on_commit

    def listener(session: Session, *_: object) -> None:
        for note in session.new:
            for _number in range(20):
                send(session, note.text)

    def work(session: Session) -> None:
        statements = statements_of(session)
        if is_late:
            session.begin()
        event.listen(session, name, listener)
        session.add(Note(text="new"))
        session.commit()
        assert is_late or len(statements) < 10

    in_session(app, work)
    assert values(app) == ["new"] * 20


def test_after_commit_only_other_binds_can_send(each_database: Application) -> None:
    app = each_database
    record = app.recorder()

    def listener(session: Session) -> None:
        for send in (record.send, record.send_on_commit):
            with pytest.raises(qstore.InvalidInput, match="before_commit"):
                send(session, "refused")
        record.send(app.engine, "sent")

    event.listen(app.sessions, "after_commit", listener)
    with app.sessions.begin() as session:
        session.add(Note(text="new"))
    assert values(app) == ["sent"]


def test_zope_commits_a_session_that_has_only_calls(each_database: Application) -> None:
    app = each_database
    send, manager = app.recorder().send_on_commit, import_module("transaction").TransactionManager(explicit=True)
    with app.sessions() as session:
        import_module("zope.sqlalchemy").register(session, transaction_manager=manager)
        for value, end in (("aborted", manager.abort), ("committed", manager.commit)):
            manager.begin()
            send(session, value)
            end()
    assert values(app) == ["committed"]


def test_calls_that_were_written_early_survive_the_rollback_of_a_later_savepoint(each_database: Application) -> None:
    app = each_database
    send = app.recorder().send_on_commit
    with app.sessions.begin() as session:
        send(session, "once")
        session.add(Note(text="begins the transaction"))
        for end in ("rollback", "commit"):
            savepoint = session.begin_nested()
            commit_writes.write_pending(session)
            getattr(savepoint, end)()
    assert values(app) == ["once"]


def test_in_an_atomic_task_the_calls_share_the_fate_of_its_rows(each_app: Application) -> None:
    app = each_app
    send = app.recorder(queue="orders").send_on_commit

    @app.task(max_attempts=1, atomic=True)
    def work(session: Session, fails: bool) -> None:
        for value, end in (("committed", session.commit), ("dropped", session.rollback), ("left", session.flush)):
            session.add(Note(text=value))
            send(session, value)
            end()
        app.calls.append(app.tasks.repository(session, "orders").peek())
        if fails:
            raise ConnectionError

    work.send_many(app.engine, [{"fails": True}, {"fails": False}])
    app.drain(queues=["default"])
    assert values(app, "orders") == app.notes() == ["committed", "left"]
    assert app.calls == [[], []]


def test_a_task_that_only_sends_is_committed(each_app: Application) -> None:
    app = each_app
    record = app.recorder()

    @app.task()
    def work(session: Session) -> None:
        record.send_on_commit(session, "sent")

    work.send(app.engine)
    app.drain()
    assert app.calls == ["sent"]


def test_sent_and_drain_see_the_calls_without_a_commit(each_database: Application) -> None:
    app = each_database
    record = app.recorder()

    @app.task()
    def work(session: Session) -> None:
        record.send_on_commit(session, "dropped")
        session.rollback()
        record.send_on_commit(session, "sent")

    with app.sessions() as session:
        work.send_on_commit(session)
        assert [each.name for each in app.tasks.sent(session)] == ["work"]
        work.send_on_commit(session)
        assert app.tasks.drain(session) == 4
    assert (app.calls, app.waiting()) == (["sent"] * 2, [])
