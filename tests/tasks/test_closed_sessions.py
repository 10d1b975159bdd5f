"""A warning names the calls that a closed session drops, unless the application knows why."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module

import pytest
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session

from qstore.backends.forgotten_commits import NOT_SENT, SEND_LOST
from tests.support.application import Application, Note
from tests.tasks.running import in_session

pytestmark = pytest.mark.slow

Warned = Callable[[], list[str]]


@pytest.fixture
def warned(caplog: pytest.LogCaptureFixture) -> Warned:
    """Returns the tasks that each warning names."""
    return lambda: [
        each.message.split(" calls of ")[1].split(".")[0] for each in caplog.records if each.msg == NOT_SENT
    ]


def test_one_warning_names_each_task_also_inside_open_savepoints(each_app: Application, warned: Warned) -> None:
    first, undone, second = (each_app.recorder(name=name) for name in ("first", "undone", "second"))

    def work(session: Session) -> None:
        first.send_on_commit(session)
        first.send_on_commit(session)
        savepoint = session.begin_nested()
        session.begin_nested()
        undone.send_on_commit(session)
        savepoint.rollback()
        session.begin_nested()
        second.send_on_commit(session)

    in_session(each_app, work)
    assert (warned(), each_app.waiting()) == (["first, second"], [])


def test_removing_a_scoped_session_warns(app: Application, warned: Warned) -> None:
    record, scoped = app.recorder(), scoped_session(app.sessions)
    record.send_on_commit(scoped)
    scoped.remove()

    async def request() -> None:
        async with app.async_engine() as engine:
            scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
            record.send_on_commit(scoped)
            await scoped.remove()

    asyncio.run(request())
    assert warned() == ["record", "record"]


def test_a_commit_or_a_rollback_is_no_reason_to_warn(each_app: Application, warned: Warned) -> None:
    send, forgotten = each_app.recorder().send_on_commit, each_app.recorder(name="forgotten")

    def work(session: Session) -> None:
        for end in (session.commit, session.rollback):
            send(session)
            session.begin_nested()
            send(session)
            end()
            session.close()
        send(session)
        session.add_all([Note(text="twice"), Note(text="twice")])
        with suppress(IntegrityError):
            session.flush()
        session.close()
        send(session)
        session.rollback()
        forgotten.send_on_commit(session)

    in_session(each_app, work)
    assert warned() == ["forgotten"]


def test_an_exception_is_no_reason_to_warn(each_app: Application, warned: Warned) -> None:
    record = each_app.recorder()

    def work(session: Session) -> None:
        record.send_on_commit(session)
        raise ConnectionError

    with pytest.raises(ConnectionError):
        in_session(each_app, work)
    assert warned() == []


def test_a_test_that_has_seen_the_calls_gets_no_warning(app: Application, warned: Warned) -> None:
    with app.sessions() as session:
        app.recorder().send_on_commit(session)
        assert len(app.tasks.sent(session)) == 1
    assert warned() == []


def test_the_abort_of_zope_counts_as_a_rollback(app: Application, warned: Warned) -> None:
    manager = import_module("transaction").TransactionManager(explicit=True)
    with app.sessions() as session:
        import_module("zope.sqlalchemy").register(session, transaction_manager=manager)
        manager.begin()
        app.recorder(name="aborted").send_on_commit(session)
        manager.abort()
        manager.begin()
        app.recorder(name="closed").send_on_commit(session)
        session.close()
        manager.abort()
    assert warned() == ["closed"]


@pytest.mark.parametrize("atomic", [True, False])
def test_a_task_is_warned_only_if_its_close_drops_calls(each_app: Application, warned: Warned, atomic: bool) -> None:
    app = each_app
    lost, closed = app.recorder(name="lost"), app.recorder(name="closed")

    @app.task(atomic=atomic, max_attempts=1)
    def work(session: Session, fails: bool) -> None:
        if fails:
            lost.send_on_commit(session, "lost")
            raise ConnectionError
        closed.send_on_commit(session, "closed")
        session.close()

    work.send_many(app.engine, [{"fails": True}, {"fails": False}])
    app.drain()
    assert (warned(), app.calls) == ([] if atomic else ["closed"], [])
    assert ("uncommitted changes" in str(app.reasons())) == atomic


def test_a_session_that_is_closed_in_an_error_handler_warns(app, caplog):
    alert = app.recorder()
    try:
        int("no number")
    except ValueError:
        with app.sessions() as session:
            alert.send_on_commit(session)

    assert "has not sent its calls of record" in caplog.text


@pytest.fixture
def lost(caplog, monkeypatch):
    monkeypatch.setattr("qstore.backends.forgotten_commits._warned_tasks", set())
    return lambda: [each.args[0] for each in caplog.records if each.msg == SEND_LOST]


def test_a_lost_send_is_logged_once_for_each_task(each_app, lost):
    kept, one, many, undone = (each_app.recorder(name=name) for name in ("kept", "one", "many", "undone"))

    def work(session):
        kept.send(session)
        session.commit()
        with session.begin_nested():
            one.send(session)
        many.send_many(session, [{}, {}])
        savepoint = session.begin_nested()
        with session.begin_nested():
            undone.send(session)
        savepoint.rollback()

    in_session(each_app, work)
    in_session(each_app, work)
    assert lost() == ["one", "many"]


def test_a_send_that_is_dropped_for_a_reason_is_no_lost_send(app, lost):
    record = app.recorder()
    for end in (Session.rollback, app.tasks.sent, app.tasks.drain, lambda _: 1 / 0):
        with suppress(ZeroDivisionError), app.sessions() as session:
            record.send(session)
            end(session)
    assert lost() == []


def test_a_send_that_the_owner_of_the_connection_commits_is_no_lost_send(app, lost):
    with app.engine.begin() as connection, Session(connection) as session:
        app.recorder().send(session)
    assert len(app.waiting()) == 1
    assert lost() == []


def test_a_send_with_autocommit_is_no_lost_send(app, lost):
    with Session(app.engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        app.recorder().send(session)
    assert (len(app.waiting()), lost()) == (1, [])


@pytest.mark.parametrize("method", ["send", "send_on_commit"])
def test_a_logger_that_a_migration_has_disabled_still_warns(app, caplog, monkeypatch, method):
    monkeypatch.setattr(logging.getLogger("qstore"), "disabled", True)  # as `fileConfig` does
    monkeypatch.setattr("qstore.backends.forgotten_commits._warned_tasks", set())
    with app.sessions() as session:
        getattr(app.recorder(), method)(session)
    assert [record.msg for record in caplog.records] == [SEND_LOST if method == "send" else NOT_SENT]


@pytest.mark.usefixtures("lost")
@pytest.mark.parametrize("method", ["send", "send_on_commit"])
def test_the_warning_names_the_line_of_the_send(each_app, caplog, method):
    send = getattr(each_app.recorder(), method)

    def work(session):
        send(session)

    in_session(each_app, work)
    assert f"at {__file__}:{work.__code__.co_firstlineno + 1}" in caplog.text


@pytest.mark.usefixtures("lost")
def test_the_warning_names_the_line_of_an_awaited_send(app, caplog):
    async def request():
        async with app.async_engine() as engine, async_sessionmaker(engine)() as session:
            await app.recorder().send(session)

    asyncio.run(request())
    assert f"at {__file__}:{request.__code__.co_firstlineno + 2}" in caplog.text
