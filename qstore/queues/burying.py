"""Copies a message to the dead letters without a lease, for `tasks.drain`. The caller then deletes the message."""

from qstore.backends.database.dialect import Dialect
from qstore.backends.database.transaction import Transaction
from qstore.backends.dialects import DIALECTS
from qstore.backends.sql import statement_of
from qstore.queues.ids import is_transport


def copy_to_dead_letters(tx: Transaction, dialect: str, key: str, id: int, attempts: int, reason: str) -> None:
    """Add the dead letter of a message that this transaction has locked."""
    sql = DIALECTS[dialect]
    query = _of_transport(sql) if is_transport(key) else _of_localqueue(sql)
    now = sql.now_binds(tx, in_ms=not is_transport(key))
    tx.change(statement_of(query), id=id, attempts=attempts, reason=reason, **now)


def _of_transport(sql: Dialect) -> str:
    return f"""
        INSERT INTO {{dead_letters}} (seq, group_id, event, priority, attempts, reason, dead_at)
        SELECT seq, group_id, event, coalesce((SELECT priority FROM {{groups}} AS g WHERE g.group_id = m.group_id), 0),
               {sql.as_bigint(":attempts")}, {sql.as_text(":reason")}, {sql.clock}
          FROM {{messages}} AS m WHERE seq = {sql.as_bigint(":id")}"""


def _of_localqueue(sql: Dialect) -> str:
    return f"""
        INSERT INTO {{dead_letters}} (id, payload_type, payload_data, enqueued_at, attempts, reason, dead_at)
        SELECT id, payload_type, payload_data, enqueued_at,
               {sql.as_bigint(":attempts")}, {sql.as_text(":reason")}, {sql.clock_in_ms}
          FROM {{messages}} WHERE id = {sql.as_bigint(":id")}"""
