"""Versions of qstore with deliberate bugs, which the harness must detect."""

import time
from collections.abc import Callable
from typing import Any, NamedTuple

from qstore.backends.database import schema
from qstore.backends.postgresql.database import PostgreSQLEngineDatabase
from qstore.backends.sql import SERVER_NOW, Statement
from qstore.backends.sqlite import file
from qstore.backends.sqlite.database import OpenedSQLiteDatabase
from qstore.localkv.postgresql import statements as localkv_on_a_server
from qstore.localkv.sqlite import statements as localkv_statements
from qstore.localqueue.postgresql import statements as localqueue_on_a_server
from qstore.localqueue.sqlite import statements as localqueue_statements
from qstore.transport.postgresql import claims as claims_on_a_server
from qstore.transport.postgresql import statements as transport_on_a_server
from qstore.transport.sqlite import operations as transport_on_files
from qstore.transport.sqlite import statements as transport_statements

__all__ = ["NAIVE_CLAIM", "VARIANTS", "Variant"]

# The obvious claim: SKIP LOCKED on messages, and a subquery that checks whether the group has a message in flight.
NAIVE_CLAIM = Statement(f"""
    WITH t AS MATERIALIZED (SELECT {SERVER_NOW} AS now),
    m AS (
      UPDATE {{messages}} SET locked_by = CAST(:worker_id AS text),
             lock_expiry = (SELECT now FROM t) + CAST(:visibility AS double precision)
       WHERE seq = (
         SELECT m.seq FROM {{messages}} AS m JOIN {{groups}} AS g ON g.group_id = m.group_id
          WHERE (m.locked_by IS NULL OR m.lock_expiry < (SELECT now FROM t))
            AND m.group_id NOT IN (SELECT group_id FROM {{messages}}
              WHERE locked_by IS NOT NULL AND lock_expiry >= (SELECT now FROM t))
          ORDER BY g.last_claimed_at, m.seq LIMIT 1 FOR UPDATE OF m SKIP LOCKED)
      RETURNING seq, group_id, event, locked_by, lock_expiry),
    g AS (
      UPDATE {{groups}} AS g SET last_claimed_at = (SELECT now FROM t), head = m.seq, holder = m.locked_by,
             until = m.lock_expiry
        FROM m WHERE g.group_id = m.group_id)
    SELECT m.seq, m.group_id, m.event, float8send(m.lock_expiry), 0, 0, NULL, false, false
      FROM t LEFT JOIN m ON true
""")


class Variant(NamedTuple):
    """A bug, and the violations by which the harness may detect it."""

    apply: Callable[[bool], None]
    """Installs the bug in this process. The argument says whether the stores are on files."""
    found_as: tuple[str, ...]
    faults: tuple[str, ...] = ()
    """Faults that must happen so that the bug has an effect."""


def _without(module: Any, name: str, part: str, instead: str = "") -> None:
    """Remove a part of a statement, or replace it."""
    whole = getattr(module, name).text
    assert part in whole, f"{name} has no {part!r}"
    setattr(module, name, Statement(whole.replace(part, instead)))


def _unfenced_ack(_: bool) -> None:
    fence = "AND locked_by = :worker_id AND lock_expiry = :lock_expiry"
    _without(transport_statements, "ACK", fence, "AND :worker_id IS NOT NULL AND :lock_expiry > 0")
    worker, expiry = "CAST(:worker_id AS text)", "CAST(:lock_expiry AS double precision)"
    _without(transport_on_a_server, "ACK", f"g.holder = {worker}", f"{worker} IS NOT NULL")
    _without(transport_on_a_server, "ACK", f"g.until = {expiry}", f"{expiry} > 0")


