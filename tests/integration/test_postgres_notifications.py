"""Which notifications publishers send on PostgreSQL, and when."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from sqlalchemy import URL, Connection, Engine, event
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

from qstore import Event, LocalKvRepository, StoreBusy, TransportRepository
from qstore.backends.postgresql.notifier import CHANNEL, HOLD_LOCK
from tests import postgres
from tests.backends import MOUNTED

EVENT = Event(kind="placed")


@pytest.fixture
def listener(url: URL) -> Iterator[psycopg.Connection]:
    """Return a connection that listens as a waiting process does."""
    with postgres.connect(url) as connection:
        connection.execute(f"LISTEN {CHANNEL}".encode())
        connection.execute(HOLD_LOCK.encode())
        yield connection


@pytest.fixture
def statements(engine: Engine) -> list[str]:
    """Return the statements that run on the application's engine."""
    statements: list[str] = []
    event.listen(engine, "before_cursor_execute", lambda *args: statements.append(args[2]))
    return statements


def _notifications(connection: psycopg.Connection, timeout: float = 10) -> int:
    return len(list(connection.notifies(timeout=timeout, stop_after=1)))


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


def test_publishers_send_no_notifications_if_no_process_listens(engine: Engine, statements: list[str]) -> None:
    transport = TransportRepository(engine, naming=MOUNTED)
    for _ in range(20):
        transport.publish("group", EVENT)
    assert not [statement for statement in statements if "pg_notify" in statement]
    assert len([statement for statement in statements if "pg_locks" in statement]) < 20


def test_two_phase_transaction_contains_no_notification(
    engine: Engine, statements: list[str], listener: psycopg.Connection
) -> None:
    """PostgreSQL cannot prepare a transaction that has sent one."""
    assert not listener.closed
    with engine.connect() as connection, connection.begin_twophase() as transaction:
        _publish(connection)
        transaction.rollback()
    assert not [statement for statement in statements if "pg_notify" in statement]


def _publish(connection: Connection) -> None:
    TransportRepository(connection, naming=MOUNTED).publish("group", EVENT)


def test_key_value_store_sends_no_notifications(
    engine: Engine, statements: list[str], listener: psycopg.Connection
) -> None:
    assert not listener.closed
    LocalKvRepository(engine, naming=MOUNTED).put("key", b"value")
    assert not [statement for statement in statements if "pg_notify" in statement]
