"""`CallReader`: asks about the calls of some queues and finds them, without the application's code."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from math import inf

from pydantic_core import from_json, to_json
from sqlalchemy import inspect, or_, select

from qstore.activity import ActivityRepository
from qstore.calls import search, trail
from qstore.calls.causes import BY_CANCEL, Cause, cause_key
from qstore.calls.filter import CallFilter
from qstore.calls.origins import Origin, SentCall, decode_sent
from qstore.calls.places import Place, connected, rows_in, stored_name
from qstore.calls.records import CallCount, CallPage, CallStatus, Progress, parse_ref
from qstore.calls.rows import table
from qstore.calls.search import Scan
from qstore.calls.steps import COLUMNS, Checkpoint
from qstore.calls.steps.recovery import Recovery
from qstore.calls.stored import (
    StepFailure,
    StoredCall,
    origin_key,
    progress_key,
    result_key,
    sent_prefix,
    step_key,
    trail_key,
)
from qstore.calls.stores import in_batches
from qstore.common.clock import Clock
from qstore.common.validation import HIGHEST_INTEGER, check_choice, check_int, check_list
from qstore.orm.functions import undecoded
from qstore.stores import ACTIVITY, LOCALKV, QUEUES

BATCH = 500
"""The most calls that one statement reads by their ids, or that an action changes in one transaction of its own."""

ALL = CallFilter()


class CallReader:
    """Reads and finds the calls in some stores, such as `view.places`.

    The binds must be sync. Each method raises a FormatError if a queue that it reads lacks the revision for calls.
    """

    def __init__(self, places: Iterable[Place], clock: Clock | None = None) -> None:
        self._places = list(places)
        self._clock = clock
        self._queues = {place.name: place for place in self._places if place.store in QUEUES}

    def status(self, ref: str) -> CallStatus | None:
        """Return what is known about a call, or None."""
        return next(iter(self.statuses([ref])), None)

    def statuses(self, refs: Iterable[str]) -> list[CallStatus]:
        """Return the status of each of these calls that is known."""
        found = []
        for queue, ids in self._named(refs):
            self._require_revision([queue])
            for batch in in_batches(ids, BATCH):
                found += Scan(queue, self._clock, ALL, with_history=True).among(batch)
        return self._with_progress(found)

    def result_json(self, ref: str) -> bytes | None:
        """Return the JSON of the value that a call has returned. None if none is kept."""
        return None if (stored := self.stored_result(ref)) is None else to_json(from_json(stored)["data"]["return"])

    def stored_result(self, ref: str) -> bytes | None:
        """Return the stored bytes of a call's result, which the task decodes. None if no result is kept."""
        for queue, [id] in self._named([ref]):
            key = result_key(f"{stored_name(queue)}:{id}")
            return self._values(queue, [key]).get(key)
        return None

    def why_cancelled(self, ref: str) -> Cause | None:
        """Return what has cancelled a call. None if the call is not cancelled."""
        for queue, [id] in self._named([ref]):
            key = cause_key(f"{stored_name(queue)}:{id}")
            if (value := self._values(queue, [key]).get(key)) is None:
                return BY_CANCEL if (call := self.status(ref)) and call.state == "cancelled" else None
            cause = Cause.decode(value)
            return cause._replace(ref=self._shown_ref(queue, cause.ref)) if cause and cause.ref else cause
        return None

    def steps(self, ref: str) -> list[trail.StepStatus]:
        """Return the steps, sleeps and waits of a call, oldest first. A finished call has its last 100."""
        return [] if (call := self.status(ref)) is None else self.steps_of(call)[0]

    def steps_of(self, call: CallStatus) -> tuple[list[trail.StepStatus], Recovery]:
        """Return the steps, sleeps and waits of a call whose status the caller has already read, and their state."""
        for queue, [id] in self._named([call.ref]):
            checkpoints, now = self._checkpoints(queue, [id])
            recovery = Recovery(checkpoints.get(id, ()), is_dead=call.state == "dead")
            if checkpoints:
                return trail.of_unfinished(recovery, now), recovery
            key = trail_key(f"{stored_name(queue)}:{id}")
            return trail.decode(self._values(queue, [key]).get(key, b"[]")), recovery
        return [], Recovery([], is_dead=False)

    def step_failure(self, call: CallStatus) -> StepFailure | None:
        """Return the failure of a step that the message or dead letter of a call has recorded."""
        for queue, [id] in self._named([call.ref] if call.state in ("queued", "running", "dead") else []):
            [part] = (it for it in rows_in(queue, self._clock).parts if it.task is None and call.state in it.states)
            with connected(queue) as connection:
                text = connection.scalar(select(undecoded(part.json)).where(part.id == id))
            if text is not None and (stored := StoredCall.parse(queue.name, id, text)) is not None:
                return stored.step_failure
        return None

    def running_step(self, call: CallStatus) -> trail.RunningStep | None:
        """Return the step or undo that a call is running. Workers write it once a second."""
        for queue, [id] in self._named([call.ref] if call.state == "running" else []):
            for fields in map(from_json, self._values(queue, [step_key(f"{stored_name(queue)}:{id}")]).values()):
                finished = {each.name for each in self.steps_of(call)[0] if each.error is None}
                if fields["attempt"] == call.attempts and fields["name"] not in finished:
                    since = datetime.fromtimestamp(fields["since"], UTC) if "since" in fields else None
                    return trail.RunningStep(fields["name"], since)
        return None

    def sent_by(self, ref: str) -> Origin | None:
        """Return the call that has sent a call, and its step. None if no call has, or if the call is forgotten."""
        for queue, [id] in self._named([ref]):
            for value in self._values(queue, [origin_key(f"{stored_name(queue)}:{id}")]).values():
                sender, step = from_json(value)
                return Origin(self._shown_ref(queue, sender), step)
        return None

    def sent_calls(self, ref: str, limit: int = 100) -> list[SentCall]:
        """Return the first `limit` calls that a call has sent, in the order of the sends."""
        sent: dict[str, str | None] = {}
        for queue, [id] in self._named([ref]):
            stored = decode_sent(self._values_under(queue, sent_prefix(f"{stored_name(queue)}:{id}"), limit))
            sent = {self._shown_ref(queue, each): step for each, step in list(stored.items())[:limit]}
        known = {call.ref: call for call in self.statuses(list(sent))}
        return [SentCall(each, step, known.get(each)) for each, step in sent.items()]

    def describe_state(self, call: CallStatus) -> str:
        """Return the state of a call in words, which include a pending cancellation."""
        return f"{call.state}, with a pending cancellation" if self.steps_of(call)[1].is_cancelling else call.state

    def find(
        self, filter: CallFilter = ALL, limit: int = 100, *, after: str | None = None, seconds: float = inf
    ) -> CallPage:
        """Return a page of calls, newest first. `after`: `next` of the page before. `seconds`: how long to search."""
        limit = check_int("limit", limit, at_least=1, at_most=HIGHEST_INTEGER - 1)
        deadline = time.monotonic() + seconds
        page = search.page(self._chosen(filter), self._clock, filter, limit, after, deadline)
        return replace(page, calls=self._with_progress(page.calls))

    def count(
        self, filter: CallFilter = ALL, cap: int | None = None, *, seconds: float = inf, to: str | None = None
    ) -> CallCount:
        """Count calls, up to `cap` and for about `seconds`.

        `to`: "cancel", "retry" or "retry-steps", to count only the calls that this action would change.
        """
        number = 0
        deadline = time.monotonic() + seconds
        scans = [self._scan(queue, filter, to) for queue in self._chosen(filter)]
        most = HIGHEST_INTEGER if cap is None else cap
        up_to = dict[str, int]()
        while scans:
            for scan in scans:
                if found := scan.step():
                    number += len(found)
                    up_to.setdefault(scan.queue.name, found[0].id)
            scans = [scan for scan in scans if scan.last is not None]
            if number > most or time.monotonic() >= deadline:
                break
        unread = {scan.queue.name: scan.last for scan in scans if scan.last is not None}
        return CallCount(min(number, most), not scans and number <= most, unread | up_to)

    def _checkpoints(self, queue: Place, ids: Sequence[int]) -> tuple[dict[int, list[Checkpoint]], float]:
        """Return the checkpoints of the calls that have any, and in that case also the time of the store."""
        names = COLUMNS.split(", ")
        steps = table(queue.mount, ACTIVITY.name, "steps", "queue", "message_id", *names).c
        query = select(rows_in(queue, self._clock).now, steps.message_id, *(steps[name] for name in names))
        with connected(queue) as connection:
            rows = connection.execute(query.where(steps.queue == stored_name(queue), steps.message_id.in_(ids))).all()
        checkpoints: dict[int, list[Checkpoint]] = {}
        for _, id, *columns in rows:
            checkpoints.setdefault(id, []).append(Checkpoint(*columns))
        return checkpoints, float(rows[0][0]) if rows else 0

    def _chosen(self, filter: CallFilter) -> list[Place]:
        names = self._queues if filter.queue is None else [check_choice("queue", filter.queue, tuple(self._queues))]
        queues = [self._queues[name] for name in names]
        if any(queue.naming.queue for queue in queues):  # only named queues can be those of a `Tasks`
            queues = [queue for queue in queues if queue.naming.queue or _has_revision(queue)]
        self._require_revision(queues)
        return queues

    def _named(self, refs: Iterable[str]) -> list[tuple[Place, list[int]]]:
        ids: dict[str, set[int]] = {}
        for name, id in filter(None, map(parse_ref, check_list("refs", refs, "refs"))):
            ids.setdefault(name, set()).add(id)
        return [(queue, sorted(ids[name])) for name, queue in self._queues.items() if name in ids]

    def _require_revision(self, queues: Sequence[Place]) -> None:
        """Raise FormatError if a queue lacks the revision for calls."""
        for queue in {(id(queue.bind), queue.mount): queue for queue in queues}.values():
            if not _has_revision(queue):
                with connected(queue) as connection:
                    ActivityRepository(connection, naming=queue.mount).require_calls()

    def _scan(self, queue: Place, filter: CallFilter, to: str | None) -> Scan:
        if to is None:
            return Scan(queue, self._clock, filter)
        if check_choice("to", to, ("cancel", "retry", "retry-steps")) == "retry-steps":
            return Scan(queue, self._clock, filter, states=("dead",))
        return Scan(queue, self._clock, filter, states=("queued", "running", "dead"), to_retry=to == "retry")

    def _with_progress(self, calls: list[CallStatus]) -> list[CallStatus]:
        reported: dict[str, Progress] = {}
        for name, queue in self._queues.items():
            running = (call for call in calls if call.state == "running" and call.queue == name)
            by_key = {progress_key(f"{stored_name(queue)}:{call.id}"): call for call in running}
            for key, value in self._values(queue, list(by_key)).items():
                if (fields := from_json(value))["attempt"] == by_key[key].attempts:
                    reported[by_key[key].ref] = Progress(fields["done"], fields.get("of"), fields.get("note"))
        return [replace(call, progress=reported[call.ref]) if call.ref in reported else call for call in calls]

    def _localkv(self, queue: Place) -> Place | None:
        beside = (each for each in self._places if each.bind is queue.bind and each.naming == queue.mount)
        return next((each for each in beside if each.store == LOCALKV.name), None)

    def _shown_ref(self, beside: Place, stored: str) -> str:
        """Convert a ref that is stored in the mount of a queue. A view of several mounts has longer names."""
        name, _, id = stored.rpartition(":")
        queues = (each for each in self._queues.values() if each.bind is beside.bind and each.mount == beside.mount)
        return next((f"{each.name}:{id}" for each in queues if stored_name(each) == name), stored)

    def _values_under(self, queue: Place, prefix: str, limit: int) -> list[bytes]:
        if (localkv := self._localkv(queue)) is None:
            return []
        kv = table(localkv.naming, LOCALKV.name, "kv", "key", "value", "expires_at").c
        is_live = or_(kv.expires_at.is_(None), kv.expires_at > rows_in(queue, self._clock).now * 1000)
        query = select(kv.value).where(kv.key.between(prefix, f"{prefix}~"), is_live).order_by(kv.key).limit(limit)
        with connected(localkv) as connection:
            return [bytes(value) for value in connection.scalars(query)]

    def _values(self, queue: Place, keys: list[str]) -> dict[str, bytes]:
        if not keys or (localkv := self._localkv(queue)) is None:
            return {}
        kv = table(localkv.naming, LOCALKV.name, "kv", "key", "value", "expires_at").c
        values = dict[str, bytes]()
        is_live = or_(kv.expires_at.is_(None), kv.expires_at > rows_in(queue, self._clock).now * 1000)
        with connected(localkv) as connection:
            for batch in in_batches(keys, BATCH):
                query = select(kv.key, kv.value).where(kv.key.in_(batch), is_live)
                values |= {key: bytes(value) for key, value in connection.execute(query)}
        return values


def _has_revision(queue: Place) -> bool:
    """Whether the mount of a queue has the revision for calls.

    This inspects a plain connection. On SQLite, a repository would begin the caller's transaction, whose next write
    could then fail.
    """
    with connected(queue) as connection:
        mount = queue.mount.translated(connection.get_execution_options())
        return inspect(connection).has_table(mount.name(ACTIVITY.name, "calls"), mount.schema)
