"""The operations on the calls that have ended, for both databases. They need the revision `activity.v1.1`."""

from __future__ import annotations

import json
from collections.abc import Sequence
from operator import itemgetter

from qstore.activity import operations, revision
from qstore.activity.dialects import Dialect, as_text, read_time
from qstore.activity.records import Pause
from qstore.activity.rows import Values
from qstore.backends.database.transaction import Transaction
from qstore.backends.sql import SERVER_NOW, BatchStatement

_KEY = ("queue", "message_id")
_GIVEN = (*_KEY, "kind", "group_id", "state", "data", "attempts", "was_running")
_COLUMNS = (*_GIVEN, "sent_at", "finished_at", "kept_until")

_values_of = itemgetter(*_GIVEN)

_INSERT = f"INSERT INTO {{calls}} ({', '.join(_COLUMNS)})"

_REPLACE = f"""
    ON CONFLICT ({", ".join(_KEY)}) DO UPDATE
    SET {", ".join(f"{column} = excluded.{column}" for column in _COLUMNS if column not in _KEY)}"""

_NOTE_IN_FILE = BatchStatement(f"{_INSERT} VALUES <rows> {_REPLACE}", row=f"({', '.join('?' * len(_COLUMNS))})")

_NOTE_ON_SERVER = f"""{_INSERT}
    SELECT {", ".join(_GIVEN)}, to_timestamp(sent_at), to_timestamp(now), to_timestamp(now + keep)
      FROM json_to_recordset(CAST(CAST(:rows AS text) AS json)) AS r (
           queue text, message_id bigint, kind text, group_id text, state text, data text, attempts bigint,
           was_running boolean, sent_at double precision, keep double precision), (SELECT {SERVER_NOW} AS now) AS n
     WHERE <bounded> {_REPLACE}"""

_PAUSED_AND_CANCELLED = """
    SELECT queue, reason, paused_at, CAST(NULL AS bigint) FROM {pauses}
    UNION ALL
    SELECT queue, NULL, NULL, message_id FROM {calls}
     WHERE was_running = true AND state = 'cancelled'
       AND message_id BETWEEN CAST(:lowest_id AS bigint) AND CAST(:highest_id AS bigint)"""


def note_ended(tx: Transaction, sql: Dialect, rows: Sequence[Values], target: str) -> None:
    """Add or replace calls that end now. `target`: the name of the database in an error."""
    revision.require_calls(tx, sql, target)
    if not rows:
        return
    if sql.is_server:
        tx.change(sql[_NOTE_ON_SERVER], rows=json.dumps(rows))
        return
    now = tx.now()
    tx.batch(
        _NOTE_IN_FILE,
        [(*_values_of(row), sql.time(row["sent_at"]), as_text(now), as_text(now + row["keep"])) for row in rows],
    )


def paused_and_cancelled(
    tx: Transaction, sql: Dialect, ids: tuple[int, int], only_queue: str | None
) -> tuple[dict[str, Pause], set[tuple[str, int]]]:
    """Return the pauses, and the calls in a range of ids that were cancelled while they ran."""
    if not revision.has_calls(tx, sql):
        return operations.paused(tx, sql, only_queue), set()
    rows = tx.rows(sql[_PAUSED_AND_CANCELLED], lowest_id=ids[0], highest_id=ids[1])
    pauses = [Pause(only_queue or name, reason, read_time(at)) for name, reason, at, id in rows if id is None]
    return {each.queue: each for each in pauses}, {(only_queue or name, id) for name, *_, id in rows if id is not None}
