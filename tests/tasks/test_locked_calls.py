"""On a server, claims, wake-ups and ticks go past the calls that an open transaction has locked."""

from types import SimpleNamespace

import pytest

from qstore import Limit
from qstore.calls import polling
from qstore.calls.parking import Parked
from qstore.queues.internals import internals
from qstore.tasks import lock_timeout
from qstore.tasks.schedules.in_code import Ticker
from tests.support.application import BOTH_KINDS
from tests.tasks.kinds import SERVERS, mysql_in_ci

each_kind = pytest.mark.parametrize("queue", BOTH_KINDS)
no_worker = pytest.mark.parametrize("on_server", SERVERS, indirect=True)


@pytest.fixture
def app(on_server, monkeypatch):
    monkeypatch.setattr(lock_timeout, "WAIT", 0.02)
    return on_server


def recorder(app, queue, **options):
    """Register a task whose calls do not wait for each other in a group."""
    return app.recorder(queue=queue, **({"group": "value"} if queue == "orders" else {}), **options)


@pytest.mark.parametrize("commits", [True, False])
def test_open_cancel_holds_back_only_the_later_calls_of_its_group(app, commits):
    record = app.recorder(queue="orders")
    sent = [record.options(group="a").send(app.engine, value) for value in (1, 2, 3)]
    with app.sessions() as session:
        app.tasks.cancel(session, sent[1])
        app.drain()
        record.options(group="b").send(app.engine, "other")
        app.drain()
        assert app.calls == [1, "other"]
        if commits:
            session.commit()
    app.drain()
    assert app.calls[2:] == ([3] if commits else [2, 3])


@no_worker
@pytest.mark.parametrize("min_priority", [0, 2])
def test_claim_skips_any_number_of_locked_first_messages(app, min_priority):
    queue = app.tasks.stores.transport(app.engine, name="orders", event_type=dict)
    *locked, free = queue.publish_many((str(group), {}, 3) for group in range(120))
    table = app.tasks.stores.queue("orders").Message.__table__
    with app.engine.begin() as connection:
        if app.engine.name == "postgresql":  # this ends a claim's wait
            connection.exec_driver_sql("SET LOCAL idle_in_transaction_session_timeout = '20s'")
        connection.execute(table.select().where(table.c.seq.in_(locked)).with_for_update())
        assert queue.claim("worker", min_priority=min_priority).seq == free
        assert queue.claim_many("worker", 5, min_priority=min_priority) == []
    assert queue.claim("worker", min_priority=min_priority).seq == locked[0]


@mysql_in_ci("on_server")
@each_kind
def test_locked_call_leaves_its_turn_under_a_limit_to_the_next(app, queue):
    record = recorder(app, queue, limit=Limit(rate=1, period=100))
    sent = [record.send(app.engine, value) for value in "abc"]
    app.drain()
    with app.sessions() as session:
        app.tasks.cancel(session, sent[1])
        app.clock.advance(101)
        app.drain()
        assert app.calls == ["a", "c"]
    app.clock.advance(101)
    app.drain()
    assert app.calls == ["a", "c", "b"]


@no_worker
def test_locked_calls_do_not_fill_the_poll_of_dependencies(app):
    record = app.recorder()
    first = record.send(app.engine)
    dependent = record.options(after=[first])
    dependent.send_many(app.engine, [{}] * polling.BATCH)
    locked = [each.id for each in app.queue("default").peek(limit=1000)][1:]
    free = dependent.send(app.engine)
    app.queue("default").delete(first.id)
    parked = Parked(app.tasks.call_stores(app.engine))
    with app.sessions() as session:
        internals(app.tasks.repository(session, "default")).lock(locked)
        [found] = polling.Polls(app.tasks.call_stores(app.engine)).poll().dependency_ended
        assert found.id == free.id
        assert not parked.wake([found._replace(id=locked[0])])
        assert parked.is_asleep("default", locked[0])


@each_kind
def test_call_with_a_locked_key_uses_up_no_rate(app, queue):
    record = recorder(app, queue, limit=Limit(rate=1, period=100), max_attempts=1)
    record.options(unique="key").send(app.engine, "locked")
    record.send(app.engine, "other")
    with app.sessions() as session:
        record.options(unique="key").send(session, "locked")
        app.drain()
        assert app.calls == ["other"]
    app.clock.advance(101)
    app.drain()
    assert app.calls == ["other", "locked"]


@pytest.mark.parametrize("ending", ["expired", "dead"])
def test_call_ends_while_its_key_is_locked(app, ending):
    once = app.recorder(max_attempts=1, expires=10 if ending == "expired" else None).options(unique="key")
    once.send(app.engine)
    with app.sessions() as session:
        assert not once.send(session).is_new
        if ending == "dead":
            app.queue("default").receive(1)  # a worker that crashes
        app.clock.advance(1000)
        app.drain()
        assert (app.waiting(), app.calls, len(app.reasons())) == ([], [], int(ending == "dead"))
        session.commit()
    assert once.send(app.engine).is_new


@no_worker
def test_tick_with_a_locked_group_is_logged_once_and_holds_back_no_other(app, monkeypatch, caplog):
    monkeypatch.setattr(lock_timeout, "time", SimpleNamespace(monotonic=app.clock))
    record = recorder(app, "orders")
    for name in ("locked", "free"):
        app.tasks.schedule(record, name=name, every=20, arguments={"value": name})
    tick = Ticker(app.tasks.schedules, "orders")
    tick(app.engine)
    with app.sessions() as session:
        record.send(session, "locked")
        for warnings in (0, 0, 1, 1):
            app.clock.advance(20)
            tick(app.engine)
            assert len(app.waiting("orders")) == 1
            assert caplog.text.count("schedule locked has waited") == warnings
    tick(app.engine)
    app.drain()
    assert app.calls == ["free", "locked"]
