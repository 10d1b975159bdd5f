"""The rules for the times and durations of a call, as SQL for `tasks.Call` and `qstore_calls_view`.

Times are epoch seconds. `History.started_at` has the rule for the start.
"""

from sqlalchemy import case, func, literal_column

from qstore.calls.rows import Sql, constant
from qstore.orm import call_functions as sql


def end_of_dead_call(dead_at: Sql, started_at: Sql) -> Sql:
    """Return when a dead call has finished, which is never before its start.

    An attempt is recorded just after its dead letter, and its start is counted back from then.
    """
    return sql.greatest(dead_at, func.coalesce(started_at, dead_at))


def duration(state: Sql, started_at: Sql, ended_at: Sql, run_time: Sql) -> Sql:
    """Return `CallStatus.duration`: from the start to the end, but at most the time of all runs."""
    has_run = state.in_([constant("succeeded"), constant("dead")])
    passed = sql.greatest(ended_at - started_at, literal_column("0"))
    return case((has_run & started_at.is_not(None), sql.least(passed, func.coalesce(run_time, passed))))
