"""The steps of unfinished and dead calls, for `view.steps` and its SQL view.

This is `trail.of_unfinished` in SQL, with the failed step that `trail.for_timeline` adds. Each queue adds only short
queries for its stored columns. The long expressions, which parse JSON, stand once for each mount. They are nested
subqueries and not WITH clauses, so that a filter by `ref` or `queue` reaches the tables.
"""

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from sqlalchemy import (
    Boolean,
    Dialect,
    Double,
    Select,
    Subquery,
    Text,
    case,
    cast,
    false,
    func,
    select,
    type_coerce,
    union_all,
)

from qstore.activity import ActivityRepository
from qstore.activity.models import UtcDateTime
from qstore.backends.backend import backend_of
from qstore.backends.dialects import sql_of
from qstore.calls.locations import Tables, connected, rows_in, stored_name
from qstore.calls.rows import NO_TEXT, Sql, constant
from qstore.common.clock import Clock
from qstore.common.validation import check_text
from qstore.explore.rows.columns import Column
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.step_fields import CallSteps, StepFields, is_shown, steps_table
from qstore.formats.naming import Naming
from qstore.orm import call_functions as sql
from qstore.orm import mysql
from qstore.orm.documents import document
from qstore.orm.functions import define

COLUMNS = (
    Column("ref", "text"),
    Column("task", "text"),
    Column("queue", "word"),
    Column("call_state", "word"),
    Column("name", "text"),
    Column("kind", "word"),
    Column("started_at", "instant"),
    Column("finished_at", "instant"),
    Column("duration", "number"),
    Column("result", "value"),
    Column("error", "text"),
    Column("waits_for_retry", "truth"),
    Column("undo", "word"),
)

_collated = define(Text(), "<0>", mysql=mysql.exact("<0>"))
"""Gives a text an explicit collation on MySQL, so that a client with any collation can compare it."""


class _Calls(NamedTuple):
    """Some tables of messages and dead letters in one mount."""

    mount: Naming
    tables: Sequence[Select[Any]]
    """For each table, a query with the columns of `_stored_calls`."""
    now: Sql


def records(queues: Sequence[Reader], task: str | None) -> list[dict[str, Any]]:
    """Return the values of `COLUMNS`, sorted by queue, call and start."""
    if task is not None:
        task = check_text("task", task)
    found = []
    for queue in queues:
        steps = _select_steps([_calls_in([queue.location], queue.clock)]).subquery()
        # The refs of a queue differ only in their ids, so a shorter ref has a lower id.
        query = select(steps).order_by(func.length(steps.c.ref), steps.c.ref, steps.c.started_at, steps.c.name)
        if task is not None:
            query = query.where(steps.c.task == task)
        with connected(queue.location) as connection:
            ActivityRepository(connection, naming=queue.location.mount).require_calls()
            with backend_of(connection).without_jit(connection):
                rows = connection.execute(query).mappings().all()
        found += [{**row, "result": json.loads(row["result"] or "null")} for row in rows]
    return found


def view_sql(queues: Sequence[Tables], dialect: Dialect) -> str:
    """Return the query of `qstore_steps_view`, without parameters. It needs the table `steps` of each mount."""
    by_mount: dict[Naming, list[Tables]] = {}
    for queue in queues:
        by_mount.setdefault(queue.mount, []).append(queue)
    mounts = [_calls_in(of_mount, None) for of_mount in by_mount.values()]
    query = _select_steps(mounts)
    return str(query.compile(dialect=dialect))


def empty_view_sql(dialect: Dialect) -> str:
    """Return a query with the columns of `view_sql` and no rows."""
    forms = sql_of(dialect)
    types = {"instant": forms.time_type, "number": forms.float_type, "truth": forms.boolean_type}
    return forms.empty_query({column.name: types.get(column.kind, forms.text_type) for column in COLUMNS})


def _calls_in(queues: Sequence[Tables], clock: Clock | None) -> _Calls:
    """Return the unfinished and dead calls of queues that share a mount."""
    tables = [table for queue in queues for table in _stored_calls(queue, clock)]
    return _Calls(queues[0].mount, tables, rows_in(queues[0], clock).now)


def _stored_calls(queue: Tables, clock: Clock | None) -> list[Select[Any]]:
    """Return the stored columns of the queue's messages, and those of its dead letters."""
    tables = []
    for part in rows_in(queue, clock).parts:
        if {"queued", "dead"}.intersection(part.states):
            query = _labelled(
                ref=constant(f"{queue.name}:").concat(cast(part.id, Text)),
                queue=constant(queue.name),
                call_state=sql.as_text(part.state),
                stored_name=constant(stored_name(queue)),
                id=part.id,
                payload=part.json,
            )
            tables.append(query.where(*part.is_shown))
    return tables


