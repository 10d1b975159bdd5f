"""No table grows without a bound: what a finished call leaves behind ends with its retention."""

from contextlib import suppress
from types import SimpleNamespace

import pytest
from sqlalchemy import create_engine, func, select
from sqlalchemy.orm import Session, sessionmaker

import qstore
from qstore import steps
from qstore.calls import origins
from tests.support.application import message, only_sqlite
from tests.tasks.kinds import not_on_mysql

pytestmark = pytest.mark.slow


DAY = 86400


def rows_of(app):
    """Count the rows of each table that has any, except those that a new store has too."""
    with app.engine.connect() as connection:
        tables = [table for table in app.base.metadata.sorted_tables if not table.name.endswith("_meta")]
        counts = {table.name: connection.scalar(select(func.count()).select_from(table)) for table in tables}
    return {name: count for name, count in counts.items() if count}


def keys_of(app):
    with app.sessions() as session:
        return sorted(session.scalars(select(app.tasks.stores.KvEntry.key)))


def use_all_features(app):
    limits = [qstore.Limit(at_once=1), qstore.Limit(rate=100, period=60, name="rate")]
    record = app.recorder(keep_result=60, limit=limits)

    @app.task(atomic=False, retry_delay=0)
    def flow(session: Session) -> None:
        child = steps.options(undo=steps.cancel_calls).run("send", lambda: record.send(session))
        steps.wait_for("child", child)
        with suppress(ZeroDivisionError):
            steps.options(max_attempts=2, retry_delay=0).run("fail", lambda: 1 / 0)
        steps.sleep("nap", 5)
        steps.wait("go", "go", timeout=DAY)
        message().report_progress(1)

    @app.task(max_attempts=1)
    def fail(session: Session) -> None:
        record.send(app.engine if app.engine.name != "sqlite" else session)
        raise ValueError

    @app.task()
    def fan_out(session: Session) -> None:
        first = record.send_many(session, [{}, {}])
        record.options(after=first).send(session)
        record.options(queue="orders", group="ada").send_on_commit(session)
        record.options(unique="once", unique_for=3600).send(session)
        record.options(unique="latest", replace=True, delay=1, max_delay=2).send(session)
        record.options(delay=1, expires=1).send(session)

    fan_out.send(app.engine)
    _, cancelled, dead = flow.send(app.engine), flow.send(app.engine), fail.send(app.engine)
    record.options(after=cancelled).send(app.engine)
    record.schedule(app.engine, "report", every=60)
    app.tasks.signal(app.engine, "unheard", 1)
    app.drain()
    for call in (cancelled, dead):
        app.tasks.cancel(app.engine, call)
    app.tasks.signal(app.engine, "go", 1)
    record.unschedule(app.engine, "report")
    for _ in range(2):
        app.clock.advance(10)
        app.drain()
    assert {call.state for call in app.tasks.find(app.engine)} == {"succeeded", "cancelled", "expired"}


def test_after_all_retentions_only_the_last_worker_is_left(app, monkeypatch):
    # On a server, only some of the empty claims delete the rows of empty groups.
    monkeypatch.setattr("qstore.transport.mysql.groups.TIDY_CHANCE", 1)
    monkeypatch.setattr("qstore.transport.postgresql.tidy.random", SimpleNamespace(random=lambda: 0.1))
    use_all_features(app)
    assert keys_of(app)

    app.clock.advance(367 * DAY)  # a signal that no call receives stays for a year
    app.drain()

    assert keys_of(app) == ["qstore:cancelled-ids:default:0"]
    left = rows_of(app)
    assert left.pop("qstore_localkv_kv") == 1
    assert left.pop("qstore_activity_workers") == 1
    assert left.pop("qstore_activity_totals") == 3  # the present backlog of each queue
    assert left == {}


@pytest.mark.parametrize("history", [0, 60])
def test_origins_end_with_the_history(app, history, monkeypatch):
    monkeypatch.setattr(origins, "BATCH", 3)
    record = app.recorder()

    @app.task()
    def parent(session: Session) -> None:
        record.send(session)
        record.options(queue="orders").send(session)

    parent.send_many(app.engine, [{}, {}])
    app.drain(history=history)
    if history:
        assert len([key for key in keys_of(app) if key.startswith("qstore:sent")]) == 8
        app.clock.advance(history + 1)
    for _ in range(2):  # each run goes on where the previous one has stopped
        app.drain(history=history)

    assert keys_of(app) == []


@pytest.mark.parametrize("queue", ["default", "orders"])
def test_an_unfinished_or_dead_call_keeps_its_origins(app, queue):
    record = app.recorder()

    @app.task(atomic=False, queue=queue)
    def child(dies: bool) -> None:
        steps.run("send", lambda: record.send(app.engine))
        if dies:
            raise qstore.Reject("no")
        steps.sleep("nap", 100 * DAY)

    @app.task()
    def parent(session: Session) -> None:
        child.send_many(session, [{"dies": True}, {"dies": False}])

    ref = parent.send(app.engine).ref
    app.drain()
    app.clock.advance(60 * DAY)
    app.drain()

    calls, reader = app.tasks.find(app.engine), app.tasks.calls_on(app.engine)
    assert sorted(call.state for call in calls) == ["dead", "queued"]
    for call in calls:
        assert reader.sent_by(call.ref) == (ref, None)
        assert [each.step for each in reader.sent_calls(call.ref)] == ["send"]
    assert reader.sent_calls(ref) == []


@not_on_mysql("on_server", "a worker's sessions have no snapshot")
def test_a_worker_deletes_expired_keys_also_under_serializable(on_server):
    app = on_server
    engine = create_engine(app.engine.url, isolation_level="SERIALIZABLE")
    with Session(engine) as session, session.begin():
        app.tasks.localkv(session).put_many({f"code:{number}": b"" for number in range(2500)}, ttl=60)
        app.tasks.localkv(session).put("live", b"", ttl=DAY)
    app.clock.advance(61)

    app.tasks.worker(sessionmaker(engine), queues=["default"]).drain()
    engine.dispose()

    assert keys_of(app) == ["live"]


@only_sqlite
def test_a_worker_with_a_clock_leaves_the_keys_of_the_application_alone(app):
    """The application can have written them with another clock."""
    app.tasks.localkv(app.engine).put_many({"code": b"", "qstore:code": b""}, ttl=60)
    app.clock.advance(61)

    app.drain()

    assert keys_of(app) == ["code"]
