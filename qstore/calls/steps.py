"""The steps, sleeps and waits that calls have begun or finished."""

from __future__ import annotations

from typing import Literal, NamedTuple

from qstore.calls.table import OF_CALL, Table

_KEEP = """
    INSERT INTO {steps} (queue, message_id, name, kind, result, until, kept_at)
    SELECT CAST(:queue AS text), CAST(:id AS bigint), CAST(:name AS text), CAST(:kind AS text), CAST(:result AS text),
           CAST(:until AS double precision), <now>
     WHERE <bounded>
    ON CONFLICT (queue, message_id, name) DO UPDATE
    SET kind = excluded.kind, result = excluded.result, until = excluded.until, kept_at = excluded.kept_at"""


class KeptStep(NamedTuple):
    """What a call remembers under one name. `result`: JSON. `until`: the end of a sleep, or the timeout of a wait.

    A wait is `waiting` until it has its signal (`signal`) or its timeout has passed (`no signal`).
    """

    name: str
    kind: Literal["step", "sleep", "waiting", "signal", "no signal"]
    result: str | None = None
    until: float | None = None


class Steps(Table):
    """The table `steps`."""

    name = "steps"

    def of_call(self, queue: str, id: int) -> list[KeptStep]:
        """Return what a call remembers, oldest first."""
        text = f"SELECT name, kind, result, until FROM {{steps}} WHERE {OF_CALL} ORDER BY kept_at, name"
        return [KeptStep(*row) for row in self._read(text, queue=queue, id=id)]

    def exist(self, queue: str, id: int) -> bool:
        """Whether a call has a step."""
        return bool(self._read(f"SELECT 1 FROM {{steps}} WHERE {OF_CALL} LIMIT 1", queue=queue, id=id))

    def keep(self, queue: str, id: int, step: KeptStep) -> None:
        """Add or replace a step."""
        self._change(_KEEP, queue=queue, id=id, **step._asdict())
