"""Handlers whose sessions meet roles, tenants, an empty pool or a refused commit, and the advice that they get."""

import time
from contextlib import suppress
from uuid import uuid4

import pytest
from sqlalchemy import MetaData, create_engine, event, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import SessionTransaction, sessionmaker

import qstore
from qstore import Worker
from qstore.compat.sqlalchemy.atomic_sessions import check_atomic_sessions
from tests.support import mysql
from tests.support.conditions import wait_until
from tests.support.databases import for_worker
from tests.support.marks import MYSQL, POSTGRESQL, exhaustive
from tests.support.shop import STORES, Effect, id_of
from tests.worker.running import add, drain

pytestmark = pytest.mark.slow

both_kinds = pytest.mark.parametrize("atomic", [True, False])


def execute(shop, statements):
    with shop.engine.begin() as connection:
        for statement in statements.split(";"):
            connection.exec_driver_sql(statement)


@pytest.mark.exhaustive_if(store="localqueue", awaited="threads")
@pytest.mark.exhaustive_if(store="transport", awaited="tasks")
@pytest.mark.postgresql
@both_kinds
@pytest.mark.parametrize("history", [None, 60])
def test_the_ack_and_the_check_work_with_the_role_and_search_path_of_a_tenant(postgres_shop, atomic, history):
    role, after_commit = f"tenant_{uuid4().hex}", []
    postgres_shop.add_activity()
    execute(postgres_shop, f"CREATE ROLE {role}; GRANT ALL ON effects, effects_id_seq TO {role}")

    def handle(session, message):
        for _ in range(2):
            session.commit()
            after_commit.append(session.scalar(text("SELECT current_user")))
            if id_of(message) != ids[0]:  # the worker has learnt that this kind keeps its role
                session.execute(text(f"SET LOCAL ROLE {role}"))
            add(session, id_of(message))
            session.flush()
            session.execute(text("SELECT set_config('search_path', :path, true)"), {"path": "public, other"})

    ids = postgres_shop.send("a", "a", "a")
    assert postgres_shop.worker(handle, atomic=atomic, history=history, retry_delay=0).drain() == 3
    assert (postgres_shop.effects(), postgres_shop.dead_letters()) == (sorted(ids * 2), [])
    assert (role in after_commit) == atomic
    execute(postgres_shop, f"DROP OWNED BY {role}; DROP ROLE {role}")


@pytest.mark.postgresql
def test_a_handler_that_changes_its_role_only_sometimes_takes_effect_once(postgres_shop):
    def handle(session, message):
        add(session, id_of(message))
        session.flush()
        if id_of(message) != ids[0]:
            session.execute(text("SET LOCAL ROLE pg_monitor"))

    ids = postgres_shop.send("a", "a", "a")
    assert postgres_shop.worker(handle, retry_delay=0).drain() == 3
    assert (postgres_shop.effects(), postgres_shop.dead_letters()) == (ids, [])


@both_kinds
@pytest.mark.parametrize("uses_both", [False, True])
@pytest.mark.parametrize("sync_shop", [POSTGRESQL, exhaustive(MYSQL)], indirect=True)
def test_the_engine_for_a_tenants_schema_is_the_same_database(sync_shop, atomic, uses_both):
    schema = mysql.empty_database().database if sync_shop.database == "mysql" else "ada"
    execute(sync_shop, f"CREATE SCHEMA IF NOT EXISTS {schema}")
    execute(sync_shop, f"CREATE TABLE {schema}.effects (id serial PRIMARY KEY, message int)")
    engine = for_worker(sync_shop.engine)
    tenant = engine.execution_options(schema_translate_map={None: schema})

    def handle(session, message):
        for number in (1, 2):
            session.commit()
            add(session, 10 * message.attempt + number)
            if uses_both:
                session.execute(text("INSERT INTO effects (message) VALUES (0)"))
        if message.attempt == 1:
            raise ConnectionError

    sync_shop.send("a")
    sessions = sessionmaker(engine, binds={Effect: tenant})
    assert Worker(sync_shop.queue, handle, session=sessions, atomic=atomic, retry_delay=0).drain() == 1
    expected = [21, 22] if atomic else [11, 21, 22]
    assert [number for (number,) in sync_shop.rows(f"SELECT message FROM {schema}.effects ORDER BY 1")] == expected
    assert (len(sync_shop.effects()), sync_shop.dead_letters()) == (len(expected) * uses_both, [])


@pytest.mark.postgresql
@both_kinds
def test_the_error_of_a_refused_commit_comes_through(postgres_shop, atomic):
    execute(postgres_shop, "ALTER TABLE effects ADD UNIQUE (message) DEFERRABLE INITIALLY DEFERRED")
    drain(postgres_shop, lambda session, _: [add(session, 1) for _ in "ab"], atomic=atomic, max_attempts=1)
    assert "IntegrityError" in postgres_shop.dead_letters()[0][1]
    with pytest.raises(IntegrityError), qstore.write_session(postgres_shop.engine) as session:
        session.add_all([Effect(message=1), Effect(message=1)])


def test_rollbacks_of_an_atomic_handler_leave_no_savepoints(shop):
    statements = []

    def handle(session, _message):
        event.listen(session.connection(), "before_cursor_execute", lambda *it: statements.append(it[2]))
        for id in [1] * 20 + [2]:
            with suppress(IntegrityError):
                session.execute(text("INSERT INTO effects VALUES (:id, :id)"), {"id": id})
                session.commit()
            session.rollback()

    assert (drain(shop, handle, atomic=True), shop.effects()) == (["succeeded"], [1, 2])
    # On MySQL, the marker of the transaction and the ack have savepoints of their own.
    verbs = [statement.split()[0] for statement in statements if not statement.endswith(("_begun", "qstore_write"))]
    assert verbs.count("SAVEPOINT") == verbs.count("RELEASE") >= 20


