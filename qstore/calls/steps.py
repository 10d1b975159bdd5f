"""The checkpoints of calls: the steps, sleeps and waits that they have begun or finished."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from qstore.calls.stores import OF_CALL, OF_CALLS, Table

Kind = Literal[
    "begun",
    "step",
    "error",
    "forgotten error",
    "sleep",
    "waiting",
    "signal",
    "no signal",
    "waiting for calls",
    "calls ended",
    "call failed",
]

COLUMNS = "name, kind, result, until, kept_at"
"""The columns of a `Checkpoint`."""

_SAVE = f"""
    INSERT INTO {{steps}} (queue, message_id, {COLUMNS})
    SELECT CAST(:queue AS text), CAST(:id AS bigint), CAST(:name AS text), CAST(:kind AS text), CAST(:result AS text),
           CAST(:until AS double precision), CAST(:started_at AS double precision)
     WHERE <bounded>
    ON CONFLICT (queue, message_id, name) DO UPDATE
    SET kind = excluded.kind, result = excluded.result, until = excluded.until, kept_at = excluded.kept_at"""

_END_WAITS = f"""
    UPDATE {{steps}} SET kind = CAST(:kind AS text), result = CAST(:value AS text), until = <now>
     WHERE {OF_CALLS} AND <bounded>"""

_TAKE = f"""
    DELETE FROM {{steps}} WHERE <row id> <in> (SELECT <row id> FROM {{steps}} WHERE {OF_CALLS} <skip locked>)
    RETURNING message_id, name, kind, CASE WHEN kind NOT IN ('step', 'signal') THEN result END, until, kept_at"""


class Checkpoint(NamedTuple):
    """A stored step, sleep or wait of a call. `docs/file-formats.md` describes the JSON in `result` for each kind.

    `until` is its end. While a wait is `waiting` for its signal, `until` is its timeout.
    """

    name: str
    kind: Kind
    result: str | None = None
    until: float | None = None
    started_at: float = 0.0


BEGUN = Checkpoint("", "begun")
"""A marker row, with the empty name that no step can have. It shows that a call with a deadline has started.

Its `until` is the number of attempts that no longer count, because a later attempt has finished a step.
"""


class Steps(Table):
    """Reads and writes the table `steps`, which has the checkpoints of unfinished calls and dead letters."""

    name = "steps"

    def of_call(self, queue: str, id: int) -> list[Checkpoint]:
        """Return the checkpoints of a call."""
        rows = self._read(f"SELECT {COLUMNS} FROM {{steps}} WHERE {OF_CALL}", queue=queue, id=id)
        return [Checkpoint(*row) for row in rows]

    def has_begun(self, queue: str, id: int) -> bool:
        """Whether a call has begun a step, a sleep or a wait."""
        return bool(self._read(f"SELECT 1 FROM {{steps}} WHERE {OF_CALL} LIMIT 1", queue=queue, id=id))

    def uncounted_attempts(self, queue: str, id: int, attempt: int) -> int:
        """Return how many attempts came before the one that last finished a step. A redrive begins again at 0."""
        rows = self._read(f"SELECT until FROM {{steps}} WHERE {OF_CALL} AND name = ''", queue=queue, id=id)
        return next((int(count) for (count,) in rows if count and count < attempt), 0)

    def save(self, queue: str, id: int, checkpoint: Checkpoint) -> None:
        """Add or replace a checkpoint."""
        self._change(_SAVE, queue=queue, id=id, **checkpoint._asdict())

    def end_waits(self, queue: str, ids: Sequence[int], value: str | None) -> None:
        """End the open wait of each of these calls with the JSON `value` of its signal, or with None as a timeout."""
        kind = "no signal" if value is None else "signal"
        self._change(f"{_END_WAITS} AND kind = 'waiting'", queue=queue, ids=ids, kind=kind, value=value)

    def end_wait_for_calls(self, queue: str, id: int, digest: str, failure: str | None) -> None:
        """End the wait for the list of calls that has this digest. `failure`: the JSON of a `Failure`."""
        text = f"{_END_WAITS} AND kind = 'waiting for calls' AND result = CAST(:digest AS text)"
        kind = "calls ended" if failure is None else "call failed"
        self._change(text, queue=queue, ids=[id], kind=kind, value=failure, digest=digest)

    def take(self, queue: str, ids: Sequence[int]) -> dict[int, list[Checkpoint]]:
        """Delete the checkpoints of some calls, and return them without the results of steps and signals."""
        taken: dict[int, list[Checkpoint]] = {}
        for id, *columns in self._returning(_TAKE, queue=queue, ids=ids):
            taken.setdefault(id, []).append(Checkpoint(*columns))
        return taken
