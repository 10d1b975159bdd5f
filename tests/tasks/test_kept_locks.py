"""An atomic task that has changed rows under a lock of the localkv keeps the lock until its commit or rollback."""

import asyncio
import threading
import time

import pytest
from sqlalchemy import event, insert, select, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from qstore import AsyncLocalKvRepository, LocalKvRepository, QstoreError
from qstore.localkv.lock_state import LOCK_PREFIX
from qstore.worker.sessions import kept_locks
from tests.support.application import Note, message, only_sqlite
from tests.support.conditions import PATIENCE, wait_until
from tests.support.workflows import state_of
from tests.tasks.running import in_test

pytestmark = pytest.mark.slow

CHANGES = {
    "pending": lambda session: session.add(Note(text="a")),
    "committed": lambda session: (session.add(Note(text="a")), session.commit()),
    "core": lambda session: session.execute(insert(Note).values(text="a")),
    "text": lambda session: session.execute(text("INSERT INTO notes (text) VALUES ('a')")),
    "connection": lambda session: session.connection().execute(insert(Note).values(text="a")),
    "bulk": lambda session: session.bulk_insert_mappings(Note, [{"text": "a"}]),
}


@pytest.fixture
def locks(tmp_path):
    with LocalKvRepository.open(tmp_path / "locks.sqlite") as locks:
        yield locks


@pytest.fixture
def short_patience(monkeypatch):
    monkeypatch.setattr(kept_locks, "LONGEST_WAIT", 0.4)
    monkeypatch.setattr(kept_locks, "LONGEST_WAIT_WITH_WRITE_LOCK", 0.2)


def is_taken(locks, name="account"):
    return locks.exists(LOCK_PREFIX + name)


def run(app, task, runner):
    if runner == "worker":
        task.send(app.engine)
        app.drain()
        return

    def test(session, drain):
        task.send(session)
        drain()
        session.commit()

    in_test(app, test)


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("runner", ["worker", "drain"])
def test_the_lock_outlasts_its_block(app, locks, change, runner, caplog):
    @app.task()
    def deposit(session: Session) -> None:
        with locks.lock("account"):
            CHANGES[change](session)
        app.calls.append(is_taken(locks))

    run(app, deposit, runner)
    assert app.calls == [True]
    assert app.notes() == ["a"]
    assert not is_taken(locks)
    assert caplog.messages == []


def test_the_next_owner_reads_the_new_rows(each_app, locks):
    app = each_app

    def request():
        with locks.lock("account"):
            app.calls.append(app.notes())

    other = threading.Thread(target=request)

    @app.task()
    def deposit(session: Session) -> None:
        with locks.lock("account"):
            CHANGES["committed"](session)
            other.start()
        other.join(0.3)

    run(app, deposit, "worker")
    other.join()
    assert app.calls == [["a"]]


def test_a_failure_releases_the_lock(each_app, locks):
    @each_app.task()
    def deposit(session: Session) -> None:
        with locks.lock("account"):
            CHANGES["core"](session)
        raise KeyError

    run(each_app, deposit, "worker")
    assert each_app.notes() == []
    assert not is_taken(locks)


@pytest.mark.parametrize("runner", ["worker", "drain"])
def test_the_task_can_take_the_lock_again(app, locks, runner):
    @app.task()
    def deposit(session: Session) -> None:
        with locks.lock("account"):
            CHANGES["core"](session)
        with locks.lock("account", wait=0) as again:
            app.calls.append(again.is_held)
            app.calls.append(locks.lock("account", wait=0).acquire())  # it is still not re-entrant
        app.calls.append(is_taken(locks))

    run(app, deposit, runner)
    assert app.calls == [True, False, True]
    assert not is_taken(locks)


def test_the_lock_can_be_in_the_tasks_database(app, caplog):
    locks = app.tasks.stores.localkv(app.engine)

    @app.task()
    def deposit(session: Session) -> None:
        for note in "ab":
            with locks.lock("account"):
                session.add(Note(text=note))
                session.flush()

    run(app, deposit, "worker")
    assert app.notes() == ["a", "b"]
    assert not is_taken(locks)
    assert caplog.messages == []


