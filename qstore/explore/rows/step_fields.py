"""The SQL that reads the table `steps`: the fields of a checkpoint, and lookups among the rows of its call."""

from dataclasses import dataclass

from sqlalchemy import FromClause, Text, case, false, func, literal_column, select, true

from qstore.calls.rows import Sql, constant, table
from qstore.calls.steps.undos import HAS_UNDO, UNDOS, undo_name
from qstore.calls.trail import CANCELLED, LONGEST_ERROR
from qstore.formats.naming import Naming
from qstore.orm import call_functions as sql
from qstore.orm import mysql
from qstore.orm.functions import define
from qstore.stores import ACTIVITY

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


def steps_table(mount: Naming) -> FromClause:
    """Return the table `steps` of a mount, under a new alias."""
    return table(mount, ACTIVITY.name, "steps", "queue", "message_id", "name", "kind", "result", "until", "kept_at")


def is_shown(steps: FromClause) -> Sql:
    """Return whether a row is a step, a sleep or a wait, and no marker."""
    return _is_among(steps.c.kind, "step", "sleep", *_ERRORS, *_OPEN_WAITS, *_ENDED_WAITS)


@dataclass(frozen=True, slots=True, eq=False)
class CallSteps:
    """Lookups among the rows that a call has in the table `steps`. The enclosing query names the call."""

    mount: Naming
    stored_name: Sql
    id: Sql

    def lacks(self, name: Sql, started_at: Sql) -> Sql:
        """Return whether a failed step is missing from the checkpoints. This is `Recovery.lacks` in SQL."""
        steps = steps_table(self.mount)
        has_checkpoint = self._has_row(steps, steps.c.name == name, is_shown(steps))
        has_later_step = self._has_row(steps, steps.c.kept_at > started_at, is_shown(steps))
        return ~has_checkpoint & (~has_later_step | self.is_undoing())

    def has_undone(self, name: Sql) -> Sql:
        """Return whether the undo of a step has succeeded."""
        undo = steps_table(self.mount)
        return self._has_row(undo, undo.c.name == constant(undo_name("")).concat(name), undo.c.kind == constant("step"))

    def is_cancelling(self) -> Sql:
        """Return whether the call was cancelled, and still has to run its undos."""
        marker = steps_table(self.mount)
        return self._has_row(marker, marker.c.name == constant(UNDOS.name), marker.c.kind == constant("cancelling"))

    def is_undoing(self) -> Sql:
        """Return whether the call runs only its undos from now on."""
        marker = steps_table(self.mount)
        have_begun = (marker.c.kind == constant("undoable")) & (marker.c.result != constant(""))
        return self.is_cancelling() | self._has_row(marker, marker.c.name == constant(UNDOS.name), have_begun)

    def _has_row(self, steps: FromClause, *conditions: Sql) -> Sql:
        """Return whether a row of the call meets the conditions. `steps` is the alias that the conditions use."""
        of_call = steps.c.queue == self.stored_name, steps.c.message_id == self.id
        return select(_ONE).select_from(steps).where(*of_call, *conditions).correlate_except(steps).exists()


class StepFields:
    """The fields of `StepStatus` for checkpoints. Times are epoch seconds.

    `rows` has the stored columns of a checkpoint, its parsed result as `value`, and the `next_start` in its call.
    """

    def __init__(self, rows: FromClause, call: CallSteps, now: Sql) -> None:
        self._row = rows.c
        self._json = rows.c.value
        self._call = call
        self._now = now

    def kind(self) -> Sql:
        """Return `step`, `sleep` or `wait`."""
        return case(
            (self._is("step", *_ERRORS), constant("step")),
            (self._is("sleep"), constant("sleep")),
            else_=constant("wait"),
        )

    def finished_at(self) -> Sql:
        """Return the end, or NULL while the call still sleeps or waits here."""
        row = self._row
        end = sql.least(func.coalesce(row.until, row.kept_at), func.coalesce(row.next_start, self._now))
        return case((~self._is_open() | row.next_start.is_not(None), sql.greatest(row.kept_at, end)))

    def result(self) -> Sql:
        """Return the JSON text of a step's return value or of a signal, or NULL."""
        text = case((self._is("step"), _returned(self._json)), (self._is("signal"), self._row.result))
        return func.nullif(text, constant("null"), type_=Text)

    def error(self) -> Sql:
        """Return the error of the step or wait, or NULL."""
        summary = func.substr(_field(self._json, constant("summary")), _ONE, literal_column(str(LONGEST_ERROR)))
        queue, id, state = (_item(self._json, literal_column(index)) for index in "012")
        ending = case((state == constant("expired"), constant(" has expired")), else_=constant(" was cancelled"))
        call_failed = constant("CallFailed: the call ").concat(queue).concat(constant(":")).concat(id).concat(ending)
        was_cut_short = self._is_open() & self._row.next_start.is_not(None) & self._call.is_cancelling()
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
        can_run = ~self._call.is_undoing() | _starts_with(self._row.name, undo_name(""))
        return case((self._is("failed") & (failures != constant("0")) & ~is_final & can_run, true()), else_=false())

    def undo(self) -> Sql:
        """Return `done`, `pending` or NULL."""
        is_undone = self._call.has_undone(self._row.name)
        has_undo = self._is("step") & _starts_with(self._row.result, HAS_UNDO)
        return case((is_undone, constant("done")), (has_undo, constant("pending")))

    def _is(self, *kinds: str) -> Sql:
        return _is_among(self._row.kind, *kinds)

    def _is_open(self) -> Sql:
        left_at = func.coalesce(self._row.next_start + _ONE, self._now)
        return self._is(*_OPEN_WAITS) | (self._is("sleep") & (self._row.until > left_at))


def _is_among(value: Sql, *texts: str) -> Sql:
    return value.in_([constant(text) for text in texts])


def _starts_with(value: Sql, text: str) -> Sql:
    return func.substr(value, _ONE, literal_column(str(len(text)))) == constant(text)
