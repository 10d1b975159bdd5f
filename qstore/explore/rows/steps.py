"""The steps of unfinished and dead calls, for `view.steps` and its SQL view.

This is `trail.of_unfinished` in SQL, with the failed step that `trail.for_timeline` adds.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from sqlalchemy import (
    Boolean,
    Dialect,
    Double,
    FromClause,
    Select,
    Text,
    case,
    cast,
    false,
    func,
    literal_column,
    select,
    true,
    type_coerce,
    union_all,
)

from qstore.activity import ActivityRepository
from qstore.activity.models import UtcDateTime
from qstore.backends.backend import backend_of
from qstore.backends.dialects import sql_of
from qstore.calls.places import Tables, connected, rows_in, stored_name
from qstore.calls.rows import NO_TEXT, Part, Sql, constant, table
from qstore.calls.steps.undos import HAS_UNDO, UNDOS, undo_name
from qstore.calls.trail import CANCELLED, LONGEST_ERROR
from qstore.common.clock import Clock
from qstore.common.validation import check_text
from qstore.explore.rows.columns import Column
from qstore.explore.rows.reading import Reader
from qstore.orm import call_functions as sql
from qstore.orm import mysql
from qstore.orm.functions import define
from qstore.orm.json import document
from qstore.stores import ACTIVITY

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

_ERRORS = ("error", "forgotten error", "failed")
_OPEN_WAITS = ("waiting", "waiting for calls")
_ENDED_WAITS = ("signal", "no signal", "calls ended", "call failed")

_ONE: Sql = literal_column("1")

# With two paths, SQLite returns `[value,null]`. With one path, it would round floats, and turn `true` into 1.
_returned = define(
    Text(),
    "SELECT substr(pair, 2, length(pair) - 7) FROM (SELECT json_extract(<0>, '$.data.return', '$.absent') AS pair)",
    "CAST(<0> -> 'data' -> 'return' AS text)",
    mysql.exact("json_extract(<0>, '$.data.return')"),
)
_field = define(
    Text(), "CAST(json_extract(<0>, '$.' || <1>) AS TEXT)", "<0> ->> <1>", mysql.text_at("concat('$.', <1>)")
)
_item = define(
    Text(),
    "CAST(json_extract(<0>, '$[' || <1> || ']') AS TEXT)",
    "<0> ->> <1>",
    mysql.text_at("concat('$[', <1>, ']')"),
)


def records(queues: Sequence[Reader], task: str | None) -> list[dict[str, Any]]:
    """Return the values of `COLUMNS`, sorted by queue, call and start."""
    if task is not None:
        check_text("task", task)
    found = []
    for queue in queues:
        steps = union_all(*_selects(queue.place, queue.clock)).subquery()
        # The refs of a queue differ only in their ids, so a shorter ref has a lower id.
        query = select(steps).order_by(func.length(steps.c.ref), steps.c.ref, steps.c.started_at, steps.c.name)
        if task is not None:
            query = query.where(steps.c.task == task)
        with connected(queue.place) as connection:
            ActivityRepository(connection, naming=queue.place.mount).require_calls()
            with backend_of(connection).without_jit(connection):
                rows = connection.execute(query).mappings().all()
        found += [{**row, "result": json.loads(row["result"] or "null")} for row in rows]
    return found


def view_sql(queues: Sequence[Tables], dialect: Dialect) -> str:
    """Return the query of `qstore_steps_view`, without parameters. It needs the table `steps` of each mount."""
    return str(union_all(*(part for queue in queues for part in _selects(queue, None))).compile(dialect=dialect))


def empty_view_sql(dialect: Dialect) -> str:
    """Return a query with the columns of `view_sql` and no rows."""
    forms = sql_of(dialect)
    types = {"instant": forms.time_type, "number": forms.float_type, "truth": forms.boolean_type}
    return forms.empty_query({column.name: types.get(column.kind, forms.text_type) for column in COLUMNS})


def _selects(queue: Tables, clock: Clock | None) -> list[Select[Any]]:
    """Return the queries for the steps of the queue's messages, and for those of its dead letters."""
    rows = rows_in(queue, clock)
    selects = []
    for part in rows.parts:
        if {"queued", "dead"}.intersection(part.states):
            selects.append(_select_checkpoints(queue, part, rows.now))
            selects.append(_select_failed_step(queue, part))
    return selects