def _select_steps(mounts: Sequence[_Calls]) -> Select[Any]:
    """Return the query for all steps, with `COLUMNS`."""
    queries = [query for calls in mounts for query in (_select_checkpoints(calls), _select_failed_steps(calls))]
    return _select_columns(union_all(*queries).subquery("all_steps"))


def _select_checkpoints(calls: _Calls) -> Select[Any]:
    """Return the query for the steps, sleeps and waits that the table `steps` has. Times are epoch seconds."""
    stored = union_all(*(_with_steps(calls.mount, table) for table in calls.tables)).subquery("stored_steps")
    # A filter passes through a window only if its column is in the partition.
    of_call = stored.c.queue, stored.c.ref, stored.c.call_state
    next_start = func.lead(stored.c.kept_at).over(partition_by=of_call, order_by=(stored.c.kept_at, stored.c.name))
    computed = (
        sql.task_in(document(stored.c.payload)).label("task"),
        document(stored.c.result).label("value"),
        next_start.label("next_start"),
    )
    kept = (column for column in stored.c if column is not stored.c.payload)
    rows = select(*kept, *computed).where(is_shown(stored)).subquery("checkpoints")
    step = StepFields(rows, CallSteps(calls.mount, rows.c.stored_name, rows.c.id), calls.now)
    query = _labelled(
        ref=rows.c.ref,
        task=rows.c.task,
        queue=rows.c.queue,
        call_state=rows.c.call_state,
        name=rows.c.name,
        kind=step.kind(),
        started_at=rows.c.kept_at,
        finished_at=step.finished_at(),
        result=step.result(),
        error=step.error(),
        waits_for_retry=case((rows.c.call_state == constant("dead"), false()), else_=step.waits_for_retry()),
        undo=step.undo(),
    )
    return query.where(rows.c.task != constant(""))


def _with_steps(mount: Naming, table: Select[Any]) -> Select[Any]:
    """Return the query for the calls of one table, with the stored columns of each of their rows in `steps`."""
    step = steps_table(mount).c
    call = table.selected_columns
    query = table.add_columns(step.name, step.kind, step.result, step.until, step.kept_at)
    return query.where(step.queue == call.stored_name, step.message_id == call.id)


def _select_failed_steps(calls: _Calls) -> Select[Any]:
    """Return the query for the failed steps that have no checkpoint, with the columns of `_select_checkpoints`."""
    field = constant('"step_failure"')  # to search for it is far cheaper than to parse each message
    with_failure = (table.where(sql.contains(table.selected_columns.payload, field)) for table in calls.tables)
    stored = union_all(*with_failure).subquery("stored_calls")
    call = select(stored, document(stored.c.payload).label("message")).subquery("failed_calls").c
    task = sql.task_in(call.message)
    name = sql.failed_step_in(call.message)
    started_at = sql.step_start_in(call.message)
    query = _labelled(
        ref=call.ref,
        task=task,
        queue=call.queue,
        call_state=call.call_state,
        name=name,
        kind=constant("step"),
        started_at=started_at,
        finished_at=sql.step_end_in(call.message),
        result=NO_TEXT,
        error=sql.step_error_in(call.message),
        waits_for_retry=false(),
        undo=NO_TEXT,
    )
    is_missing = CallSteps(calls.mount, call.stored_name, call.id).lacks(name, started_at)
    return query.where(task != constant(""), name.is_not(None), is_missing)


def _select_columns(steps: Subquery) -> Select[Any]:
    """Return `COLUMNS` for the rows of `_select_checkpoints`."""
    step = steps.c
    other_than_text: dict[str, Sql] = {
        "started_at": type_coerce(sql.instant(step.started_at), UtcDateTime),
        "finished_at": type_coerce(sql.instant(step.finished_at), UtcDateTime),
        "duration": type_coerce(step.finished_at - step.started_at, Double),
        "waits_for_retry": type_coerce(step.waits_for_retry, Boolean),
    }
    names = [column.name for column in COLUMNS]
    columns = {name: other_than_text[name] if name in other_than_text else _collated(step[name]) for name in names}
    return _labelled(**columns)


def _labelled(**columns: Sql) -> Select[Any]:
    return select(*(column.label(name) for name, column in columns.items()))
