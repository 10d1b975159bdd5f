"""A session whose commit is real. The ack is part of it only if it has written.

This uses only public interfaces of SQLAlchemy.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sqlalchemy import Connection, Engine, event
from sqlalchemy.orm import Session, SessionTransaction

from qstore.backends.postgresql.engine import uses_autocommit
from qstore.backends.zope import announce_write, current_transaction, transaction_manager
from qstore.errors import InvalidInput
from qstore.worker.atomic_session import NO_TRANSACTIONS
from qstore.worker.delivery import Delivery


def commit_for_listeners(
    session: Session, engine: Engine, delivery: Delivery, ack: Callable[[Connection], None]
) -> None:
    """Commit a session that the handler has not used. What its listeners write commits with the ack."""
    acked: list[Connection] = []

    def after_begin(_session: Session, transaction: SessionTransaction, connection: Connection) -> None:
        if connection.engine is engine and not transaction.nested:
            if engine.name == "postgresql" and uses_autocommit(connection):
                raise InvalidInput("session", NO_TRANSACTIONS)
            event.listen(connection, "commit", before_commit)

    def before_commit(connection: Connection) -> None:
        driver: Any = connection.connection.dbapi_connection
        try:
            ack(connection)
        except BaseException:  # SQLAlchemy takes the transaction for ended, so the pool would not roll it back
            if not connection.invalidated:
                driver.rollback()
            raise
        acked.append(connection)

    def after_commit(_session: Session) -> None:
        if acked:
            delivery.succeed()

    event.listen(session, "after_begin", after_begin)
    event.listen(session, "after_commit", after_commit)
    try:
        if (manager := transaction_manager(session)) is None:
            session.commit()
        else:
            if current_transaction(manager) is None:
                manager.begin()
            session.begin()
            announce_write(session)
            manager.commit()
    finally:
        event.remove(session, "after_begin", after_begin)
        event.remove(session, "after_commit", after_commit)
