"""The query of `qstore_calls_view`.

Each queue adds only short queries for its stored columns. The long expressions, which parse JSON and read the history,
stand once for all queues of a mount. The layers are subqueries: behind a WITH clause, PostgreSQL would compute all
calls before `ORDER BY … LIMIT`.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from sqlalchemy import (
    BigInteger,
    Dialect,
    Select,
    Subquery,
    Text,
    case,
    cast,
    func,
    select,
    union_all,
)

from qstore.backends.dialects import sql_of
from qstore.calls import times
from qstore.calls.locations import Tables, rows_in, stored_name
from qstore.calls.rows import NO_TIME, History, Part, Sql, constant
from qstore.formats.naming import Naming
from qstore.orm import call_functions as sql
from qstore.orm.documents import document
from qstore.orm.index_hints import without_merging


def view_sql(queues: Sequence[Tables], dialect: Dialect) -> str:
    """Return the query of `qstore_calls_view`, without parameters. It needs the table `calls` of each mount.

    Its columns are those of `Call`, and `wait` and `duration` in seconds.
    """
    by_mount: dict[Naming, list[Tables]] = {}
    for queue in queues:
        by_mount.setdefault(queue.mount, []).append(queue)
    queries = [_of_mount(of_mount) for of_mount in by_mount.values()]
    query = union_all(*queries)
    return str(query.compile(dialect=dialect, compile_kwargs={"literal_binds": True}))


def empty_view_sql(dialect: Dialect) -> str:
    """Return a query with the columns of `view_sql` and no rows."""
    forms = sql_of(dialect)
    types = {
        "ref": forms.text_type,
        "id": forms.bigint_type,
        **dict.fromkeys(("task", "queue", "group"), forms.text_type),
        "arguments": forms.json_type,
        "state": forms.text_type,
        "attempts": forms.bigint_type,
        **dict.fromkeys(("sent_at", "started_at", "finished_at"), forms.time_type),
        "error": forms.text_type,
        **dict.fromkeys(("wait", "duration"), forms.float_type),
        "waits_for": forms.text_type,
    }
    return forms.empty_query(types)


def _of_mount(queues: Sequence[Tables]) -> Select[Any]:
    """Return the query for the calls of the queues of one mount."""
    call = _with_start(queues).c
    history = History(queues[0].mount, call.stored_name)
    is_dead = call.state == constant("dead")
    finished_at = case((is_dead, times.end_of_dead_call(call.ended_at, call.started_at)), else_=call.ended_at)
    return _select(
        {
            "ref": call.queue.concat(constant(":")).concat(cast(call.id, Text)),
            "id": call.id,
            "task": call.task,
            "queue": call.queue,
            "group": call.group_id,
            "arguments": call.arguments,
            "state": call.state,
            "attempts": call.attempts,
            "sent_at": sql.instant(call.sent_at),
            "started_at": sql.instant(call.started_at),
            "finished_at": sql.instant(finished_at),
            "error": history.error(call.id, call.reason),
            "wait": call.started_at - call.sent_at,
            "duration": times.duration(call.state, call.started_at, call.ended_at, history.run_time(call.id)),
            "waits_for": sql.as_text(case((call.state == constant("queued"), history.waits_for(call.id)))),
        }
    )


def _with_start(queues: Sequence[Tables]) -> Subquery:
    """Return the calls of a mount with `started_at`, which several columns of the view need."""
    calls = union_all(_in_queues(queues), _in_history(queues)).subquery("all_calls")
    history = History(queues[0].mount, calls.c.stored_name)
    started_at = history.started_at(calls.c.id, calls.c.stored_sent_at, calls.c.first_start)
    return select(calls, started_at.label("started_at")).subquery("started")


def _in_queues(queues: Sequence[Tables]) -> Select[Any]:
    """Return the query for the calls that are messages or dead letters, with the fields of their JSON."""
    queries = []
    for queue in queues:
        for part in rows_in(queue, None).parts:
            if part.task is not None:
                continue
            queries.append(_stored(queue, part))
    stored = union_all(*queries).subquery("in_queues")
    parsed = _select(_as_stored(stored) | {"message": document(stored.c.json)}).subquery("parsed")
    task = sql.task_in(parsed.c.message)
    fields = {
        "task": task,
        "arguments": sql.arguments_in(parsed.c.message),
        "sent_at": func.coalesce(sql.sent_at_in(parsed.c.message), parsed.c.stored_sent_at),
        "first_start": sql.started_at_in(parsed.c.message),
    }
    query = _select(_as_stored(parsed) | fields).where(task != constant(""))
    return without_merging(query, parsed)  # otherwise, each field validates the JSON


def _in_history(queues: Sequence[Tables]) -> Select[Any]:
    """Return the query for the calls that have left their queues, with the columns of `_in_queues`."""
    queries = [
        _stored(queue, part).add_columns(part.task.label("task")).where(part.task != constant(""))
        for queue in queues
        for part in rows_in(queue, None).parts
        if part.task is not None
    ]
    stored = union_all(*queries).subquery("in_history")
    fields = {
        "task": stored.c.task,
        "arguments": document(stored.c.json),
        "sent_at": stored.c.stored_sent_at,
        "first_start": NO_TIME,
    }
    return _select(_as_stored(stored) | fields)


def _as_stored(rows: Subquery) -> dict[str, Sql]:
    """Return the columns that are read in the same way for a message and for a row of the history."""
    names = "queue", "stored_name", "id", "group_id", "state", "attempts", "stored_sent_at", "ended_at", "reason"
    return {name: rows.c[name] for name in names}


def _stored(queue: Tables, part: Part) -> Select[Any]:
    """Return the query for the stored columns of the calls of a queue in one table."""
    columns = {
        "queue": constant(queue.name),
        "stored_name": constant(stored_name(queue)),
        "id": part.id,
        "group_id": sql.group_id(part.group),
        "state": part.state,
        "attempts": cast(part.attempts, BigInteger),
        "stored_sent_at": NO_TIME if part.sent_at is None else part.sent_at,
        "ended_at": part.finished_at,
        "reason": part.reason,
        "json": part.json,
    }
    return _select(columns).where(*part.in_queue, *part.is_shown)


def _select(columns: Mapping[str, Sql]) -> Select[Any]:
    return select(*(column.label(name) for name, column in columns.items()))
