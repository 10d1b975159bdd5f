"""Which notifications publishers send on PostgreSQL, and when."""

import asyncio
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import takewhile
from typing import Any

import psycopg
import pytest
from sqlalchemy import URL, Connection, Engine, create_engine, event
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only, greenlet_spawn

from qstore import (
    AsyncLocalQueueRepository,
    AsyncTransportRepository,
    Event,
    LocalKvRepository,
    LocalQueueRepository,
    StoreBusy,
    TransportRepository,
)
from qstore.backends.database.watcher import Watcher
from qstore.backends.postgresql import listener as listening
from qstore.backends.postgresql import notifier
from qstore.backends.postgresql.announcements import Announcements
from qstore.backends.postgresql.listener import Listener
from qstore.backends.postgresql.notifier import QUEUES
from qstore.repository.connections import awaiting
from tests.support import postgres
from tests.support.backends import MOUNTED

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


EVENT = Event(kind="placed")


@pytest.fixture
def listener(url: URL) -> Iterator[psycopg.Connection]:
    """Return a connection that listens as a waiting process does."""
    with postgres.connect(url) as connection:
        connection.execute(f"LISTEN {QUEUES.name}".encode())
        connection.execute(QUEUES.hold_lock.encode())
        yield connection


@pytest.fixture
def statements(engine: Engine) -> list[str]:
    """Return the statements that run on the application's engine."""
    statements: list[str] = []
    event.listen(engine, "before_cursor_execute", lambda *args: statements.append(args[2]))
    return statements


def _notifications(connection: psycopg.Connection, timeout: float = 10) -> int:
    return len(list(connection.notifies(timeout=timeout, stop_after=1)))


def count(listener: psycopg.Connection) -> int:
    """Return the number of notifications since the last call. They arrive in the order of their commits."""
    with psycopg.connect(listener.info.dsn, password=listener.info.password, autocommit=True) as other:
        other.execute(f"NOTIFY {QUEUES.name}, 'end'".encode())
    with closing(listener.notifies(timeout=60)) as notifications:
        return len(list(takewhile(lambda each: each.payload != "end", notifications)))


def test_publish_notifies_a_listening_process(engine: Engine, listener: psycopg.Connection) -> None:
    TransportRepository(engine, naming=MOUNTED).publish("group", EVENT)
    assert _notifications(listener)


def test_publish_in_a_session_notifies_when_the_session_commits(engine: Engine, listener: psycopg.Connection) -> None:
    with Session(engine) as session:
        TransportRepository(session, naming=MOUNTED).publish("group", EVENT)
        assert not _notifications(listener, 0.1)
        session.commit()
    assert _notifications(listener)


@pytest.mark.parametrize(
    ("fault", "error"), [("pg_cancel_backend", OperationalError), ("pg_terminate_backend", StoreBusy)]
)
def test_publish_in_a_session_fails_if_its_notification_fails(
    engine: Engine, fault: str, error: type[Exception]
) -> None:
    """The server then rolls back the session's transaction, and a commit may raise no error."""

    def fail(_connection: Any, _cursor: Any, statement: str, values: Any, *_: Any) -> tuple[str, Any]:
        return f"SELECT {fault}(pg_backend_pid()), pg_sleep(60)" if "pg_locks" in statement else statement, values

    event.listen(engine, "before_cursor_execute", fail, retval=True)
    with Session(engine) as session, pytest.raises(error):
        TransportRepository(session, naming=MOUNTED).publish("group", EVENT)


def test_publishers_send_no_notifications_if_no_process_listens(
    engine: Engine, statements: list[str], listener: psycopg.Connection
) -> None:
    listener.execute("SELECT pg_advisory_unlock_all()")
    transport = TransportRepository(engine, naming=MOUNTED)
    for _ in range(20):
        transport.publish("group", EVENT)
    assert count(listener) == 0
    assert len([statement for statement in statements if "pg_locks" in statement]) < 20


def test_two_phase_transaction_contains_no_notification(engine: Engine, listener: psycopg.Connection) -> None:
    """PostgreSQL cannot prepare a transaction that has sent one."""
    _publish(engine)
    count(listener)
    with engine.connect() as connection, connection.begin_twophase() as transaction:
        _publish(connection)
        transaction.commit()  # in one phase, because it was not prepared
    assert count(listener) == 0


def _publish(bind: Connection | Engine) -> None:
    TransportRepository(bind, naming=MOUNTED).publish("group", EVENT)


def test_key_value_store_sends_no_notifications(
    engine: Engine, statements: list[str], listener: psycopg.Connection
) -> None:
    assert not listener.closed
    LocalKvRepository(engine, naming=MOUNTED).put("key", b"value")
    assert not [statement for statement in statements if "pg_notify" in statement]


SENDS = {
    "send": lambda bind: LocalQueueRepository(bind, naming=MOUNTED).send("text"),
    "send_many": lambda bind: LocalQueueRepository(bind, naming=MOUNTED).send_many(["a", "b"]),
    "publish": lambda bind: TransportRepository(bind, naming=MOUNTED).publish(f"{id(bind)}", EVENT),
    "publish_many": lambda bind: TransportRepository(bind, naming=MOUNTED).publish_many([(f"{id(bind)}", EVENT)] * 2),
}