@both_kinds
def test_waiting_for_a_connection_is_no_attempt(sync_shop, atomic, monkeypatch, caplog):
    monkeypatch.setattr("qstore.worker.sessions.attempt.POOL_DELAY", 0)
    engine = create_engine(sync_shop.engine.url, pool_size=1, max_overflow=0, pool_timeout=0.01)
    attempts, taken = [], []

    def handle(session, message):
        attempts.append(message.attempt)
        if len(attempts) < 4:
            with engine.connect():
                taken.append(session.connection())
        add(session, 1)

    sync_shop.send("a")
    worker = Worker(
        STORES.localqueue(engine), handle, session=sessionmaker(for_worker(engine)), atomic=atomic, max_attempts=2
    )
    assert (worker.drain(), attempts, taken, sync_shop.effects()) == (1, [1] * 4, [], [1])
    assert caplog.text.count("pool_size") == 1
    engine.dispose()


@pytest.mark.parametrize(
    ("has_written", "options", "runs"),
    [
        (True, {}, 1),
        (False, {}, 3),
        (True, {"atomic": True}, 3),
        (True, {"options_for": lambda _: {"atomic": True}}, 3),
        (True, {"options_for": lambda _: {"retry_on": ConnectionError}}, 1),
    ],
)
def test_a_handler_that_fails_after_its_commit_is_retried_only_by_choice(file_shop, has_written, options, runs):
    started = []

    def record_and_fail(session, message):
        started.append(message)
        session.execute(text("INSERT INTO effects (message) VALUES (1)" if has_written else "SELECT 1"))
        session.commit()
        add(session, 2)
        session.flush()
        raise ConnectionError

    file_shop.send("a")
    file_shop.worker(record_and_fail, retry_delay=0, max_attempts=3, **options).drain()

    [(_, reason)] = file_shop.dead_letters()
    assert len(started) == runs
    assert ("atomic=False" in reason) == (runs == 1)


@pytest.mark.parametrize("limit", [0, 3600])
@pytest.mark.parametrize(("options", "advice"), [({}, "Commit before slow work"), ({"atomic": True}, "atomic=False")])
def test_an_atomic_task_that_holds_the_write_lock_for_long_gets_advice(
    tmp_path, limit, options, advice, monkeypatch, caplog
):
    monkeypatch.setattr("qstore.worker.sessions.attempt.LONGEST_LOCK", limit)
    tasks, engine = qstore.Tasks(metadata := MetaData()), create_engine(f"sqlite:///{tmp_path}/app.sqlite")
    metadata.create_all(engine)

    @tasks.task(name="ship", **options)
    def ship(session):
        session.execute(text("SELECT 1"))
        time.sleep(0.02)  # one step of the clock of Windows

    ship.send_many(engine, [{}, {}])
    assert tasks.worker(sessionmaker(engine)).drain() == 2
    engine.dispose()
    assert [("the task ship" in it, advice in it) for it in caplog.messages] == [(True, True)] * (not limit)


@pytest.mark.parametrize("writes", [False, True])
def test_a_task_with_real_commits_gets_this_advice_only_after_a_write(sqlite_shop, writes, monkeypatch, caplog):
    monkeypatch.setattr("qstore.worker.sessions.attempt.LONGEST_LOCK", 0)

    def handle(session, _message):
        if writes:
            add(session, 1)
        session.execute(text("SELECT 1"))
        session.flush()
        time.sleep(0.02)  # one step of the clock of Windows
        session.rollback()

    drain(sqlite_shop, handle, atomic=False)
    assert ["Commit before slow work" in it for it in caplog.messages] == [True] * writes


@pytest.mark.exhaustive_if(server="mysql", store="transport")
def test_the_error_after_an_idle_transaction_has_advice(server_shop):
    def handle(session, _message):
        if server_shop.database == "mysql":
            alive = f"information_schema.processlist WHERE id = {session.scalar(text('SELECT connection_id()'))}"
            session.execute(text("SET wait_timeout = 1"))
        else:
            session.execute(text("SET LOCAL idle_in_transaction_session_timeout = '50ms'"))
            alive = f"pg_stat_activity WHERE pid = {session.scalar(text('SELECT pg_backend_pid()'))}"
        session.commit()
        wait_until(lambda: not server_shop.rows(f"SELECT 1 FROM {alive}"))

    drain(server_shop, handle, atomic=True, max_attempts=1)
    assert "atomic=False" in server_shop.dead_letters()[0][1]


def test_a_worker_refuses_atomic_sessions_if_sqlalchemy_has_changed(file_shop, monkeypatch):
    close = SessionTransaction.close

    def close_all(transaction, *arguments, **named):
        for connection, *_ in transaction._connections.values():
            connection.close()
        close(transaction, *arguments, **named)

    monkeypatch.setattr(SessionTransaction, "close", close_all)
    check_atomic_sessions.cache_clear()
    with pytest.raises(qstore.BackendUnsupported, match=r"SQLAlchemy .* atomic=False"):
        drain(file_shop, lambda *_: None, atomic=True)
    assert file_shop.worker(lambda session, _: add(session, 1), atomic=False).drain() == 1
    assert file_shop.effects() == [1]
