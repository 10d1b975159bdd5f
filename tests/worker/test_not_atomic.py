"""With `atomic=False`, a handler's commits are real, as long as the worker has its message."""

import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from sqlalchemy import create_engine, event, func, select, text
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import qstore
from qstore import QstoreError, Retry, StoreBusy, Worker
from qstore.worker.store.queue import Queue
from tests.support.conditions import wait_until
from tests.support.databases import for_worker
from tests.support.shop import STORES, Base, Effect, id_of, shop_on
from tests.support.write_lock import is_free
from tests.worker.running import add, drain, refusal

pytestmark = pytest.mark.slow


def test_commits_stay_and_the_rest_commits_with_the_ack(shop):
    seen = []

    def handle(session, message):
        add(session, message.attempt)
        connection = session.connection()
        session.commit()
        seen.append((shop.effects(), connection.closed))
        add(session, 30)
        session.close()
        with session.begin_nested():
            add(session, 10 + message.attempt)
        if message.attempt == 1:
            raise ConnectionError

    assert drain(shop, handle) == ["failed", "succeeded"]
    assert (seen, shop.effects(), shop.waiting()) == ([([1], True), ([1, 2], True)], [1, 2, 12], 0)


def test_slow_handlers_that_have_read_run_side_by_side_and_block_no_writer(tmp_path, store):
    all_have_read = threading.Barrier(8, lambda: free.append(is_free(Path(str(shop.engine.url.database)))), timeout=30)
    free = []

    def handle(session, message):
        session.scalar(select(func.count(Effect.id)))
        all_have_read.wait()
        add(session, id_of(message))

    with shop_on("sqlite", tmp_path, store) as shop:
        ids = shop.send(*"abcdefgh")
        assert shop.worker(handle, atomic=False, concurrency=8).drain() == 8
        assert (free, shop.effects()) == ([True], ids)


def test_after_a_conflict_on_sqlite_the_repeat_takes_the_write_lock_first(tmp_path, store):
    free = []

    def handle(session, _message):
        session.scalar(select(func.count(Effect.id)))
        free.append(is_free(Path(str(shop.engine.url.database))))
        if free[-1]:
            with Session(shop.engine) as other, other.begin():
                add(other, 1)
        add(session, 2)

    with shop_on("recipe", tmp_path, store) as shop:
        assert (drain(shop, handle), free, shop.effects()) == (["succeeded"], [True, False], [1, 2])


def test_autocommit_is_refused_at_the_first_statement(sync_shop):
    engine = create_engine(sync_shop.engine.url, isolation_level="AUTOCOMMIT")
    sync_shop.send("a")
    options = {"session": sessionmaker(engine), "atomic": False, "max_attempts": 1}
    worker = Worker(STORES.localqueue(engine), lambda session, _: add(session, 1), **options)  # type: ignore[call-overload]  # the options are a plain dict
    reason = refusal(sync_shop, worker)
    engine.dispose()
    assert ("AUTOCOMMIT" in reason, sync_shop.effects()) == (True, [])


@pytest.mark.parametrize("how", ["deleted", "taken"])
def test_a_worker_that_has_lost_the_message_commits_nothing_more(shop, how):
    errors = []

    def handle(session, message):
        add(session, 1)
        session.commit()
        if how == "deleted":
            shop.queue.delete(id_of(message))
        else:
            shop.queue.release(id_of(message))
            shop.take(3600)
        for _ in range(2):
            try:
                add(session, 2)
                session.commit()
            except QstoreError as error:
                errors.append(error)
                session.rollback()
        add(session, 3)

    assert (drain(shop, handle), len(errors), shop.effects()) == (["lost"], 2, [1])


def test_a_commit_renews_the_lease_also_after_it_has_expired(shop, monkeypatch):
    monkeypatch.setattr("qstore.worker.store.leases.Leases.renew", lambda _: None)
    held = []

    def handle(session, message):
        shop.queue.extend(message, 0.001)
        wait_until(lambda: not shop.queue.peek()[0].is_in_flight)
        add(session, 1)
        session.commit()
        held.append(shop.queue.peek()[0].is_in_flight)

    assert (drain(shop, handle), held, shop.effects()) == (["succeeded"], [True], [1])


def test_commits_and_renewals_do_not_get_in_each_others_way(shop, monkeypatch):
    monkeypatch.setattr("qstore.worker.background.renewal.INTERVAL", 0.001)
    monkeypatch.setattr("qstore.worker.delivery.Delivery.is_due", property(lambda it: it.state.name == "RUNNING"))

    def handle(session, _message):
        for number in range(30):
            add(session, number)
            session.commit()

    assert (drain(shop, handle), shop.effects()) == (["succeeded"], list(range(30)))


def test_after_its_timeout_a_handler_holds_no_lock_and_commits_nothing(tmp_path, database, store, time_out):
    errors = []

    def handle(session, message):
        add(session, message.attempt)
        session.flush()
        if message.attempt == 1:
            time_out()
            wait_until(lambda: shop.effects() == [2])
            try:
                session.commit()
            except QstoreError as error:
                errors.append(error)

    with shop_on(database, tmp_path, store) as shop:
        with pytest.raises(QstoreError, match="longer than the timeout"):
            drain(shop, handle)
        shop.worker(handle, atomic=False).drain()
        wait_until(lambda: errors)
        assert shop.effects() == [2]


