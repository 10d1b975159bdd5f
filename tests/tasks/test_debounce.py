"""`max_delay=`: each send moves the waiting call to a later time."""

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy.orm import Session

import qstore
from qstore.tasks.sending.deduplication import KEY_LIFETIME
from tests.support.application import Application, no_statements
from tests.tasks.running import in_session

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive_if(each_app="async postgresql")]

DEBOUNCE: dict[str, Any] = {"unique": "key", "replace": True, "delay": 10, "max_delay": 100}
PLAIN = {"max_delay": None}


def send(app: Application, task: Any, value: object, **options: Any) -> qstore.Sent:
    """Send a debounced call. In an async application, this uses an async driver."""
    sent: list[qstore.Sent] = []

    def work(session: Session) -> None:
        sent.append(task.options(**DEBOUNCE | options).send(session, value))
        session.commit()

    in_session(app, work)
    return sent[0]


def assert_runs_in(app: Application, seconds: float, *values: object) -> None:
    app.clock.advance(seconds - 0.5)
    assert app.drain() == 0
    app.clock.advance(1)
    app.drain()
    assert app.calls == list(values)


def test_each_send_moves_the_call_which_keeps_its_ref(each_app: Application) -> None:
    app, record = each_app, each_app.recorder()
    first = send(app, record, 0)
    for number in (1, 2, 3):
        app.clock.advance(8)
        assert send(app, record, number) == qstore.Sent("default", first.id, is_new=False)
    assert_runs_in(app, 10, 3)
    assert app.stored_keys() == []


def test_a_call_moves_to_at_most_max_delay_after_its_first_send(each_app: Application) -> None:
    app, record = each_app, each_app.recorder()
    for number in range(3):
        send(app, record, number, max_delay=timedelta(seconds=25))
        app.clock.advance(8)
    assert_runs_in(app, 1, 2)
    assert send(app, record, 3, max_delay=25).is_new
    app.clock.advance(8)
    send(app, record, 4, max_delay=25)
    assert_runs_in(app, 10, 2, 4)


def test_no_call_moves_to_an_earlier_time(each_app: Application) -> None:
    app, record = each_app, each_app.recorder()
    send(app, record, "old", delay=500, **PLAIN)
    send(app, record, "new")
    assert_runs_in(app, 500, "new")


@pytest.mark.parametrize("age", [10, 11])
def test_a_due_call_stays_due(each_app: Application, age: int) -> None:
    app, record = each_app, each_app.recorder()
    send(app, record, "old")
    app.clock.advance(age)
    assert not send(app, record, "new").is_new
    app.drain()
    assert app.calls == ["new"]


@pytest.mark.parametrize(("late", "state"), [(4, "succeeded"), (6, "expired")])
def test_the_deadline_moves_with_the_call(each_app: Application, late: int, state: str) -> None:
    app, record = each_app, each_app.recorder(expires=5)
    call = send(app, record, "old")
    app.clock.advance(8)
    send(app, record, "new")
    app.clock.advance(10 + late)
    app.drain()
    assert [(each.ref, each.state) for each in app.tasks.find(app.engine)] == [(call.ref, state)]


def test_a_call_with_after_waits_for_the_moved_call(each_app: Application) -> None:
    app, record = each_app, each_app.recorder()
    record.options(after=send(app, record, "old")).send(app.engine, "afterwards")
    app.clock.advance(8)
    send(app, record, "new")
    assert_runs_in(app, 10, "new", "afterwards")


@pytest.mark.parametrize(("expires", "calls"), [(15, ["new"]), (5, [])])
def test_a_call_that_a_limit_has_parked_counts_as_due(each_app: Application, expires: int, calls: list[str]) -> None:
    app, record = each_app, each_app.recorder(limit=qstore.Limit(rate=1, period=20))
    record.send(app.engine, "uses the rate")
    assert app.drain() == 1
    send(app, record, "old")
    app.clock.advance(11)
    assert app.drain() == 0
    assert not send(app, record, "new", delay=90, expires=expires).is_new
    app.clock.advance(10)
    app.drain()
    assert app.calls == ["uses the rate", *calls]


