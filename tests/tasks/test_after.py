"""Calls that start after other calls."""

import time

import pytest
from sqlalchemy.orm import Session

import qstore
from qstore.calls.dependencies import Dependencies
from qstore.calls.polling import Polls
from qstore.calls.readiness import readiness
from qstore.tasks.running.waking import wake_due
from tests.support.application import Note, no_statements, notes_in
from tests.support.conditions import wait_until
from tests.tasks.kinds import mysql_in_ci

pytestmark = pytest.mark.slow


@mysql_in_ci("each_app")
def test_a_call_starts_after_those_of_all_queues_and_sees_their_rows(each_app):
    app, write = each_app, each_app.writer()

    @app.task(queue="reports")
    def publish(session: Session) -> None:
        app.calls.append(sorted(notes_in(session)))

    with app.sessions.begin() as session:
        calls = [write.options(delay=60).send(session, "a"), write.options(queue="orders").send(session, "b").ref]
        calls += write.send_many(session, [{"text": "c"}])
        sent = publish.options(after=calls).send(session)
    assert app.drain() == 2
    status = app.tasks.status(app.engine, sent)
    assert (status.state, status.waits_for) == ("queued", f"the call {calls[0].ref}, one of 3")
    app.queue("reports").release(sent.id)
    assert (app.drain(), app.tasks.retry_all(app.engine, task=publish)) == (0, 0)

    app.clock.advance(60)
    with app.running():
        wait_until(lambda: app.calls)

    assert (app.calls, app.rows_of_waiting()) == ([["a", "b", "c"]], {})


def test_after_takes_a_single_call_or_ref(app):
    record = app.recorder()
    first = record.options(delay=60).send(app.engine, 1)
    second = record.options(after=first).send(app.engine, 2)
    record.options(after=second.ref).send(app.engine, 3)
    assert app.drain() == 0

    app.clock.advance(60)

    assert (app.drain(), app.calls) == (3, [1, 2, 3])


@pytest.mark.parametrize("ending", ["cancel", "expire", "delete", "purge"])
def test_a_call_that_has_gone_cancels_its_waiter_and_starts_its_cleanup(each_database, ending):
    app, record = each_database, each_database.recorder()
    first = record.options(delay=60, expires=1).send(app.engine, "first")
    second = record.options(queue="reports", after=[first]).send(app.engine, "second")
    record.options(queue="reports", after=first, despite_dead=True).send(app.engine, "cleanup")
    queue = app.tasks.stores.localqueue(app.engine, name="default", clock=app.tasks.clock)
    assert app.drain() == 0

    {
        "cancel": lambda: app.tasks.cancel(app.engine, first),
        "expire": lambda: app.clock.advance(62),
        "delete": lambda: queue.delete(first.id),
        "purge": queue.purge,
    }[ending]()
    app.drain()

    assert app.calls == ["cleanup"]
    assert app.tasks.status(app.engine, second).state == "cancelled"


def test_an_empty_list_old_calls_and_the_call_itself_hold_back_nothing(each_database):
    app, record = each_database, each_database.recorder()
    old = record.send(app.engine, 0)
    app.drain()
    for number, calls in enumerate([[], [old], [f"default:{old.id + 3}", f"default:{old.id + 99}"]], 1):
        record.options(after=calls).send(app.engine, number)

    assert (app.drain(), sorted(app.calls)) == (3, [0, 1, 2, 3])


@pytest.mark.parametrize("queue", ["default", "orders"])
def test_a_dead_letter_holds_a_call_back_unless_despite_dead(each_database, queue):
    app, record = each_database, each_database.recorder()
    failing = app.task(name="failing", queue=queue, max_attempts=1)(lambda: 1 / len(app.calls)).send(app.engine)
    record.options(after=[failing]).send(app.engine, "strict")
    record.options(after=[failing], despite_dead=True).send(app.engine, "despite")
    app.drain()
    assert app.calls == ["despite"]

    app.queue(queue).redrive()

    assert (app.drain(), app.calls) == (2, ["despite", "strict"])


def test_the_delay_and_the_deadline_of_a_waiting_call_hold(each_database):
    app, record = each_database, each_database.recorder()
    quick, slow = record.send(app.engine, "quick"), record.options(delay=600).send(app.engine, "slow")
    record.options(after=[quick], delay=60).send(app.engine, "delayed")
    expiring = record.options(after=[slow], expires=30).send(app.engine, "expiring")
    assert app.drain() == 1

    app.clock.advance(61)
    app.drain()

    assert (app.calls, app.tasks.status(app.engine, expiring).state) == (["quick", "delayed"], "expired")


def test_a_retry_ends_the_delay_of_a_call_whose_dependencies_have_ended(each_app):
    app, record = each_app, each_app.recorder()
    second = record.options(after=record.send(app.engine, "first"), delay=3600).send(app.engine, "second")
    assert app.drain() == 1

    assert app.tasks.retry_all(app.engine, task=record) == 0
    assert app.tasks.retry(app.engine, second)

    assert (app.drain(), app.calls) == (1, ["first", "second"])


