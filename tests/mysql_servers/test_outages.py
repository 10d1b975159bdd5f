"""Workers whose server restarts, refuses writes, closes idle sessions or stops answering.

Other tests use the same server, so each outage reaches only the sessions of one worker.
"""

import asyncio
import threading
from concurrent.futures import Future
from contextlib import closing, contextmanager, nullcontext
from itertools import takewhile
from typing import Any

import pytest
from sqlalchemy import Column, Integer, MetaData, NullPool, String, Table, create_engine, event, insert, select, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

import qstore
from qstore.backends.database.error_kinds import mysql_code
from tests.support import mysql
from tests.support.conditions import PATIENCE, wait_until
from tests.support.databases import for_worker
from tests.support.marks import exhaustive
from tests.support.mysql_proxy import MySQLProxy

pytestmark = [pytest.mark.mysql, pytest.mark.slow]

KINDS: dict[str, Any] = {"plain": {}, "ordered": {"queue": "ordered"}, "not atomic": {"atomic": False}}
EFFECTS = Table("effects", MetaData(), Column("id", Integer, primary_key=True), Column("name", String(50)))


def new_tasks(metadata):
    return qstore.Tasks(metadata, queues=["plain"], ordered_queues=["ordered"])


class Application:
    """Has a task of each kind. Only its worker connects through the proxy."""

    def __init__(self, url, driver):
        self.engine = create_engine(url, pool_pre_ping=True)
        self.proxy = MySQLProxy(mysql.with_driver(url, driver))
        self.is_async = driver in ("asyncmy", "aiomysql")
        self.setting = None
        """The setting for each new session of the worker."""
        self._in_next_call = []
        self.sent = []
        self.attempts = []
        self.ticks = 0
        self.tasks = new_tasks(MetaData())

        def write(session: Session, name: str) -> None:
            self.attempts.append(name)
            session.execute(insert(EFFECTS).values(name=name))
            if self._in_next_call:
                self._in_next_call.pop()(session)

        async def write_async(session: AsyncSession, name: str) -> None:
            await session.run_sync(write, name)

        for kind, options in KINDS.items():
            register = self.tasks.task(name=kind, retry_delay=0.1, max_attempts=None, **options)
            register(write_async if self.is_async else write)

    def send(self, kind):
        self.sent.append(f"{kind} {len(self.sent)}")
        self.tasks[kind].send(self.engine, self.sent[-1])

    def run_in_call(self, function, kind="ordered"):
        """Send a call whose first attempt passes its session to a function, after it has written its row."""
        has_sent = threading.Event()  # the function can kill the session that sends
        self._in_next_call.append(lambda session: has_sent.wait(PATIENCE) and function(session))
        self.send(kind)
        has_sent.set()

    def effects(self):
        with self.engine.connect() as connection:
            return sorted(connection.scalars(select(EFFECTS.c.name)))

    def check_that_it_works(self):
        """New and earlier calls take effect once, and the schedule ticks."""
        for kind in KINDS:
            self.send(kind)
        wait_until(lambda: self._ended.done() or set(self.effects()) == set(self.sent))
        ticks = self.ticks
        wait_until(lambda: self._ended.done() or self.ticks >= ticks + 2)
        assert not self._ended.done()
        assert self.effects() == sorted(self.sent)

    @contextmanager
    def working(self, *, every=0.3, visibility=3, pool_pre_ping=False):
        @self.tasks.task(every=every)
        def tick() -> None:
            self.ticks += 1

        create = create_async_engine if self.is_async else create_engine
        engine: Any = create(self.proxy.url, pool_pre_ping=pool_pre_ping)
        event.listen(engine.pool, "connect", self._set_up_session)
        sessions: Any = (async_sessionmaker if self.is_async else sessionmaker)(for_worker(engine))
        worker = self.tasks.worker(sessions, visibility=visibility, grace=5)
        self._ended = Future[None]()
        threading.Thread(target=self._run, args=(worker, engine), daemon=True).start()
        try:
            yield
        finally:
            worker.stop()
            self._ended.result(PATIENCE)

    def _run(self, worker, engine):
        async def run_async():
            await worker.run()
            await engine.dispose()

        try:
            if self.is_async:
                asyncio.run(run_async())
            else:
                worker.run()
                engine.dispose()
            self._ended.set_result(None)
        except Exception as error:  # noqa: BLE001  the test raises it
            self._ended.set_exception(error)

    def _set_up_session(self, connection, _entry):
        if setting := self.setting:
            with closing(connection.cursor()) as cursor:
                cursor.execute(f"SET SESSION {setting}")


