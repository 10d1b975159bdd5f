"""A task that has not used a session is acked in a batch. Otherwise, its ack is one more statement in its session."""

import threading
from collections import Counter
from contextvars import ContextVar
from time import monotonic
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from qstore import AsyncWorker, StoreBusy, Worker  # noqa: F401  a later import would keep the patched `INTERVAL`
from qstore.worker.processor import MessageProcessor
from qstore.worker.store.acks import Acks
from qstore.worker.store.queue import Queue
from tests.support.application import BOTH_KINDS, Note
from tests.support.conditions import wait_until
from tests.tasks.kinds import not_on_mysql

pytestmark = pytest.mark.slow


@pytest.fixture
def batches(monkeypatch):
    """The size of each batch of acks."""
    sizes, ack, ack_many = [], Queue.ack, Queue.ack_many
    monkeypatch.setattr("qstore.worker.dispatching.claiming.BATCH_TIME", 1000)
    monkeypatch.setattr("qstore.worker.background.renewal.INTERVAL", 1000)

    def one(queue, message):
        ack(queue, message)
        sizes.append(1)

    def many(queue, messages):
        ack_many(queue, messages)
        sizes.append(len(messages))

    monkeypatch.setattr(Queue, "ack", one)
    monkeypatch.setattr(Queue, "ack_many", many)
    return sizes


def successes(app):
    with app.engine.connect() as connection:
        return connection.scalar(text("SELECT count(*) FROM qstore_activity_attempts WHERE outcome = 'succeeded'"))


@pytest.mark.parametrize("has_parameter", [False, True])
def test_tasks_that_use_no_session_are_acked_and_recorded_together(each_app, batches, has_parameter):
    def ignore(session: Session, value: int) -> None:
        pass

    task, before = each_app.task()(ignore) if has_parameter else each_app.recorder(), successes(each_app)
    task.send_many(each_app.engine, [{"value": number} for number in range(20)])
    assert (each_app.drain(), batches, each_app.waiting()) == (20, [20], [])
    assert successes(each_app) == before + 20


def test_a_scoped_session_joins_the_ack_only_if_the_task_has_touched_it(app, batches):
    scoped = scoped_session(app.sessions)

    @app.task()
    def perhaps_write(number: int) -> None:
        if number == 3:
            scoped.add(Note(text="three"))

    perhaps_write.send_many(app.engine, [{"number": number} for number in range(10)])
    assert app.tasks.worker(scoped).drain() == 10
    single = [1] if app.engine.name != "postgresql" else []  # PostgreSQL has `ack_and_record` for it
    assert (batches, app.notes(), app.waiting()) == ([*single, 9], ["three"], [])


def test_on_event_gets_each_success_after_its_ack_in_the_context_of_its_task(each_app, batches):
    started, seen = ContextVar("started"), []

    def on_event(event):
        if event.name == "started":
            started.set(event.message.id)
        else:
            seen.append((event.name, started.get() == event.message.id, list(batches)))

    each_app.recorder().send_many(each_app.engine, [{}] * 5)
    assert each_app.drain(on_event=on_event) == 5
    assert seen == [("succeeded", True, [5])] * 5


def test_a_finished_task_is_acked_and_reported_while_the_next_one_of_its_thread_runs(each_app, monkeypatch):
    monkeypatch.setattr("qstore.worker.dispatching.claiming.BATCH_TIME", 1000)
    events = Counter()

    @each_app.task(max_attempts=2)
    def wait(for_first: bool) -> None:
        if for_first:
            wait_until(lambda: events["succeeded"] and len(each_app.waiting()) == 1)

    wait.send_many(each_app.engine, [{"for_first": False}, {"for_first": True}])
    assert each_app.drain(on_event=lambda event: events.update([event.name])) == 2
    assert events == {"started": 2, "succeeded": 2}


@pytest.mark.parametrize("queue", BOTH_KINDS)
@pytest.mark.parametrize("max_attempts", [1, 12])
def test_only_the_ack_is_repeated(each_app, monkeypatch, queue, max_attempts):
    refusals, ack = [StoreBusy("locked")] * 5, Queue.ack

    def ack_at_last(queue, message):
        if refusals:
            raise refusals.pop()
        ack(queue, message)

    monkeypatch.setattr(Queue, "ack", ack_at_last)
    monkeypatch.setattr("qstore.worker.store.acks.RETRY_PAUSE", 0)
    each_app.recorder(queue=queue, max_attempts=max_attempts).send(each_app.engine, "mail")
    assert each_app.drain() == 1
    assert (each_app.calls, refusals, each_app.waiting(queue), each_app.reasons(queue)) == (["mail"], [], [], [])


def test_a_message_that_another_worker_has_taken_does_not_hold_up_its_batch(app, batches):
    events = Counter()

    @app.task()
    def lose(is_lost: bool) -> None:
        if is_lost:
            app.queue("default").release(sent[1].id)
            app.queue("default").receive()

    sent = lose.send_many(app.engine, [{"is_lost": number == 1} for number in range(3)])
    assert app.drain(on_event=lambda event: events.update([event.name])) == 2
    assert (events["lost"], [each.id for each in app.waiting()]) == (1, [sent[1].id])


