"""Walks through the calls of one queue, from the highest id down, in statements that each read a limited range.

The database drops the rows whose text cannot match, which is much quicker than parsing them. Python parses the rest.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from pydantic_core import from_json
from sqlalchemy import BigInteger, Select, bindparam, cast, false, or_, select, union_all

from qstore.calls import functions
from qstore.calls.filter import CallFilter, text_in_json
from qstore.calls.places import Place, connected, rows_in
from qstore.calls.records import STATES, CallStatus
from qstore.calls.rows import NO_TEXT, NO_TIME, Part, Sql
from qstore.clock import Clock
from qstore.validation import HIGHEST_INTEGER

RANGE = 50_000
"""The most rows of a table that one statement looks at."""

MOST = 2_000
"""The most rows that one statement returns."""

_LOWEST = -HIGHEST_INTEGER
_FIRST, _LAST, _MOST = (bindparam(name, type_=BigInteger) for name in ("first", "last", "most"))


class Scan:
    """The calls of a queue that match a filter.

    `is_dated`: only the calls with a `sent_at`, or only those without. `states`: narrows those of the filter.
    `with_history`: whether to read `started_at`, `error` and `waits_for`.
    """

    def __init__(
        self,
        queue: Place,
        clock: Clock | None,
        filter: CallFilter,
        *,
        last: int | None = HIGHEST_INTEGER,
        is_dated: bool | None = None,
        states: Sequence[str] = STATES,
        to_retry: bool = False,
        with_history: bool = False,
    ) -> None:
        self.queue = queue
        self.last = last
        """The highest id that is still to be read. None at the end."""
        self.looked_at = 0
        self._rows, self._filter, self._with_history = rows_in(queue, clock), filter, with_history
        self._since, self._until = self._time(filter.since), self._time(filter.until)
        if self._since is not None:  # a localqueue rounds its times down to milliseconds
            self._since -= timedelta(microseconds=self._since.microsecond % 1000)
        self._is_dated = is_dated
        self._states = [each for each in states if filter.states is None or each in filter.states]
        self._to_retry = to_retry
        self._parts = [part for part in self._rows.parts if self._can_match(part)]
        self._in_range: Select[Any] | None = None
        self._first: int | None = None
        self._range = MOST
        if not self._parts:
            self.last = None

    def step(self, most: int = MOST) -> list[CallStatus]:
        """Read the next rows, at most `most`. Returns those that match."""
        if self.last is None:
            return []
        if self._in_range is None:
            self._in_range = self._statement(None)
        most = min(most, MOST)
        with connected(self.queue) as connection:
            if self._first is None:
                ends = connection.execute(self._ends_of_range(), {"last": self.last}).one()
                self._first = max((each for each in ends if each is not None), default=_LOWEST)
            rows = connection.execute(self._in_range, {"first": self._first, "last": self.last, "most": most}).all()
        reached = rows[-1][0] if len(rows) == most else self._first
        if reached == self._first:
            self.looked_at += 0 if reached == _LOWEST else self._range
            self._first, self._range = None, min(self._range * 5, RANGE)
        self.last = None if reached <= _LOWEST else reached - 1
        return self._matching(rows)

    def among(self, ids: Sequence[int], transaction: Any = None) -> list[CallStatus]:
        """Return those of these calls that match, highest id first."""
        if not self._parts or not ids:
            return []
        with connected(self.queue, transaction) as connection:
            return self._matching(connection.execute(self._statement(ids), {"most": len(ids)}).all())

    def _time(self, given: float | datetime | None) -> datetime | None:
        if given is None or isinstance(given, datetime):
            return given
        with connected(self.queue) as connection:
            return _datetime(max(connection.execute(select(self._rows.now)).scalar_one() - given, 0))

    def _can_match(self, part: Part) -> bool:
        if self._is_dated is False and (self._since or self._until or (part.task is None and part.sent_at is not None)):
            return False
        if self._filter.group is not None and part.group is NO_TEXT:
            return False
        return not set(part.states).isdisjoint(self._states) and not (self._to_retry and part.can_retry is None)

    def _ends_of_range(self) -> Select[Any]:
        """Ids can have gaps of any size, so a range is measured in rows."""
        ends = (
            select(part.id).where(*part.in_queue, part.id <= _LAST).order_by(part.id.desc()).offset(self._range - 1)
            for part in self._parts
        )
        return select(*(each.limit(1).scalar_subquery() for each in ends))

    def _statement(self, ids: Sequence[int] | None) -> Select[Any]:
        parts = [select(self._of_part(part, ids).subquery()) for part in self._parts]
        united = union_all(*parts).subquery()
        found = select(united).order_by(united.c.id.desc()).limit(_MOST).subquery()
        history = [NO_TIME, NO_TEXT, NO_TEXT]
        if self._with_history:
            rows, id = self._rows, found.c.id
            history = [rows.started_at(id), rows.error(id, found.c.reason), rows.waits_for(id)]
        columns = found.c.id, found.c.state, found.c.task, found.c.json, found.c.group, found.c.attempts
        times = found.c.sent_at, found.c.finished_at, history[0].label("started_at")
        return select(*columns, *times, history[1].label("error"), history[2].label("waits_for")).order_by(
            found.c.id.desc()
        )

    def _of_part(self, part: Part, ids: Sequence[int] | None) -> Select[Any]:
        columns = {
            "id": part.id,
            "state": part.state,
            "task": NO_TEXT if part.task is None else part.task,
            "json": functions.undecoded(part.json),
            "group": functions.undecoded(part.group),
            "attempts": cast(part.attempts, BigInteger),
            "sent_at": NO_TIME if part.sent_at is None else part.sent_at,
            "finished_at": part.finished_at,
            "reason": part.reason,
        }
        chosen = part.id.between(_FIRST, _LAST) if ids is None else part.id.in_(ids)
        query = select(*(column.label(name) for name, column in columns.items()))
        query = query.where(*part.in_queue, chosen, *self._conditions(part), *part.is_shown)
        return query.order_by(part.id.desc()).limit(_MOST)

    def _conditions(self, part: Part) -> list[Sql]:
        """Conditions that each matching row meets. `_matching` checks the rest."""
        filter, conditions = self._filter, list[Sql]()
        texts = filter.texts_in_arguments()
        if part.task is None:
            texts += [['"kind"']] if filter.task is None else [[text_in_json(filter.task)], ['"kind"']]
        elif filter.task is not None:
            conditions.append(part.task == filter.task)
        if filter.group is not None:
            conditions.append(part.group == filter.group)
        if part.sent_at is None:
            texts += [['"sent_at"']] if self._is_dated else []
        else:
            if self._is_dated is not None:
                conditions.append(part.sent_at.is_not(None) if self._is_dated else part.sent_at.is_(None))
            if self._since is not None:
                conditions.append(part.sent_at >= self._since.timestamp() - 0.001)
            if self._until is not None:
                conditions.append(part.sent_at <= self._until.timestamp() + 0.001)
        conditions += [or_(false(), *(functions.contains(part.json, text) for text in each)) for each in texts]
        if not set(part.states).issubset(self._states):
            conditions.append(part.state.in_(self._states))
        if self._to_retry and part.can_retry is not None:
            conditions.append(part.can_retry)
        return conditions

    def _matching(self, rows: Sequence[Sequence[Any]]) -> list[CallStatus]:
        return [call for call in map(self._match, rows) if call is not None]

    def _match(self, row: Sequence[Any]) -> CallStatus | None:
        id, state, task, json, group, attempts, sent, finished, started, error, waits_for = row
        arguments = _object(json)
        if task is None:
            message = arguments or {}
            if not isinstance(task := message.get("kind"), str) or not task:
                return None
            arguments = data if isinstance(data := message.get("data"), dict) else {}
            sent = message.get("sent_at") if sent is None else sent
        if self._filter.task not in (None, task) or not self._filter.accepts_arguments(arguments):
            return None
        if not self._is_in_time(sent_at := _datetime(sent)):
            return None
        return CallStatus(
            ref=f"{self.queue.name}:{id}",
            task=task,
            queue=self.queue.name,
            group=group.decode(errors="replace") if isinstance(group, bytes) else group,
            arguments=arguments,
            state=state,
            attempts=attempts,
            sent_at=sent_at,
            started_at=_datetime(started),
            finished_at=_datetime(finished),
            error=error,
            waits_for=waits_for if state == "queued" else None,
        )

    def _is_in_time(self, sent_at: datetime | None) -> bool:
        if sent_at is None:
            return not (self._is_dated or self._since or self._until)
        return self._is_dated is not False and (self._since or sent_at) <= sent_at <= (self._until or sent_at)


def _object(json: str | bytes | None) -> dict[str, Any] | None:
    try:
        value = from_json(json or "null", allow_inf_nan=False)
    except ValueError:
        return None
    return value if isinstance(value, dict) else None


def _datetime(epoch: Any) -> datetime | None:
    is_time = type(epoch) in (int, float) and 0 <= epoch <= functions.LAST_SECOND
    return datetime.fromtimestamp(epoch, UTC) if is_time else None