@pytest.fixture(scope="module")
def url():
    with mysql.temporary(mysql.empty_database()) as url:
        metadata = MetaData()
        new_tasks(metadata)
        EFFECTS.to_metadata(metadata)
        metadata.create_all(create_engine(url, poolclass=NullPool))
        yield url


@pytest.fixture(params=["pymysql", "asyncmy", exhaustive("aiomysql"), exhaustive("mariadbconnector")])
def app(request, url):
    mysql.end_sessions(url)
    mysql.empty_tables(url)
    app = Application(url, request.param)
    yield app
    app.proxy.close()
    app.engine.dispose()


@pytest.fixture
def impatient(monkeypatch):
    for name, value in {"RESPONSE_TIMEOUT": 1.5, "CHECK_AFTER": 0.5, "INTERVAL": 0.1}.items():
        monkeypatch.setattr(f"qstore.worker.background.failover.{name}", value)


@pytest.mark.exhaustive_if(app="pymysql", new_connections="close")
@pytest.mark.exhaustive_if(app="asyncmy", new_connections="ignore")
@pytest.mark.parametrize("new_connections", ["close", "ignore"], ids=["restart", "no greeting"])
def test_a_worker_goes_on_after_its_server_was_away(app, url, new_connections, monkeypatch):
    def go_away(_session):
        app.proxy.new_connections = new_connections
        mysql.end_sessions(url)

    monkeypatch.setattr("qstore.backends.mysql.lost_connections.CONNECT_TIMEOUT", 1)
    with app.working():
        app.check_that_it_works()
        app.run_in_call(go_away)
        wait_until(lambda: app.proxy.turned_away >= 8)
        app.proxy.new_connections = "forward"
        app.check_that_it_works()


def test_a_worker_goes_on_after_a_read_only_spell(app, url, caplog):
    """The sessions of the spell stay read-only, like those on a replica, so the worker has to connect again."""
    with app.working():
        app.check_that_it_works()
        app.setting = "TRANSACTION READ ONLY"
        mysql.end_sessions(url)
        for kind in KINDS:
            app.send(kind)
        wait_until(lambda: "read-only" in caplog.text)
        app.setting = None
        app.check_that_it_works()


@pytest.mark.timing
def test_no_attempt_is_lost_on_a_connection_that_wait_timeout_has_closed(app, url):
    sessions = []

    def limit_idling(session):
        session.execute(text("SET wait_timeout = 1"))
        sessions.append(session.scalar(text("SELECT connection_id()")))

    with app.working(every=86_400, visibility=60):  # ticks could keep the connection busy
        app.run_in_call(limit_idling)
        wait_until(app.effects)
        wait_until(lambda: not mysql.rows(url, "SELECT 1 FROM information_schema.processlist WHERE id = %s", *sessions))
        for kind in KINDS:
            app.send(kind)
        wait_until(lambda: app.effects() == sorted(app.sent))
    assert sorted(app.attempts) == sorted(app.sent)


@pytest.mark.timing
@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("pool_pre_ping", [False, exhaustive(True)])
@pytest.mark.parametrize("waits_in", ["task", exhaustive("ack")])
def test_a_worker_goes_on_after_its_server_has_fallen_silent(app, url, waits_in, pool_pre_ping):
    """As after a failover, new connections reach a server that does not have the worker's sessions."""

    def fall_silent(session):
        app.proxy.silence()
        mysql.end_sessions(url)
        if waits_in == "task":
            session.execute(text("SELECT 1"))

    with app.working(pool_pre_ping=pool_pre_ping):
        app.check_that_it_works()
        app.run_in_call(fall_silent)
        wait_until(lambda: app.attempts.count(app.sent[-1]) > 1)
        app.check_that_it_works()


