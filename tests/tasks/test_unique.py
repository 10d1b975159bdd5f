"""`unique=` and `unique_for=`."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest
from sqlalchemy import Engine, Pool, event
from sqlalchemy.orm import Session

import qstore
from tests.support import postgres
from tests.support.application import BOTH_KINDS, Application, Note, notes_in, refusing
from tests.support.backends import ManualClock
from tests.support.conditions import wait_until
from tests.tasks.kinds import mysql_in_ci
from tests.tasks.servers import is_blocked

pytestmark = pytest.mark.slow

each_kind = pytest.mark.parametrize("queue", BOTH_KINDS)


def test_the_waiting_message_keeps_its_arguments_and_its_time(each_app: Application) -> None:
    app = each_app
    record = app.recorder()
    first = record.options(unique="meter:7", delay=60).send(app.engine, "first")
    second = record.options(unique="meter:7").send(app.engine, "second")
    assert (first.is_new, second.is_new, second.id, second.queue) == (True, False, first.id, "default")
    assert app.drain() == 0
    app.clock.advance(60)
    app.drain()
    assert (app.calls, app.stored_keys()) == (["first"], [])


def test_a_key_belongs_to_one_task(app: Application) -> None:
    pairs = [("a", "b:c"), ("a:b", "c"), ("a", "c"), ("b", "c")]
    tasks = {name: app.recorder(name=name) for name in dict(pairs)}
    for period in (None, 60):
        for expected in (True, False):
            sent = [tasks[name].options(unique=key, unique_for=period).send(app.engine) for name, key in pairs]
            assert [each.is_new for each in sent] == [expected] * len(pairs)


def test_a_key_does_not_mistake_a_message_of_another_queue_for_its_own(app: Application) -> None:
    record = app.recorder()
    first = record.options(unique="key").send(app.engine, "deleted")
    app.queue("default").delete(first.id)
    assert record.options(queue="reports").send(app.engine, "other").id == first.id
    assert record.options(queue="reports", unique="key").send(app.engine, "needed").is_new


@mysql_in_ci("each_app")
def test_the_key_is_free_as_soon_as_the_handler_starts(each_app: Application) -> None:
    app = each_app

    @app.task()
    def again(left: int) -> None:
        if left:
            app.calls.extend(again.options(unique="key").send(app.engine, left - 1).is_new for _ in range(2))

    again.options(unique="key").send(app.engine, 1)
    assert app.drain() == 2
    assert app.calls == [True, False]


def test_a_retry_neither_holds_the_key_nor_frees_that_of_a_later_message(each_app: Application) -> None:
    app = each_app

    @app.task(retry_delay=10)
    def fail(session: Session) -> None:
        raise ConnectionError

    fail.options(unique="key").send(app.engine)
    app.drain()
    later = fail.options(unique="key", delay=600).send(app.engine)
    assert later.is_new
    app.clock.advance(10)
    app.drain()
    skipped = fail.options(unique="key").send(app.engine)
    assert (skipped.is_new, skipped.id) == (False, later.id)


def test_the_key_is_free_after_a_rollback_a_delete_and_a_purge(each_database: Application) -> None:
    app = each_database
    once = app.recorder().options(unique="key")
    with app.sessions() as session:
        assert [once.send(session).is_new for _ in range(2)] == [True, False]
    sent = once.send(app.engine)
    assert sent.is_new
    app.queue("default").delete(sent.id)
    assert once.send(app.engine).is_new
    app.queue("default").purge()
    assert once.send(app.engine).is_new


@contextmanager
def short_lock_timeout(app: Application) -> Iterator[None]:
    """Let the connections that are opened in the block wait only 20 ms for a lock, or on MySQL a second."""

    def shorten(connection: Any, _record: object) -> None:
        connection.cursor().execute("SET innodb_lock_wait_timeout = 1")

    if app.engine.name == "mysql":
        event.listen(Pool, "connect", shorten)
        try:
            yield
        finally:
            event.remove(Pool, "connect", shorten)
        return
    with postgres.connect(app.engine.url) as connection:
        connection.execute(f"ALTER DATABASE {app.engine.url.database} SET lock_timeout = 20".encode())
        try:
            yield
        finally:
            connection.execute(f"ALTER DATABASE {app.engine.url.database} RESET lock_timeout".encode())


def reader(app: Application, **options: Any) -> Any:
    @app.task(**options)
    def read(session: Session) -> None:
        app.calls.append(notes_in(session))

    return read.options(unique="key")


@mysql_in_ci("on_server")
def test_the_handler_sees_what_a_skipped_sender_has_written(on_server: Application) -> None:
    app = on_server
    read = reader(app)
    read.send(app.engine)
    with ThreadPoolExecutor() as threads, app.sessions() as session:
        session.add(Note(text="late"))
        assert not read.send(session).is_new
        draining = threads.submit(app.drain)
        wait_until(lambda: is_blocked(app.engine) or draining.done())
        session.commit()
        assert draining.result() == 1
    assert app.calls == [["late"]]


def test_a_message_is_postponed_if_the_wait_for_a_sender_times_out(on_server: Application) -> None:
    app = on_server
    read = reader(app, max_attempts=1)
    read.send(app.engine)
    with app.sessions() as session:
        session.add(Note(text="late"))
        assert not read.send(session).is_new
        with short_lock_timeout(app):
            assert app.drain() == 0
        assert [message.attempts for message in app.waiting()] == [0]
        session.commit()
    app.clock.advance(60)
    app.drain()
    assert app.calls == [["late"]]


@pytest.mark.parametrize("period", [None, 60])
@pytest.mark.parametrize("commits", [True, False])
def test_a_second_sender_waits_for_the_first(on_server: Application, period: int | None, commits: bool) -> None:
    app = on_server
    once = app.recorder().options(unique="key", unique_for=period)
    with ThreadPoolExecutor() as threads, app.sessions() as session:
        once.send(session)
        second = threads.submit(once.send, app.engine)
        wait_until(lambda: is_blocked(app.engine) or second.done())
        if commits:
            session.commit()
        session.rollback()
        assert second.result().is_new is not commits
    assert [message.id for message in app.waiting()] == [second.result().id]


@mysql_in_ci("each_database")
@each_kind
def test_unique_for_allows_one_message_in_its_period(each_database: Application, queue: str) -> None:
    app = each_database
    once = app.recorder(queue=queue).options(unique="receipt:17", unique_for=100)
    with app.sessions() as session:
        assert once.send(session, "rolled back").is_new
    first = once.send(app.engine, "first")
    assert app.drain() == 1
    app.clock.advance(99)
    skipped = once.send(app.engine, "skipped")
    assert (first.is_new, skipped.is_new, skipped.id, skipped.queue) == (True, False, first.id, queue)
    app.clock.advance(1)  # the skipped send has not lengthened the period
    deleted = once.send(app.engine, "deleted")
    assert deleted.is_new
    app.queue(queue).delete(deleted.id)
    assert not once.send(app.engine, "skipped").is_new
    assert app.calls == ["first"]


@pytest.mark.parametrize("period", [None, 60])
def test_a_refused_send_takes_no_key(each_database: Application, period: int | None) -> None:
    app = each_database
    once = app.recorder().options(unique="key", unique_for=period)
    with app.sessions.begin() as session:
        for refused in (object(), "x" * 2**21):
            with pytest.raises(qstore.InvalidInput):
                once.send(session, refused)
    assert app.stored_keys() == []
    assert once.send(app.engine).is_new


def test_later_sends_remove_expired_keys(each_database: Application) -> None:
    app = each_database
    record = app.recorder()
    record.options(unique="first", unique_for=60).send(app.engine)
    expired = set(app.stored_keys())
    assert expired
    app.clock.advance(61)
    for number in range(3000):  # about one write in 64 deletes expired keys
        record.options(unique=f"receipt:{number}", unique_for=60).send(app.engine)
        if expired.isdisjoint(app.stored_keys()):
            return
    pytest.fail("the expired key is still stored")


def test_a_period_goes_on_after_its_task_has_moved_to_another_queue(app: Application) -> None:
    first = app.recorder().options(unique="key", unique_for=60).send(app.engine)
    moved = app.next_release().recorder(queue="reports")
    assert moved.options(unique="key", unique_for=60).send(app.engine) == qstore.Sent("default", first.id, is_new=False)


def test_tasks_of_the_same_name_in_two_registries_do_not_share_keys(empty_engine: Engine) -> None:
    app = Application(empty_engine, ManualClock())
    other = qstore.Tasks(app.base, queues=["mails"], clock=app.tasks.clock)
    app.base.metadata.create_all(app.engine)
    record = app.recorder()
    for task in (record, other.task(record.function)):
        assert task.options(unique="key", unique_for=60).send(app.engine).is_new


def test_an_error_in_freeing_the_key_is_no_attempt(app: Application, caplog: pytest.LogCaptureFixture) -> None:
    app.recorder(max_attempts=1).options(unique="key").send(app.engine, "called")
    with refusing(app.engine, "DELETE", app.tasks.stores.KvEntry.__table__):
        assert app.drain() == 0
    assert "record" in caplog.text
    app.clock.advance(60)
    app.drain()
    assert app.calls == ["called"]