@pytest.mark.parametrize("loses_message", [False, True])
def test_commit_listeners_run_after_each_task_and_their_rows_commit_with_the_ack(each_app, loses_message):
    pending, commits = [], []

    @each_app.task()
    def remember(text: str) -> None:
        pending.extend(text.split())
        if loses_message and text:
            each_app.queue("default").delete(sent[0].id)

    def write(session):
        session.add_all(Note(text=pending.pop()) for _ in range(len(pending)))

    def count(_session):
        commits.append(None)

    sent = remember.send_many(each_app.engine, [{"text": "row"}, {"text": ""}])
    event.listen(Session, "before_commit", write)
    event.listen(Session, "after_commit", count)
    try:
        assert each_app.drain() == 2 - loses_message
    finally:
        event.remove(Session, "before_commit", write)
        event.remove(Session, "after_commit", count)
    assert (each_app.notes(), len(commits), each_app.waiting()) == (
        ["row"] * (not loses_message),
        2 - loses_message,
        [],
    )


def test_tasks_without_a_session_need_no_transactions_and_no_pool_of_the_application(each_database):
    level = "READ COMMITTED" if each_database.engine.name == "mysql" else "AUTOCOMMIT"  # there, workers refuse others
    engine = create_engine(each_database.engine.url, isolation_level=level, pool_size=1, max_overflow=0)
    worker = each_database.tasks.worker(sessionmaker(engine), concurrency=4, queues=["default"])
    taken, lock = list[Any](), threading.Lock()

    @each_database.task(max_attempts=1)
    def exhaust_pool() -> None:
        with lock:
            taken.append(None if taken else engine.connect())

    exhaust_pool.send_many(each_database.engine, [{}] * 8)
    assert (worker.drain(), len(taken), each_database.reasons()) == (8, 8, [])
    taken[0].close()
    engine.dispose()


@not_on_mysql("on_server", "a statement cannot both delete and insert")
@pytest.mark.parametrize("queue", BOTH_KINDS)
def test_the_ack_of_a_task_with_a_session_and_its_history_are_one_statement(on_server, queue):
    statements, before = [], successes(on_server)

    @on_server.task(queue=queue)
    def write(session: Session, text: str) -> None:
        session.add(Note(text=text))
        statements.clear()
        event.listen(session.connection(), "before_cursor_execute", lambda *it: statements.append(it[2]))

    write.send_many(on_server.engine, [{"text": "a"}, {"text": "b"}])
    assert on_server.drain() == 2
    [_, ack] = [each for each in statements if "pg_locks" not in each and "pg_notify" not in each]
    assert "DELETE" in ack
    assert (successes(on_server), on_server.notes()) == (before + 2, ["a", "b"])


def test_a_built_in_method_can_listen_to_commits(app):
    app.recorder().send(app.engine, "ran")
    commits = []
    event.listen(app.sessions, "after_commit", commits.append)
    assert (app.drain(), app.calls, len(commits)) == (1, ["ran"], 1)


@not_on_mysql("on_server", "a statement cannot both delete and insert")
def test_one_statement_acks_and_records_a_call_without_a_session(on_server):
    app, statements = on_server, []

    def note(_connection, _cursor, statement, *_):
        statements.append(statement)

    app.recorder().send(app.engine)
    event.listen(Engine, "before_cursor_execute", note)
    try:
        assert app.drain(queues=["default"]) == 1
    finally:
        event.remove(Engine, "before_cursor_execute", note)

    [ack] = [number for number, each in enumerate(statements) if "INSERT" in each and "activity_attempts" in each]
    assert "DELETE FROM" in statements[ack]
    assert successes(app) == 1


def test_the_wait_for_an_ack_does_not_shrink_the_prefetch(on_server, monkeypatch):
    """Otherwise, the threads of tasks that commit would claim their calls one by one."""
    app = on_server
    slow_ack = 1000
    waits = []
    processors = []
    send = Acks.send
    handle = MessageProcessor.handle

    def send_slowly(acks):
        send(acks)
        waits.append(slow_ack)

    def note_and_handle(processor, deliveries):
        processors.append(processor)
        handle(processor, deliveries)

    @app.task()
    def commit(session: Session) -> None:
        session.add(Note(text="stored"))
        session.commit()

    monkeypatch.setattr("qstore.worker.processor.time", SimpleNamespace(monotonic=lambda: monotonic() + sum(waits)))
    monkeypatch.setattr(Acks, "send", send_slowly)
    monkeypatch.setattr(MessageProcessor, "handle", note_and_handle)
    commit.send(app.engine)
    assert app.drain(queues=["default"]) == 1
    assert waits == [slow_ack]
    assert processors[0].usual_duration < slow_ack / 2


def test_a_locked_history_holds_up_no_ack(on_server, caplog):
    app = on_server

    @app.task()
    def lock() -> None:
        mode = "WRITE" if app.engine.name == "mysql" else ""
        other.execute(text(f"LOCK TABLE qstore_activity_attempts {mode}"))

    lock.send(app.engine)
    with app.engine.connect() as other, app.running(queues=["default"]):
        wait_until(lambda: not app.waiting())
        other.invalidate()  # on MySQL, the lock would outlast a rollback
    assert "cannot record an attempt" in caplog.text


@not_on_mysql("on_server", "a trigger cannot skip a row")
def test_a_trigger_that_skips_the_history_fails_no_task(on_server):
    app = on_server
    with app.engine.begin() as connection:
        connection.exec_driver_sql(
            "CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'"
        )
        trigger = "CREATE TRIGGER skip BEFORE INSERT ON qstore_activity_attempts FOR EACH ROW EXECUTE FUNCTION skip()"
        connection.exec_driver_sql(trigger)
    try:
        app.writer().send(app.engine, "a")
        app.recorder().send(app.engine, "b")
        assert app.drain() == 2
    finally:
        with app.engine.begin() as connection:
            connection.exec_driver_sql("DROP FUNCTION skip CASCADE")
    assert (app.notes(), app.calls, app.reasons(), successes(app)) == (["a"], ["b"], [], 0)