@pytest.mark.exhaustive_if(app="pymysql", kind=["plain", "not atomic"])
@pytest.mark.exhaustive_if(app="asyncmy", kind=["ordered", "not atomic"])
@pytest.mark.parametrize("kind", KINDS)
def test_an_ack_outlasts_innodb_lock_wait_timeout(app, kind):
    timeouts = []
    table = "qstore_ordered_transport_messages" if kind == "ordered" else "qstore_plain_localqueue_messages"

    def lock_message(session):
        event.listen(
            session.bind.dialect, "handle_error", lambda error: timeouts.append(mysql_code(error.original_exception))
        )
        other.execute(text(f"SELECT * FROM {table} FOR UPDATE"))

    app.setting = "innodb_lock_wait_timeout = 1"
    with app.working(every=86_400, visibility=60), for_worker(app.engine).connect() as other:
        app.run_in_call(lock_message, kind)
        wait_until(lambda: timeouts.count(1205) >= 2 or len(app.attempts) > 1)
        other.rollback()
        wait_until(app.effects)
    assert app.attempts == app.effects() == app.sent


def test_an_idle_worker_sends_no_needless_commits(app, monkeypatch):
    """Each round of its polls for messages, pauses and parked calls only reads. The heartbeat writes now and then."""

    def has_quiet_rounds():
        since_commit = list(takewhile(lambda statement: statement != b"COMMIT", reversed(app.proxy.statements)))
        tables = (b"_messages", b"_activity_pauses", b"_activity_parked")
        return all(sum(table in statement for statement in since_commit) >= 5 for table in tables)

    monkeypatch.setattr("qstore.tasks.running.waking.IDLE_PAUSE", 0.1)
    monkeypatch.setattr("qstore.worker.store.pauses.PAUSES_INTERVAL", 0.1)
    with app.working(every=86_400):
        wait_until(has_quiet_rounds)


def test_an_operation_that_is_cancelled_while_its_isolation_level_is_set_returns_its_connection(url):
    """For example at the timeout of a task."""

    async def cancel_at_checkout():
        engine = create_async_engine(mysql.with_driver(url, "asyncmy"))
        queue = new_tasks(MetaData()).stores.localqueue(for_worker(engine), name="plain")
        peeking = asyncio.ensure_future(queue.peek())
        returned = []
        event.listen(engine.pool, "checkout", lambda *_: peeking.cancel())
        event.listen(engine.pool, "checkin", lambda *_: returned.append(True))
        await asyncio.wait([peeking])
        assert (peeking.cancelled(), returned) == (True, [True])
        await engine.dispose()

    asyncio.run(cancel_at_checkout())


def test_a_session_of_a_worker_that_is_cancelled_while_its_isolation_level_is_set_returns_its_connection(url):
    async def cancel_at_checkout():
        engine = create_async_engine(mysql.with_driver(url, "asyncmy"))
        sessions = async_sessionmaker(for_worker(engine))
        await new_tasks(MetaData()).worker(sessions, queues=["plain"]).drain()
        async with sessions() as session:
            selecting = asyncio.ensure_future(session.execute(select(1)))
            returned = []
            event.listen(engine.pool, "checkout", lambda *_: selecting.cancel())
            event.listen(engine.pool, "checkin", lambda *_: returned.append(True))
            await asyncio.wait([selecting])
        assert (selecting.cancelled(), returned) == (True, [True])
        await engine.dispose()

    mysql.empty_tables(url)
    asyncio.run(cancel_at_checkout())


@pytest.mark.parametrize("fault", ["disconnect", "cancellation"])
def test_the_pool_gets_a_connection_back_whose_isolation_level_cannot_be_reset(url, fault):
    def disturb(*_):
        if fault == "disconnect":
            mysql.end_sessions(url)
        elif task := asyncio.current_task():
            task.cancel()

    async def disturb_checkin():
        engine = create_async_engine(mysql.with_driver(url, "asyncmy"), pool_size=1, max_overflow=0, pool_timeout=5)
        queue = new_tasks(MetaData()).stores.localqueue(for_worker(engine), name="plain")
        event.listen(engine.pool, "reset", disturb, once=True)
        with pytest.raises(asyncio.CancelledError) if fault == "cancellation" else nullcontext():
            await asyncio.ensure_future(queue.peek())
        assert await queue.peek() == []
        await engine.dispose()

    mysql.empty_tables(url)
    asyncio.run(disturb_checkin())
