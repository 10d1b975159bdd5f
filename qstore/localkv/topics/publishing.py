"""Writes entries: at once, or during the commit of a session, so that the topic is locked only for a moment."""

from dataclasses import dataclass
from itertools import groupby

from sqlalchemy import Engine
from sqlalchemy.orm import Session

from qstore.backends import commit_writes
from qstore.backends.binding import CallerTransactionDatabase
from qstore.backends.database.database import Database
from qstore.backends.database.transaction import StoreContext, Transaction
from qstore.errors import short_repr
from qstore.localkv import writing
from qstore.localkv.topics.databases import OPERATIONS

NOT_PUBLISHED = (
    "a session was closed without a commit, so its entries for the topics %s were not published. Commit the session to"
    " publish them, or call rollback() to drop them without this warning"
)


def publish(database: Database, topic: str, value: bytes, ttl: int) -> None:
    """Add an entry. `ttl` is in milliseconds. With an async database, the result can be awaitable."""
    session = database.session
    if session is None or commit_writes.may_have_missed_commit(session):
        return publish_now(database, topic, [value], ttl)
    entry = _PendingEntry(database.context, topic, value, ttl)
    return commit_writes.add(session, _write_pending, entry, warning=NOT_PUBLISHED, is_last=True)


def publish_now(database: Database, topic: str, values: list[bytes], ttl: int) -> None:
    """Add entries in one write. With an async database, the result is awaitable."""
    return database.write(_append, database.engine, topic, values, ttl)


def _append(tx: Transaction, engine: Engine, topic: str, values: list[bytes], ttl: int) -> None:
    operations = OPERATIONS[engine.name]
    tx.notify_feeds(engine)
    writing.write(tx, engine, operations.keys, operations.append, topic, values, ttl)


@dataclass(frozen=True, slots=True)
class _PendingEntry:
    """An entry that waits for the commit of a session."""

    context: StoreContext
    topic: str
    value: bytes
    ttl: int

    def __str__(self) -> str:
        return short_repr(self.topic)

    def lock_order(self) -> tuple[str, str, str]:
        naming = self.context.naming
        return naming.schema or "", naming.prefix or "", self.topic


def _write_pending(session: Session, entries: list[_PendingEntry]) -> None:
    """Lock the topics in an order that is the same in all processes, which avoids deadlocks."""
    in_order = sorted(entries, key=_PendingEntry.lock_order)
    for (context, topic, ttl), batch in groupby(in_order, lambda entry: (entry.context, entry.topic, entry.ttl)):
        database = CallerTransactionDatabase(session, context)
        publish_now(database, topic, [entry.value for entry in batch], ttl)