@pytest.fixture
def long_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a process check for listeners only once, and notify only once without the lock."""
    for name in ("CHECK_INTERVAL", "NOTIFY_INTERVAL", "TRANSACTION_NOTIFY_INTERVAL"):
        monkeypatch.setattr(notifier, name, 3600)


@pytest.mark.usefixtures("long_intervals")
@pytest.mark.parametrize("way", SENDS)
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg", "psycopg_async"])
def test_each_send_notifies_inside_its_statement_unless_another_one_has_the_turn(url, listener, driver, way):
    send, url = SENDS[way], url.set(drivername=f"postgresql+{driver}")

    def test(engine):
        statements = []
        event.listen(engine, "before_cursor_execute", lambda *args: statements.append(args[2]))
        with engine.connect() as first, engine.connect() as second:
            with first.begin():
                send(first)
            send(engine)
            count(listener)
            statements.clear()

            for _ in range(3):
                with first.begin():
                    send(first)
                send(engine)
            assert (count(listener), len(statements)) == (6, 6)

            with first.begin():
                send(first)
                with second.begin():
                    send(second)
                assert count(listener) == 0
                send(engine)
                assert count(listener) == 1
            assert count(listener) == 1
        engine.dispose()

    if "async" in driver:
        asyncio.run(greenlet_spawn(test, create_async_engine(url).sync_engine))
    else:
        test(create_engine(url))


def test_a_long_transaction_does_not_silence_other_senders(engine, listener, monkeypatch):
    with engine.connect() as first, engine.connect() as second:
        monkeypatch.setattr(notifier, "TRANSACTION_NOTIFY_INTERVAL", 0.05)
        for _ in range(20):  # all but the first ones of an interval take the turn
            SENDS["send"](first)
        time.sleep(0.05)
        with second.begin():
            SENDS["send"](second)
        assert count(listener) == 1


@pytest.mark.parametrize("kind", ["engine", "session", "async engine", "async session"])
def test_claims_and_acks_notify_only_of_the_next_message_of_a_group(engine, listener, monkeypatch, kind):
    for name in ("NOTIFY_INTERVAL", "TRANSACTION_NOTIFY_INTERVAL"):
        monkeypatch.setattr(notifier, name, 0)
    monkeypatch.setattr("qstore.transport.postgresql.tidy.random.random", lambda: 0.0)

    def test(queue, transport, commit):
        def notifications_of(operation):
            count(listener)
            operation()
            commit()
            return count(listener)

        acks = [
            lambda store, taken: store.ack(taken[0]),
            lambda store, taken: store.ack(taken[0], strict=True),
            lambda store, taken: store.ack_many(taken),
            lambda store, taken: store.ack_many(taken, strict=True),
        ]
        for ack in acks:
            assert notifications_of(lambda: (queue.send("text"), transport.publish_many([("g", EVENT)] * 2)))
            assert notifications_of(lambda ack=ack: (ack(queue, queue.receive()), queue.receive())) == 0
            assert notifications_of(lambda ack=ack: ack(transport, transport.claim_many("w", 2))) == 1
            assert notifications_of(lambda ack=ack: ack(transport, transport.claim_many("w", 2))) == 0
            assert notifications_of(lambda: transport.claim("w")) == 0

    async def test_async():
        async_engine = create_async_engine(engine.url.set(drivername="postgresql+asyncpg"))
        async with AsyncSession(async_engine) as session:
            bind = session if "session" in kind else async_engine
            stores = (
                awaiting(each(bind, naming=MOUNTED)) for each in (AsyncLocalQueueRepository, AsyncTransportRepository)
            )
            await greenlet_spawn(test, *stores, lambda: await_only(session.commit()))
        await async_engine.dispose()

    if "async" in kind:
        asyncio.run(test_async())
        return
    with Session(engine) as session:
        bind = session if "session" in kind else engine
        test(LocalQueueRepository(bind, naming=MOUNTED), TransportRepository(bind, naming=MOUNTED), session.commit)


def test_a_listener_polls_sooner_only_after_a_send_has_skipped_its_notification(monkeypatch):
    waits, announcements = [], Announcements(QUEUES)
    monkeypatch.setattr(time, "monotonic", lambda: 100.0)

    for is_announced in (True, False):
        announcements.note_empty_poll()
        if is_announced:
            announcements.note_notification()
        assert announcements.begin_poll() == is_announced
        announcements.note_success()
        waits.append(announcements.pause(2))

    assert 0.1 < waits[0] < 0.2
    assert waits[1] < 0.02


def test_a_listener_rests_only_after_several_notifications_in_vain(engine, monkeypatch):
    watcher, rests = Listener(engine), []
    monkeypatch.setattr(Watcher, "back_off", lambda _, seconds: rests.append(seconds))
    for look in range(6):
        watcher.back_off(0)  # after a look that no notification has caused
        watcher._note_notification(QUEUES.name)
        watcher.back_off(look)
    assert rests == [3, 4, 5]


@pytest.mark.timing
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_a_notification_wakes_a_waiting_call(url, engine, monkeypatch, driver):
    monkeypatch.setattr(Listener, "slow_poll", 3600)
    monkeypatch.setattr(listening, "POLL_INTERVAL", 3600)
    monkeypatch.setattr(Announcements, "pause", lambda *_: 3600)  # it never looks again by itself
    has_looked = threading.Event()
    monkeypatch.setattr(Listener, "back_off", lambda *_: has_looked.set())  # follows each look that finds nothing
    other = create_engine(url.set(drivername=f"postgresql+{driver}"))
    with ThreadPoolExecutor() as threads, LocalQueueRepository(other, naming=MOUNTED) as queue:
        waiting = threads.submit(queue.receive, wait=30)
        assert has_looked.wait(30)
        time.sleep(0.1)
        SENDS["send"](engine)
        assert [each.payload for each in waiting.result()] == ["text"]
    other.dispose()
