"""Signals: values that are stored under a name for some time, and that wake the calls which wait for this name."""

from __future__ import annotations

from functools import cache

from qstore.activity.changes import Change
from qstore.backends.database.dialect import Dialect
from qstore.calls.parking import WAIT_START, Parked, is_asleep, is_old_signal
from qstore.calls.steps import Steps
from qstore.calls.stored import CallId
from qstore.calls.stores import CallStores, Table, by_queue

LONGEST_NAME = 500


@cache
def _add_sql(sql: Dialect) -> str:
    return f"""
    INSERT INTO {{signals}} (name, value, kept_until)
    SELECT {sql.as_text(":name")}, {sql.as_text(":value")}, {sql.now} + {sql.as_double(":keep")}
     WHERE {sql.limit_lock_wait}
    ON CONFLICT (name) DO UPDATE SET value = excluded.value, kept_until = excluded.kept_until
     WHERE {{signals}}.kept_until <= {sql.now}"""


@cache
def _get_sql(sql: Dialect) -> str:
    return f"SELECT value FROM {{signals}} WHERE name = {sql.as_text(':name')} AND kept_until > {sql.now}"


@cache
def _get_latest_sql(sql: Dialect) -> str:
    return f"""
    SELECT value, CASE WHEN kept_until <= {sql.now} THEN kept_until END
      FROM {{signals}} WHERE name = {sql.as_text(":name")}"""


@cache
def _taking_waiters(sql: Dialect) -> Change:
    expired_at = sql.as_double(":expired_at")
    # With `=`, SQLite reads all rows if its statistics say that they share one key, as a backlog under a limit does.
    has_name = f"p.key BETWEEN {sql.as_text(':name')} AND {sql.as_text(':name')}"
    is_waiting = f"""reason = 'signal' AND {has_name} AND {is_asleep(sql)}
         AND ({expired_at} IS NULL OR {expired_at} > {WAIT_START})"""
    return Change("parked", is_waiting, f"{sql.key_column} = ''", returning="queue, message_id")


class Signals(Table):
    """Reads and writes the table `signals`. The values are JSON."""

    name = "signals"

    def add(self, name: str, value: str, keep: float) -> bool:
        """Store a signal for `keep` seconds. Returns False, and stores nothing, if a signal of this name is stored."""
        sql = self._sql
        if sql.has_conditional_upsert:
            return self._change(_add_sql(sql), name=name, value=value, keep=keep) > 0
        # An upsert cannot tell here whether it has inserted. So add an expired signal, and then replace an expired one.
        expired = {"name": ":name", "value": "''", "kept_until": "0"}
        self._change(sql.upsert("{signals}", expired, "", "name", "name = excluded.name"), name=name)
        replace = f"""
            UPDATE {{signals}} SET value = :value, kept_until = {sql.now} + :keep
             WHERE name = :name AND kept_until <= {sql.now}"""
        return self._change(replace, name=name, value=value, keep=keep) > 0

    def get(self, name: str) -> str | None:
        """Return the value of a stored signal. None if there is none, or if it has expired."""
        rows = self._read(_get_sql(self._sql), name=name)
        return str(rows[0][0]) if rows else None

    def latest(self, name: str) -> tuple[str, float | None] | None:
        """Return the value of a stored signal, and the time of its expiry if that has passed."""
        rows = self._read(_get_latest_sql(self._sql), name=name)
        if not rows:
            return None
        value, expired_at = rows[0]
        return value, expired_at

    def deliver(self, name: str, value: str, expired_at: float | None = None) -> set[str]:
        """Store the value in each call that waits for it, and wake the calls. Returns their queues.

        So a call has the value however late it runs. A call of another `Tasks` is woken by its own worker.

        `expired_at`: when the signal has expired, if it has. Then only the calls that began to wait before that get it.
        """
        rows = self._apply(_taking_waiters(self._sql), name=name, expired_at=expired_at)
        waiting = [CallId(*row) for row in rows]
        for queue, ids in by_queue(waiting).items():
            Steps(self._stores).end_waits(queue, ids, value)
        return Parked(self._stores).wake(waiting)

    def delete_old(self) -> None:
        """Delete a batch of expired signals."""
        self._apply(Change("signals", is_old_signal(self._sql), limit="LIMIT 10000"))


def send_signal(stores: CallStores, name: str, value: str, keep: float) -> bool:
    """Store and deliver a signal, in the caller's transaction. Returns False if a signal of this name is stored."""
    stores.begin_writing()
    stores.activity.require_calls()
    signals = Signals(stores)
    is_new = signals.add(name, value, keep)
    if is_new:
        signals.deliver(name, value)
    return is_new


def deliver_stored(stores: CallStores, name: str) -> set[str]:
    """Deliver a signal that arrived while a call was locked or being parked. Returns the queues of the woken calls."""
    signals = Signals(stores)
    latest = signals.latest(name)
    if latest is None:
        return set()
    value, expired_at = latest
    return signals.deliver(name, value, expired_at)