def _select_checkpoints(queue: Tables, call: Part, now: Sql) -> Select[Any]:
    step = _StepSql(queue, now)
    query = _select(
        queue,
        call,
        name=step.row.name,
        kind=step.kind(),
        started_at=step.row.kept_at,
        finished_at=step.finished_at(),
        result=step.result(),
        error=step.error(),
        waits_for_retry=false() if "dead" in call.states else step.waits_for_retry(),
        undo=step.undo(),
    )
    return query.where(call.id == step.row.message_id)


def _select_failed_step(queue: Tables, call: Part) -> Select[Any]:
    """Return the query for a failed step that has no checkpoint. This is `Recovery.lacks` in SQL."""
    message = document(call.json)
    name = sql.failed_step_in(message)
    started_at = sql.step_start_in(message)
    query = _select(
        queue,
        call,
        name=name,
        kind=constant("step"),
        started_at=started_at,
        finished_at=sql.step_end_in(message),
        result=NO_TEXT,
        error=sql.step_error_in(message),
        waits_for_retry=false(),
        undo=NO_TEXT,
    )
    steps = _steps_table(queue)
    has_checkpoint = _has_row(queue, call.id, steps, steps.c.name == name, _is_shown(steps))
    has_later_step = _has_row(queue, call.id, steps, steps.c.kept_at > started_at, _is_shown(steps))
    return query.where(
        sql.contains(call.json, constant('"step_failure"')),  # this is far cheaper than parsing each message
        name.is_not(None),
        ~has_checkpoint,
        ~has_later_step | _is_undoing(queue, call.id),
    )


def _select(
    queue: Tables,
    call: Part,
    *,
    name: Sql,
    kind: Sql,
    started_at: Sql,
    finished_at: Sql,
    result: Sql,
    error: Sql,
    waits_for_retry: Sql,
    undo: Sql,
) -> Select[Any]:
    """Return a query with `COLUMNS`, for the calls in one table and the fields of a step. Times are epoch seconds."""
    task = sql.task_in(document(call.json))
    columns: dict[str, Sql] = {
        "ref": constant(f"{queue.name}:").concat(cast(call.id, Text)),
        "task": task,
        "queue": constant(queue.name),
        "call_state": call.state,
        "name": name,
        "kind": kind,
        "started_at": type_coerce(sql.instant(started_at), UtcDateTime),
        "finished_at": type_coerce(sql.instant(finished_at), UtcDateTime),
        "duration": type_coerce(finished_at - started_at, Double),
        "result": result,
        "error": error,
        "waits_for_retry": type_coerce(waits_for_retry, Boolean),
        "undo": undo,
    }
    labelled = (column.label(label) for label, column in columns.items())
    return select(*labelled).where(*call.is_shown, task != constant(""))


