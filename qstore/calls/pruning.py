"""Deletes the old records of ended calls. That a call did not succeed stays known: see `outcomes.py`."""

from collections.abc import Mapping
from functools import cache
from typing import Literal

from qstore.activity.changes import Change, with_schema
from qstore.activity.pruning import BATCH
from qstore.backends.database.dialect import Dialect
from qstore.calls.causes import cause_key
from qstore.calls.dependencies import Dependencies, row_for
from qstore.calls.ending import STORED_FOR
from qstore.calls.outcomes import Outcomes
from qstore.calls.stored import CallId
from qstore.calls.stores import Table, by_queue, of_calls
from qstore.localkv.keys import delete_keys

CAUSE_OUTLASTS_RECORD = 3600
"""Seconds. A worker that has just read the record of a superseded call must still find its successor."""

Outcome = Literal["pending", "succeeded", "failed"]


@cache
def _oldest_sql(sql: Dialect) -> str:
    return f"""
    SELECT queue, message_id, state FROM {{calls}} WHERE kept_until <= {sql.ago(":ago")}
     ORDER BY kept_until LIMIT {BATCH}"""


@cache
def _keeping(sql: Dialect) -> Change:
    return Change("calls", of_calls(sql), f"kept_until = {sql.ago(':later')}")


class Records(Table):
    """Prunes the table `calls`, in the caller's transaction."""

    name = "calls"

    def prune(self) -> int:
        """Delete a batch of the records whose time is over, of all queues. Returns their number."""
        sql = self._sql
        rows = self._database.read(lambda tx: tx.rows(with_schema(tx, _oldest_sql(sql)), ago=sql.ago_value(tx, 0)))
        return self._delete({CallId(queue, id): state for queue, id, state in rows})

    def delete_early(self, states: Mapping[CallId, str]) -> int:
        """Delete the records of calls with these states before their time, and their causes. Returns their number."""
        cancelled = {call for call, state in states.items() if state == "cancelled"}
        if cancelled:
            superseded = Outcomes(self._stores).successors(cancelled)
            localkv = self._stores.localkv
            causes = localkv.get_many(cause_key(call.ref) for call in cancelled - superseded.keys())
            delete_keys(localkv, list(causes.items()), skip_locked=True)
        return self._delete(states)

    def _delete(self, states: Mapping[CallId, str]) -> int:
        """Replace records with bits. A superseded call keeps its record while its outcome is unknown."""
        sql = self._sql
        unsuccessful = {call for call, state in states.items() if state != "succeeded"}
        outcomes = Outcomes(self._stores)
        superseded = self._outcomes_of_superseded(outcomes.successors(unsuccessful))
        kept = {call for call, outcome in superseded.items() if outcome == "pending"}
        outcomes.set_bits(call for call in unsuccessful if superseded.get(call, "failed") == "failed")
        for call in sorted(superseded.keys() - kept):
            self._stores.localkv.touch(cause_key(call.ref), CAUSE_OUTLASTS_RECORD)
        for call in sorted(kept):
            self._stores.localkv.touch(cause_key(call.ref), None)  # version 0.14.0 has let it expire
        for queue, ids in by_queue(kept).items():
            later = self._database.read(lambda tx: sql.ago_value(tx, -STORED_FOR))
            self._apply(_keeping(sql), queue=queue, ids=ids, later=later)
        deleted = 0
        for queue, ids in by_queue(states.keys() - kept).items():
            deleted += self._delete_where(of_calls(sql), queue=queue, ids=ids)
        return deleted

    def _outcomes_of_superseded(self, successors: dict[CallId, CallId]) -> dict[CallId, Outcome]:
        """Return the outcome of each superseded call. The newest come first, so that a chain is followed only once."""
        known: dict[CallId, Outcome] = {}
        for call, successor in sorted(successors.items(), reverse=True):
            if successor not in known:
                known[successor] = self._outcome_of(successor)
            known[call] = known[successor]
        return {call: known[call] for call in successors}

    def _outcome_of(self, call: CallId) -> Outcome:
        """Return what a call that needs the success of this call would find."""
        row = row_for("", {call.queue: [call.id]}, despite_dead=False, is_strict=True)
        found = Dependencies(self._stores).examine(row)
        if found.pending is not None:
            return "pending"
        return "succeeded" if found.failure is None else "failed"