def test_the_key_lasts_as_long_as_the_call_moves(each_database: Application) -> None:
    app, record = each_database, each_database.recorder()
    for number in range(4):
        assert send(app, record, number, delay=KEY_LIFETIME, max_delay=9 * KEY_LIFETIME).is_new == (number == 0)
        app.clock.advance(KEY_LIFETIME - 1)


def test_a_call_in_an_ordered_queue_gives_way_to_a_delayed_one(each_database: Application) -> None:
    app, record = each_database, each_database.recorder()
    send(app, record, "old", queue="orders", delay=None, **PLAIN)
    assert send(app, record, "new").is_new
    assert_runs_in(app, 10, "new")


@pytest.mark.exhaustive_if(each_app="async postgresql", is_waiting=False)
@pytest.mark.parametrize(
    ("is_waiting", "first", "second", "due_in"),
    [
        (False, {}, {"delay": 30}, 30),
        (False, {"delay": 30}, {}, 30),
        (False, PLAIN, {"delay": 30}, 30),
        (False, {}, {"delay": 30, **PLAIN}, 10),
        (True, {}, {}, 10),
        (True, {"delay": 30, **PLAIN}, {}, 10),
        (True, {}, {"delay": 30, **PLAIN}, 10),
        (True, {}, {"delay": 30, "max_delay": 30}, 22),
    ],
)
def test_a_repeated_key_in_one_commit_acts_like_separate_sends(
    each_app: Application, is_waiting: bool, first: dict[str, Any], second: dict[str, Any], due_in: int
) -> None:
    app, record = each_app, each_app.recorder(expires=1)
    if is_waiting:
        send(app, record, "old")

    def work(session: Session) -> None:
        record.options(**DEBOUNCE | first).send_on_commit(session, "first")
        record.options(**DEBOUNCE | second).send_on_commit(session, "second")
        app.clock.advance(8)
        session.commit()

    in_session(app, work)
    assert_runs_in(app, due_in, "second")


def test_tasks_drain_runs_a_debounced_call_once_and_at_once(each_database: Application) -> None:
    app, record = each_database, each_database.recorder(expires=5)
    with app.sessions() as session:
        for number in range(3):
            record.options(**DEBOUNCE).send(session, number)
            app.clock.advance(8)
        record.options(**DEBOUNCE).send_on_commit(session, "last")
        assert len(app.tasks.sent(session)) == 1
        assert app.tasks.drain(session) == 1
    assert app.calls == ["last"]


def test_workers_pass_a_call_whose_old_time_comes_before_the_sender_commits(on_server: Application) -> None:
    app, record = on_server, on_server.recorder()
    send(app, record, "old")
    app.clock.advance(8)
    with ThreadPoolExecutor() as threads, app.sessions.begin() as session:
        record.options(**DEBOUNCE).send(session, "new")
        app.clock.advance(4)
        assert threads.submit(app.queue("default").receive).result(30) == []
    assert_runs_in(app, 6, "new")


@no_statements
@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"unique": None, "replace": False}, "max_delay.*together with unique=, replace=True and delay="),
        ({"replace": False}, "max_delay.*together with"),
        ({"delay": None}, "max_delay.*together with"),
        ({"delay": None, "at": datetime(2030, 1, 1, tzinfo=UTC)}, "max_delay.*together with"),
        ({"max_delay": 9}, r"max_delay.*at least delay \(10 s\), found 9 s"),
        ({"max_delay": "long"}, "max_delay"),
        ({"max_delay": float("nan")}, "max_delay"),
        ({"queue": "orders"}, "is ordered"),
        ({"after": "default:1"}, "only one of after and unique"),
    ],
)
def test_wrong_options_are_refused(app: Application, options: dict[str, Any], error: str) -> None:
    with pytest.raises(qstore.InvalidInput, match=error):
        app.recorder().options(**DEBOUNCE | options)