@only_sqlite
def test_the_task_can_close_the_locks_repository(app, locks, tmp_path):
    @app.task()
    def deposit(session: Session) -> None:
        for note in "ab":
            with LocalKvRepository.open(tmp_path / "locks.sqlite") as own, own.lock("account"):
                session.add(Note(text=note))
            app.calls.append(own)

    run(app, deposit, "worker")
    assert app.notes() == ["a", "b"]
    assert not is_taken(locks)
    with pytest.raises(QstoreError, match="closed"):
        app.calls[0].get("key")


@pytest.mark.parametrize("runner", ["worker", "drain"])
def test_an_async_task_keeps_an_async_lock(app, locks, tmp_path, runner):
    app.is_async = True

    @app.tasks.task
    async def deposit(session: AsyncSession) -> None:
        async with AsyncLocalKvRepository.open(tmp_path / "locks.sqlite") as own:
            for note in "ab":
                async with own.lock("account", wait=0):
                    await session.execute(insert(Note).values(text=note))
        app.calls.append(is_taken(locks))

    run(app, deposit, runner)
    assert app.calls == [True]
    assert app.notes() == ["a", "b"]
    assert not is_taken(locks)


@only_sqlite
def test_an_async_lock_in_a_loop_of_the_task_is_refused(app, locks, tmp_path):
    async def add(session):
        async with AsyncLocalKvRepository.open(tmp_path / "locks.sqlite") as own, own.lock("account"):
            session.add(Note(text="a"))

    @app.task()
    def deposit(session: Session) -> None:
        asyncio.run(add(session))

    run(app, deposit, "worker")
    [reason] = app.reasons()
    assert "Use a sync lock" in reason
    assert not is_taken(locks)


@pytest.mark.timing
@pytest.mark.usefixtures("short_patience")
@pytest.mark.parametrize("change", ["add", "flush", "update one row"])
def test_two_tasks_that_take_two_locks_in_opposite_orders_both_succeed(app, locks, change):
    both_have_a_lock = threading.Barrier(2, timeout=PATIENCE)
    with app.sessions.begin() as session:
        session.add(Note(text="shared"))

    @app.task(retry_delay=0)
    def transfer(session: Session, names: str) -> None:
        if names == "ba" and message().attempt > 1:  # in place of the random part of a backoff
            wait_until(lambda: "ab: b" in app.notes())
        for name in names:
            with locks.lock(name):
                if names not in app.calls:
                    app.calls.append(names)
                    both_have_a_lock.wait()
                session.add(Note(text=f"{names}: {name}"))
                if change == "flush":
                    session.flush()
                elif change == "update one row":
                    session.execute(text("UPDATE notes SET text = 'shared' WHERE text = 'shared'"))

    calls = transfer.send_many(app.engine, [{"names": "ab"}, {"names": "ba"}])
    app.drain(concurrency=2)

    assert [state_of(app, call) for call in calls] == ["succeeded", "succeeded"]
    assert sorted(app.notes()) == ["ab: a", "ab: b", "ba: a", "ba: b", "shared"]


@pytest.mark.timing
@pytest.mark.usefixtures("short_patience")
def test_two_async_tasks_that_take_two_locks_in_opposite_orders_both_succeed(app, tmp_path, locks):
    app.is_async = True
    both_have_a_lock = asyncio.Barrier(2)

    @app.tasks.task(retry_delay=0)
    async def transfer(session: AsyncSession, names: str) -> None:
        if names == "ba" and message().attempt > 1:
            await asyncio.to_thread(wait_until, lambda: "ab: b" in app.notes())
        async with AsyncLocalKvRepository.open(tmp_path / "locks.sqlite") as own:
            for name in names:
                async with own.lock(name):
                    if names not in app.calls:
                        app.calls.append(names)
                        await both_have_a_lock.wait()
                    await session.execute(insert(Note).values(text=f"{names}: {name}"))

    transfer.send_many(app.engine, [{"names": "ab"}, {"names": "ba"}])

    app.drain(concurrency=2)

    assert sorted(app.notes()) == ["ab: a", "ab: b", "ba: a", "ba: b"]
    assert not is_taken(locks, "a")
    assert not is_taken(locks, "b")


