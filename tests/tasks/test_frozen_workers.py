"""On a server, a worker that freezes in its own transaction holds back few calls, and not for long."""

import asyncio
from contextlib import closing, contextmanager, suppress

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import sessionmaker

from qstore import Limit
from qstore.backends.backend import limit_lock_waits
from qstore.backends.database import lock_waits
from qstore.backends.sql import Statement
from qstore.calls.limits import locks
from qstore.calls.limits.locks import LimitLocks
from qstore.errors import StoreBusy
from qstore.localqueue import LocalQueueRepository
from qstore.tasks.running import waking
from qstore.tasks.running.admission import Admission
from qstore.tasks.running.backlog import Backlog
from tests.support.conditions import wait_until
from tests.support.databases import empty_database, for_worker
from tests.support.marks import MYSQL, POSTGRESQL
from tests.tasks.defining import sleeper
from tests.tasks.kinds import SERVERS, mysql_in_ci
from tests.tasks.running import drain_after
from tests.tasks.servers import each_route, unpooled_engine

no_worker = pytest.mark.parametrize("on_server", SERVERS, indirect=True)
postgresql_setting = pytest.mark.parametrize("on_server", [POSTGRESQL], indirect=True)

SHOW = "SHOW idle_in_transaction_session_timeout"


@pytest.fixture
def app(on_server, monkeypatch):
    monkeypatch.setattr(locks, "WAIT", 0.02)
    monkeypatch.setattr(locks, "WARN_AFTER", 0)
    monkeypatch.setattr(locks, "NO_WAIT_FOR", 3600)
    monkeypatch.setattr(locks, "_timed_out_at", {})
    return on_server


@contextmanager
def locking_session(app):
    """Give a session whose locks end with the block. On MySQL, a rollback does not release the lock of a limit."""
    with app.sessions() as session:
        yield session
        if app.engine.name == "mysql":
            session.execute(text("DO release_all_locks()"))


def idle_timeouts(tx):
    """Return the setting in a transaction, after that has freed its locks, and after its end."""
    with tx.atomic():
        found = [*tx.rows(Statement(SHOW))]
        tx.free_locks()
        found += tx.rows(Statement(SHOW))
    return [value for (value,) in (*found, *tx.rows(Statement(SHOW)))]


@postgresql_setting
@pytest.mark.parametrize(
    ("driver", "options"), [("psycopg", {}), ("psycopg", {"prepare_threshold": 0}), ("psycopg2", {})]
)
def test_own_transactions_have_an_idle_timeout_unless_a_shorter_one_is_set(app, driver, options):
    for given, expected in {"0": "30s", "20s": "20s", "2min": "30s", "1d": "30s"}.items():
        arguments = {**options, "options": f"-c idle_in_transaction_session_timeout={given}"}
        engine = create_engine(app.engine.url.set(drivername=f"postgresql+{driver}"), connect_args=arguments)
        for _ in range(7):  # psycopg prepares a statement that has run five times
            assert app.tasks.repository(engine, "default")._database.write(idle_timeouts) == [expected, expected, given]
        engine.dispose()


@postgresql_setting
def test_asyncpg_opened_stores_and_ticks_have_the_idle_timeout_but_not_the_applications_session(app, tmp_path):
    async def with_asyncpg():
        async with app.async_engine() as engine:
            return await app.tasks.repository(engine, "default")._sync._database.write(idle_timeouts)

    assert asyncio.run(with_asyncpg()) == ["30s", "30s", "0"]
    with empty_database("postgresql", tmp_path) as empty, closing(LocalQueueRepository.open(empty.url)) as queue:
        assert queue._database.write(idle_timeouts) == ["30s", "30s", "0"]
    with app.sessions() as session:
        assert app.tasks.repository(session, "default")._database.write(idle_timeouts) == ["0"] * 3
        limit_lock_waits(session, 1, may_idle=True)
        assert session.scalar(text(SHOW)) == "0"
        limit_lock_waits(session, 1)
        assert session.scalar(text(SHOW)) == "30s"