class _StepSql:
    """The fields of `StepStatus` for the checkpoints of a queue. Times are epoch seconds."""

    def __init__(self, queue: Tables, now: Sql) -> None:
        self._queue = queue
        self._now = now
        steps = _steps_table(queue)
        order = steps.c.kept_at, steps.c.name
        next_start = func.lead(steps.c.kept_at).over(partition_by=steps.c.message_id, order_by=order)
        query = select(steps, next_start.label("next_start")).where(_is_in_queue(queue, steps), _is_shown(steps))
        self.row = query.subquery().c
        self._json = document(self.row.result)

    def kind(self) -> Sql:
        """Return `step`, `sleep` or `wait`."""
        return case(
            (self._is("step", *_ERRORS), constant("step")),
            (self._is("sleep"), constant("sleep")),
            else_=constant("wait"),
        )

    def finished_at(self) -> Sql:
        """Return the end, or NULL while the call still sleeps or waits here."""
        row = self.row
        end = sql.least(func.coalesce(row.until, row.kept_at), func.coalesce(row.next_start, self._now))
        return case((~self._is_open() | row.next_start.is_not(None), sql.greatest(row.kept_at, end)))

    def result(self) -> Sql:
        """Return the JSON text of a step's return value or of a signal, or NULL."""
        text = case((self._is("step"), _returned(self._json)), (self._is("signal"), self.row.result))
        return func.nullif(text, constant("null"), type_=Text)

    def error(self) -> Sql:
        """Return the error of the step or wait, or NULL."""
        summary = func.substr(_field(self._json, constant("summary")), _ONE, literal_column(str(LONGEST_ERROR)))
        queue, id, state = (_item(self._json, literal_column(index)) for index in "012")
        ending = case((state == constant("expired"), constant(" has expired")), else_=constant(" was cancelled"))
        call_failed = constant("CallFailed: the call ").concat(queue).concat(constant(":")).concat(id).concat(ending)
        is_cancelling = _is_cancelling(self._queue, self.row.message_id)
        was_cut_short = self._is_open() & self.row.next_start.is_not(None) & is_cancelling
        return case(
            (self._is(*_ERRORS), summary),
            (self._is("no signal"), constant("NoSignal: the signal has not come before the timeout")),
            (self._is("call failed"), call_failed),
            (was_cut_short, constant(CANCELLED)),
        )

    def waits_for_retry(self) -> Sql:
        """Return whether the step gets another attempt, if its call is not dead."""
        failures = func.coalesce(_field(self._json, constant("failures")), constant("0"))
        is_final = _is_among(func.coalesce(_field(self._json, constant("is_final")), constant("0")), "1", "true")
        can_run = ~_is_undoing(self._queue, self.row.message_id) | _starts_with(self.row.name, undo_name(""))
        return case((self._is("failed") & (failures != constant("0")) & ~is_final & can_run, true()), else_=false())

    def undo(self) -> Sql:
        """Return `done`, `pending` or NULL."""
        undo = _steps_table(self._queue)
        is_named = undo.c.name == constant(undo_name("")).concat(self.row.name)
        is_undone = _has_row(self._queue, self.row.message_id, undo, is_named, undo.c.kind == constant("step"))
        has_undo = self._is("step") & _starts_with(self.row.result, HAS_UNDO)
        return case((is_undone, constant("done")), (has_undo, constant("pending")))

    def _is(self, *kinds: str) -> Sql:
        return _is_among(self.row.kind, *kinds)

    def _is_open(self) -> Sql:
        left_at = func.coalesce(self.row.next_start + _ONE, self._now)
        return self._is(*_OPEN_WAITS) | (self._is("sleep") & (self.row.until > left_at))


def _is_cancelling(queue: Tables, id: Sql) -> Sql:
    marker = _steps_table(queue)
    return _has_row(queue, id, marker, marker.c.name == constant(UNDOS.name), marker.c.kind == constant("cancelling"))


def _is_undoing(queue: Tables, id: Sql) -> Sql:
    marker = _steps_table(queue)
    have_begun = (marker.c.kind == constant("undoable")) & (marker.c.result != constant(""))
    return _is_cancelling(queue, id) | _has_row(queue, id, marker, marker.c.name == constant(UNDOS.name), have_begun)


def _has_row(queue: Tables, id: Sql, steps: FromClause, *conditions: Sql) -> Sql:
    """Return whether a call has a row that meets the conditions. `steps` is the alias that the conditions use."""
    query = select(_ONE).select_from(steps).where(_is_in_queue(queue, steps), steps.c.message_id == id, *conditions)
    return query.correlate_except(steps).exists()


def _is_shown(steps: FromClause) -> Sql:
    """Return whether a row is a step, a sleep or a wait, and no marker."""
    return _is_among(steps.c.kind, "step", "sleep", *_ERRORS, *_OPEN_WAITS, *_ENDED_WAITS)


def _is_in_queue(queue: Tables, steps: FromClause) -> Sql:
    return steps.c.queue == constant(stored_name(queue))


def _steps_table(queue: Tables) -> FromClause:
    columns = "queue", "message_id", "name", "kind", "result", "until", "kept_at"
    return table(queue.mount, ACTIVITY.name, "steps", *columns)


def _is_among(value: Sql, *texts: str) -> Sql:
    return value.in_([constant(text) for text in texts])


def _starts_with(value: Sql, text: str) -> Sql:
    return func.substr(value, _ONE, literal_column(str(len(text)))) == constant(text)