def _claim_without_the_lock(files: bool) -> None:
    claims_on_a_server.CLAIMS = [NAIVE_CLAIM] * 5
    if not files:
        return
    claim = transport_on_files.claim

    def unlocked(tx: Any, *args: Any) -> Any:
        tx._cursor.execute("COMMIT")
        try:
            return claim(tx, *args)
        finally:
            _begin_again(tx)

    setattr(transport_on_files, "claim", unlocked)  # noqa: B010  in a process that is nothing else


def _begin_again(tx: Any) -> None:
    if not tx._cursor.connection.in_transaction:
        tx._cursor.execute("BEGIN IMMEDIATE")
        tx._cursor.execute("SAVEPOINT queued_write")  # the background thread releases this savepoint


def _publish_in_two_transactions(files: bool) -> None:
    if not files:
        return  # on a server, a publish is a single statement

    def publish(tx: Any, group_id: str, event: str, priority: int) -> int:
        seq: int = tx.insert(transport_statements.PUBLISH, group_id=group_id, event=event)
        tx._cursor.execute("COMMIT")
        _begin_again(tx)
        tx.change(transport_statements.PUBLISH_GROUP, group_id=group_id, priority=priority)
        return seq

    setattr(transport_on_files, "publish", publish)  # noqa: B010  in a process that is nothing else


def _lazy_delete_without_its_guard(_: bool) -> None:
    guard = "AND expires_at IS NOT NULL AND expires_at <= :now"
    _without(localkv_statements, "DELETE_EXPIRED", guard, "AND :now > 0")
    expired = "AND expires_at IS NOT NULL AND expires_at <= "
    _without(localkv_on_a_server, "DELETE_EXPIRED", expired, "AND 0 < ")
    _pause_before(OpenedSQLiteDatabase, "_clean_up", 0.003)
    _pause_before(PostgreSQLEngineDatabase, "write", 0.003)


def _pause_before(kind: type, name: str, seconds: float) -> None:
    """Sleep before a method. On a busy machine, such a delay can happen at any time."""
    method: Callable[..., object] = getattr(kind, name)

    def late(*args: object) -> object:
        time.sleep(seconds)
        return method(*args)

    setattr(kind, name, late)


def _receipt_by_id_only(_: bool) -> None:
    _without(localqueue_statements, "ACK", "AND receipt_handle = :receipt", "AND length(:receipt) > 0")
    setattr(localqueue_on_a_server, "ACK", localqueue_statements.ACK)  # noqa: B010  in a process that is nothing else


def _revision_in_two_transactions(_: bool) -> None:
    rebuild = schema._rebuild

    def late(connection: Any, *args: Any) -> None:
        connection.exec_driver_sql("COMMIT")
        connection.exec_driver_sql("BEGIN IMMEDIATE")
        rebuild(connection, *args)

    setattr(schema, "_rebuild", late)  # noqa: B010  in a process that is nothing else


def _answer_before_the_sync(_: bool) -> None:
    connect = file.StoreFile.connect

    def without_sync(self: file.StoreFile, **arguments: Any) -> Any:
        connection = connect(self, **arguments)
        connection.execute("PRAGMA synchronous = OFF")
        return connection

    setattr(file.StoreFile, "connect", without_sync)  # noqa: B010  in a process that is nothing else


VARIANTS = {
    "an ack without a fence": Variant(_unfenced_ack, ("stale lease accepted",)),
    "a claim without the write lock": Variant(_claim_without_the_lock, ("two in flight",)),
    "a publish in two transactions": Variant(_publish_in_two_transactions, ("unknown message", "left")),
    "a lazy delete without its guard": Variant(_lazy_delete_without_its_guard, ("not linearizable",)),
    "a receipt compared only by its id": Variant(_receipt_by_id_only, ("stale receipt accepted",)),
    "a revision in two transactions": Variant(
        _revision_in_two_transactions,
        ("incomplete migration", "claim missed a message"),
        ("migrate-point",),
    ),
    "a commit without a sync": Variant(_answer_before_the_sync, ("lost", "not linearizable"), ("ro-disk",)),
}