@pytest.mark.usefixtures("short_patience")
def test_a_task_with_a_kept_lock_waits_as_long_as_its_wait_says(app, locks):
    @app.task()
    def deposit(session: Session) -> None:
        with locks.lock("b"):
            CHANGES["core"](session)
        app.calls.append(locks.lock("a", wait=0).acquire())
        end_of_owner.start()
        with locks.lock("a", wait=PATIENCE):
            app.calls.append(message().attempt)

    slow_owner = locks.lock("a")
    end_of_owner = threading.Timer(0.6, slow_owner.release)
    assert slow_owner.acquire()
    run(app, deposit, "worker")
    end_of_owner.join()
    assert app.calls == [False, 1]


@pytest.mark.usefixtures("short_patience")
@pytest.mark.parametrize("change", ["pending", "core"])
def test_without_a_wait_even_acquire_fails_the_attempt_after_a_while(app, locks, change):
    @app.task(retry_delay=60)
    def deposit(session: Session) -> None:
        app.calls.append(message().attempt)
        with locks.lock("b"):
            CHANGES[change](session)
        locks.lock("a").acquire()

    call = deposit.send(app.engine)
    with locks.lock("a"):
        app.drain()
    has_write_lock = app.engine.name == "sqlite" and change == "core"
    status = app.tasks.status(app.engine, call)
    assert f"LockTimeout: the lock 'a' was not free within {0.2 if has_write_lock else 0.4} s" in status.error
    assert status.state == "queued"
    assert app.calls == [1]
    assert not is_taken(locks, "b")


@only_sqlite
@pytest.mark.timing
def test_a_kept_lock_that_is_lost_fails_the_attempt(app, locks):
    @app.task(max_attempts=1)
    def deposit(session: Session) -> None:
        with locks.lock("account", ttl=0.3):
            CHANGES["core"](session)
        locks.delete(LOCK_PREFIX + "account")
        time.sleep(0.3)

    run(app, deposit, "worker")
    [reason] = app.reasons()
    assert "LockLost" in reason
    assert app.notes() == []


@only_sqlite
@pytest.mark.timing
def test_the_kept_lock_of_a_task_that_hangs_beyond_its_timeout_expires(app, locks, time_out):
    has_expired = threading.Event()

    @app.task(max_attempts=1)
    def deposit(session: Session) -> None:
        with locks.lock("account", ttl=0.3):
            CHANGES["core"](session)
        time_out()
        wait_until(lambda: not is_taken(locks))
        has_expired.set()

    run(app, deposit, "worker")
    assert has_expired.wait(PATIENCE)


@only_sqlite
@pytest.mark.parametrize("name", ["after_flush", "do_orm_execute"])
def test_a_listener_of_the_session_can_take_a_lock(app, locks, name):
    def lock_briefly(*_):
        with locks.lock("account"):
            pass

    @app.task(max_attempts=1)
    def deposit(session: Session) -> None:
        event.listen(session, name, lock_briefly)
        session.add(Note(text="a"))
        session.execute(select(Note))

    run(app, deposit, "worker")
    assert app.notes() == ["a"]
    assert not is_taken(locks)


@pytest.mark.parametrize("runner", ["worker", "drain"])
def test_a_lock_under_which_the_task_only_reads_ends_with_its_block(app, locks, runner):
    @app.task()
    def report(session: Session) -> None:
        CHANGES["committed"](session)
        with locks.lock("account"):
            session.execute(select(Note))
            session.execute(text("SELECT 1"))
        app.calls.append(is_taken(locks))

    run(app, report, runner)
    assert app.calls == [False]


@only_sqlite
@pytest.mark.parametrize("runner", ["worker", "drain"])
def test_with_real_commits_a_lock_ends_with_its_block(app, locks, runner):
    @app.task(atomic=False)
    def deposit(session: Session) -> None:
        with locks.lock("account"):
            CHANGES["committed"](session)
        app.calls.append(is_taken(locks))

    run(app, deposit, runner)
    assert app.calls == [False]


@only_sqlite
def test_the_mutex_of_dogpile_is_not_kept(app, locks):
    dogpile = pytest.importorskip("dogpile.cache", reason="the extra test-all contains it")
    region = dogpile.make_region().configure("qstore", arguments={"localkv": locks})

    @app.task()
    def compute(session: Session) -> None:
        region.get_or_create("price", lambda: session.add(Note(text="computed")))
        app.calls.append(region.backend.get_mutex("price").locked())

    run(app, compute, "worker")
    assert app.calls == [False]
