"""The checkpoints of calls: the steps, sleeps and waits that they have begun or finished."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from qstore.calls.stores import OF_CALL, OF_CALLS, Table

_SAVE = """
    INSERT INTO {steps} (queue, message_id, name, kind, result, until, kept_at)
    SELECT CAST(:queue AS text), CAST(:id AS bigint), CAST(:name AS text), CAST(:kind AS text), CAST(:result AS text),
           CAST(:until AS double precision), <now>
     WHERE <bounded>
    ON CONFLICT (queue, message_id, name) DO UPDATE
    SET kind = excluded.kind, result = excluded.result, until = excluded.until, kept_at = excluded.kept_at"""

_DELIVER = f"""
    UPDATE {{steps}} SET kind = 'signal', result = CAST(:value AS text), kept_at = <now>
     WHERE {OF_CALLS} AND kind = 'waiting' AND <bounded>"""


class Checkpoint(NamedTuple):
    """A stored step, sleep or wait of a call. `result`: JSON. `until`: the end of a sleep, or the timeout of a wait.

    A wait is `waiting` until it has its signal (`signal`) or its timeout has passed (`no signal`).
    """

    name: str
    kind: Literal["begun", "step", "sleep", "waiting", "signal", "no signal"]
    result: str | None = None
    until: float | None = None


BEGUN = Checkpoint("", "begun")
"""Stored before the first step of a call with a deadline. No step can have the empty name."""


class Steps(Table):
    """The table `steps`."""

    name = "steps"

    def of_call(self, queue: str, id: int) -> list[Checkpoint]:
        """Return the checkpoints of a call, oldest first."""
        text = f"SELECT name, kind, result, until FROM {{steps}} WHERE {OF_CALL} ORDER BY kept_at, name"
        return [Checkpoint(*row) for row in self._read(text, queue=queue, id=id)]

    def has_begun(self, queue: str, id: int) -> bool:
        """Whether a call has begun a step, a sleep or a wait."""
        return bool(self._read(f"SELECT 1 FROM {{steps}} WHERE {OF_CALL} LIMIT 1", queue=queue, id=id))

    def save(self, queue: str, id: int, checkpoint: Checkpoint) -> None:
        """Add or replace a checkpoint."""
        self._change(_SAVE, queue=queue, id=id, **checkpoint._asdict())

    def end_waits(self, queue: str, ids: Sequence[int], value: str) -> None:
        """Give the open wait of each of these calls the JSON of a signal."""
        self._change(_DELIVER, queue=queue, ids=ids, value=value)