@pytest.mark.postgresql
def test_with_snapshot_isolation_a_commit_does_not_shorten_the_lease(postgres_shop):
    left = []

    def handle(session, _message):
        session.connection(execution_options={"isolation_level": "REPEATABLE READ"})
        add(session, 1)
        session.commit()
        ends = "lock_expiry" if postgres_shop.store == "transport" else "visible_at / 1000"
        left.extend(
            postgres_shop.rows(f"SELECT {ends} - extract(epoch FROM now()) FROM qstore_{postgres_shop.store}_messages")
        )

    assert drain(postgres_shop, handle, timeout=3600) == ["succeeded"]
    assert left[0][0] > 3000


def test_a_conflict_is_an_attempt_only_after_a_committed_write(shop):
    attempts = []

    def handle(session, message):
        attempts.append(message.attempt)
        session.scalar(select(func.count(Effect.id)))
        if len(attempts) > 1:
            add(session, len(attempts))
        session.commit()
        if len(attempts) < 4:
            raise StoreBusy("a conflict") if len(attempts) < 3 else Retry(0, count=False)

    assert (drain(shop, handle), attempts) == (["failed", "postponed", "succeeded"], [1, 1, 2, 2])


def test_without_an_uncommitted_write_only_the_ack_is_repeated(shop, monkeypatch):
    refusals, ack, commits = [StoreBusy("locked")] * 5, Queue.ack, []

    def ack_at_last(queue, message):
        if refusals:
            raise refusals.pop()
        ack(queue, message)

    def handle(session, _message):
        add(session, 1)
        session.commit()
        event.listen(session, "after_commit", commits.append)
        session.scalar(select(func.count(Effect.id)))

    monkeypatch.setattr(Queue, "ack", ack_at_last)
    monkeypatch.setattr("qstore.worker.store.acks.RETRY_PAUSE", 0)
    assert (drain(shop, handle), refusals, len(commits), shop.effects()) == (["succeeded"], [], 1, [1])


@pytest.mark.exhaustive_if(store="transport", awaited="threads")
@pytest.mark.exhaustive_if(store="localqueue", awaited="tasks")
@pytest.mark.exhaustive_if(server="mysql")
def test_many_acks_in_the_last_commit_are_recorded_and_tidy_up(server_shop):
    server_shop.add_activity()
    ids = server_shop.send(*map(str, range(120)))
    worker = server_shop.worker(lambda session, it: add(session, id_of(it)), atomic=False, history=60, max_attempts=1)
    assert (worker.drain(), server_shop.effects(), server_shop.dead_letters()) == (120, ids, [])
    assert server_shop.rows("SELECT count(*) FROM qstore_activity_attempts") == [(120,)]


def test_the_changes_in_other_databases_are_checked_too(sync_shop, tmp_path):
    other = create_engine(f"sqlite:///{tmp_path}/other.sqlite")
    Base.metadata.create_all(other)

    def handle(session, message):
        add(session, message.id)
        if message.payload == "lost":
            sync_shop.queue.delete(message.id)

    kept, _ = sync_shop.send("kept", "lost")
    sessions = sessionmaker(for_worker(sync_shop.engine), binds={Effect: other})
    assert Worker(sync_shop.queue, handle, session=sessions, atomic=False).drain() == 1
    with other.connect() as connection:
        assert list(connection.scalars(select(Effect.message))) == [kept]
    other.dispose()


def test_a_scoped_session_that_around_has_used_is_checked(sync_shop):
    scoped = scoped_session(sessionmaker(for_worker(sync_shop.engine)))

    @contextmanager
    def around(_message):
        scoped.execute(text("SELECT 1"))
        yield

    def handle(_session, message):
        sync_shop.queue.delete(message.id)
        add(scoped, 1)
        with suppress(QstoreError):
            scoped.commit()

    sync_shop.send("a")
    assert Worker(sync_shop.queue, handle, session=scoped, around=around, atomic=False).drain() == 0
    assert sync_shop.effects() == []


@pytest.mark.parametrize("atomic", [True, False])
def test_current_session_is_that_of_the_handler_also_in_around(shop, atomic):
    same = []

    @contextmanager
    def around(_message):
        add(qstore.current_session(), 1)
        yield
        add(qstore.current_session(), 3)

    def handle(session, _message):
        current = qstore.current_session()
        same.append(getattr(current, "sync_session", current) is session)
        add(current, 2)

    assert (drain(shop, handle, atomic=atomic, around=around), same, shop.effects()) == (["succeeded"], [True], [1, 2])
    with pytest.raises(QstoreError, match="no current session"):
        qstore.current_session()


def test_an_around_that_returns_no_context_manager_is_named_in_the_dead_letter(shop):
    shop.send("a")
    shop.worker(lambda _session, _message: None, around=lambda _message: None, max_attempts=1).drain()
    [(_, reason)] = shop.dead_letters()
    assert "InvalidType" in reason
    assert "around: expected a context manager" in reason