def test_a_dependency_that_is_cancelled_during_the_check_cancels_a_strict_call(app, monkeypatch):
    record, pending = app.recorder(), Dependencies._pending
    first = record.options(delay=3600).send(app.engine, "first")
    second = record.options(after=first).send(app.engine, "second")
    app.queue("default").make_due([second.id])

    def after_cancelling(self, *args):
        app.tasks.cancel(app.engine, first)
        return pending(self, *args)

    monkeypatch.setattr(Dependencies, "_pending", after_cancelling)
    [call] = (stores := app.tasks.call_stores(app.engine)).calls("default", [second.id])

    assert readiness(stores, call).state == "cancelled"


@pytest.mark.parametrize("removal", ["cancel", "delete"])
def test_the_list_goes_with_its_call(each_database, removal):
    app, record = each_database, each_database.recorder()
    sent = record.options(after=[record.options(delay=60).send(app.engine)]).send(app.engine)
    assert app.rows_of_waiting() == {"parked": 1}

    if removal == "cancel":
        app.tasks.cancel(app.engine, sent)
    else:
        app.queue("default").delete(sent.id)
        app.drain()

    assert app.rows_of_waiting() == {}


def test_a_long_list_is_read_in_parts(each_database):
    app, record = each_database, each_database.recorder()
    first = record.options(queue="reports", delay=60).send(app.engine, "first")
    record.options(after=[first, *(f"reports:{first.id + each}" for each in range(1, 12_000))]).send(app.engine, "last")
    assert app.drain() == 0
    app.clock.advance(60)

    assert (app.drain(), app.calls) == (2, ["first", "last"])


@no_statements
@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"after": [], "queue": "orders"}, "ordered"),
        ({"after": [], "unique": "key"}, "only one of"),
        ({"after": 1}, "a list of calls"),
        ({"after": "41"}, "expected QUEUE:ID.* found '41'"),
        ({"after": ["default:1", "default-2"]}, "expected QUEUE:ID.* found 'default-2'"),
        ({"after": [1]}, "ref"),
        ({"after": ["other:1"]}, "calls of the queues"),
        ({"after": ("default:1" for _ in range(100_001))}, "at most 100,000"),
        ({"despite_dead": True}, "add after="),
    ],
)
def test_after_is_checked(app, options, text):
    with pytest.raises(qstore.InvalidInput, match=text):
        app.recorder().options(**options)


def test_drain_obeys_after(each_database):
    app, record = each_database, each_database.recorder()
    app.task(name="failing", max_attempts=1)(lambda: Note(unknown=1))
    dead = app.tasks["failing"].send(app.engine)
    app.drain()
    with app.sessions() as session:
        record.options(after=[record.options(queue="orders").send(session, "first")]).send(session, "second")
        record.options(after=[dead]).send(session, "never")

        assert (app.tasks.drain(session), app.calls) == (2, ["first", "second"])
        assert [each.arguments for each in app.tasks.sent(session)] == [{"value": "never"}]


@mysql_in_ci("on_server")
def test_a_second_waker_that_comes_late_does_not_keep_the_row_of_a_woken_call(on_server):
    app, record = on_server, on_server.recorder()
    with app.engine.connect() as connection:
        if getattr(connection.dialect, "is_mariadb", False):
            pytest.skip("MariaDB runs the locking subquery despite its CASE. A real waker holds that lock only for ms")
    first = record.options(delay=60).send(app.engine, "first")
    record.options(after=first, despite_cancelled=True).send(app.engine, "second")
    app.tasks.cancel(app.engine, first)
    stores = app.tasks.call_stores(app.engine)
    found = Polls(stores).poll()
    assert wake_due(stores, found).queues == {"default"}

    with app.sessions.begin() as late:
        assert wake_due(app.tasks.call_stores(late), found).queues == set()
        assert app.drain() == 1

    assert (app.calls, app.rows_of_waiting()) == (["second"], {})


@pytest.mark.timing
def test_the_queues_of_a_draining_worker_poll_for_parked_calls_in_turn(app, monkeypatch):
    """On PostgreSQL, polls that overlap can all skip a call, so that `drain` ends without it."""
    polling, counts = [], set()

    def slow_poll(_waker, _engine):
        polling.append(True)
        time.sleep(0.1)
        counts.add(len(polling))
        polling.pop()
        return False

    monkeypatch.setattr("qstore.tasks.running.waking.Waker.poll", slow_poll)
    app.recorder()
    app.drain()

    assert counts == {1}


def test_a_deletion_through_the_repository_of_the_tasks_cancels_the_waiting_call(app):
    record = app.recorder()
    first = record.options(delay=60).send(app.engine, "first")
    second = record.options(after=first).send(app.engine, "second")
    assert app.tasks.repository(app.engine, "default").delete(first.id)
    app.drain()
    assert app.tasks.status(app.engine, second).state == "cancelled"
    assert app.calls == []