@each_route
def test_the_server_frees_the_lock_of_a_frozen_worker(app, monkeypatch, route):
    monkeypatch.setattr(lock_waits, "IDLE_TIMEOUT", 1)

    def is_free():
        with suppress(StoreBusy), locking_session(app) as session:
            return LimitLocks(app.tasks.call_stores(session)).take("key")

    def freeze_once(stores):
        if not app.calls:
            app.calls.append(LimitLocks(stores).take("key"))
            wait_until(is_free)

    with route(app.engine.url) as url, suppress(DBAPIError):
        engine = unpooled_engine(url)
        if engine.name == "mysql":  # only the engine of a worker has the timeout
            app.tasks.worker(sessionmaker(for_worker(engine))).drain()
        app.tasks.call_stores(engine).transaction(freeze_once)
    assert app.calls == [True]


@mysql_in_ci("on_server")
@pytest.mark.timing
@pytest.mark.parametrize("limit", [Limit(at_once=1), Limit(rate=100, period=1)])
def test_a_locked_limit_holds_back_only_its_own_calls_and_keeps_their_order(app, caplog, limit, monkeypatch):
    limited, other = (app.recorder(name=name, limit=limit) for name in ("limited", "other"))
    limited.send_many(app.engine, [{"value": value} for value in range(4)])
    other.send(app.engine, "other")
    with locking_session(app) as frozen:
        LimitLocks(app.tasks.call_stores(frozen)).take(limited.task_limits[0].prefix)
        if app.engine.name == "postgresql":
            assert frozen.scalar(text("SHOW lock_timeout")) != "20ms"
        app.drain(concurrency=1)
        assert app.calls == ["other"]
    monkeypatch.setattr(locks, "WAIT", 60)  # the worker's own threads must not look frozen to each other
    app.drain(concurrency=1)
    assert app.calls == ["other", 0, 1, 2, 3]
    assert caplog.text.count("has locked their limit") == 1


def test_a_call_that_resumes_does_not_wait_for_the_lock_of_a_rate_limit(app):
    flow = sleeper(app)
    flow.send(app.engine, 0)
    app.drain()
    with locking_session(app) as frozen:
        LimitLocks(app.tasks.call_stores(frozen)).take(flow.task_limits[0].prefix)
        assert drain_after(app, 11) == [0]
    assert locks._timed_out_at == {}


@pytest.mark.parametrize("on_server", [POSTGRESQL], indirect=True)  # on MySQL, the wait ends without an error
def test_a_lock_timeout_in_a_poll_holds_back_neither_the_sweep_nor_ticks(app, monkeypatch):
    monkeypatch.setattr(waking, "wake_due", lambda stores, _: stores.transaction(lambda it: LimitLocks(it).take("key")))
    monkeypatch.setattr(waking.Waker, "sweep", lambda *_, **__: app.calls.append("sweep"))
    monkeypatch.setattr("qstore.tasks.running.waking.DueTicks.send", lambda *_: app.calls.append("ticks") or 0)
    with locking_session(app) as frozen:
        LimitLocks(app.tasks.call_stores(frozen)).take("key")
        waking.Waker(app.tasks)(app.engine)
    assert app.calls == ["sweep", "ticks"]


@no_worker
def test_the_log_names_a_lost_connection_plainly(app, monkeypatch, caplog):
    def fail(*_):
        raise DBAPIError("SELECT something", None, OSError("closed"))

    monkeypatch.setattr(Admission, "enter", fail)
    monkeypatch.setattr(waking.Waker, "__call__", fail)
    app.recorder(limit=Limit(at_once=1)).send(app.engine)
    with app.running():
        wait_until(lambda: "is postponed" in caplog.text and "parked calls failed" in caplog.text)
    assert "the store has failed before its task 'record' began: closed" in caplog.text
    assert "SELECT something" not in caplog.text
    assert "periodic function" not in caplog.text


@pytest.mark.parametrize("on_server", [POSTGRESQL, MYSQL], indirect=True)
def test_one_worker_at_a_time_parks_the_backlog_of_a_queue(app, monkeypatch):
    record = app.recorder(limit=Limit(rate=1, period=3600))
    parkings = []
    monkeypatch.setattr(Backlog, "_park_batches", lambda *_, **__: parkings.append(True))

    def take_turn(session):
        return LimitLocks(app.tasks.call_stores(session)).try_take("parking default")

    with locking_session(app) as other_worker:
        assert take_turn(other_worker)
        record.send_many(app.engine, [{}] * 3)
        app.drain()
        assert app.rows_of_waiting()["parked"] == 2
        assert parkings == []

    record.send(app.engine)
    with app.running():
        wait_until(lambda: app.rows_of_waiting()["parked"] == 3)
        assert parkings == [True]
        with locking_session(app) as other_worker:
            wait_until(lambda: take_turn(other_worker))
