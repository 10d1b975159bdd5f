"""`CallReader`: asks about the calls of some queues and finds them, without the application's code.

A `Location` is a store's tables together with a bind. A *mount* is a set of stores that share one localkv and one
activity store. The *revision for calls* is the migration that adds the tables for calls to that activity store.
"""

import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from math import inf
from typing import NamedTuple

from pydantic_core import from_json, to_json
from sqlalchemy import inspect, or_, select

from qstore.activity import ActivityRepository
from qstore.calls import search_pages, trail
from qstore.calls.batch_progress import progress_of_dependencies
from qstore.calls.batches import BATCH
from qstore.calls.causes import BY_CANCEL, Cause, cause_key
from qstore.calls.filter import CallFilter, nested_name_error
from qstore.calls.locations import Location, connected, rows_in, stored_name
from qstore.calls.origins import Origin, SentCall, decode_sent
from qstore.calls.records import CallPage, CallStatus, Progress, parse_ref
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
    step_history_key,
    step_key,
)
from qstore.calls.stores import in_batches
from qstore.common.clock import Clock
from qstore.common.validation import HIGHEST_INTEGER, check_choice, check_int, check_list
from qstore.orm.functions import undecoded
from qstore.stores import ACTIVITY, LOCALKV, QUEUES

ALL = CallFilter()


class _Located(NamedTuple):
    """The queue and the id that a ref names."""

    queue: Location
    id: int

    @property
    def stored_ref(self) -> str:
        """The ref under which workers store the keys of the call. A view can show the queue under a longer name."""
        return f"{stored_name(self.queue)}:{self.id}"


class CallReader:
    """Reads and finds the calls in some stores, such as `view.places`.

    The binds must be sync. Each method raises a FormatError if a queue that it reads lacks the revision for calls.
    """

    def __init__(self, locations: Iterable[Location], clock: Clock | None = None) -> None:
        self._locations = list(locations)
        self._clock = clock
        self._queues = {location.name: location for location in self._locations if location.store in QUEUES}

    def status(self, ref: str) -> CallStatus | None:
        """Return what is known about a call, or None."""
        return next(iter(self.statuses([ref])), None)

    def status_with_dependencies(self, ref: str) -> CallStatus | None:
        """As `status`, but the `progress` of a call that waits for other calls says how many have ended."""
        call = self.status(ref)
        return call if call is None or call.waits_for is None else self._with_ended_dependencies(call)

    def with_dependencies(self, calls: Sequence[CallStatus], most: int) -> list[CallStatus]:
        """Return the calls, with that `progress` for the first `most` that wait for other calls."""
        waiting = [call for call in calls if (call.waits_for or "").startswith("the call ")]
        counted = {call.ref: self._with_ended_dependencies(call) for call in waiting[:most]}
        return [counted.get(call.ref, call) for call in calls]

    def _with_ended_dependencies(self, call: CallStatus) -> CallStatus:
        queue = self._queues[call.queue]
        beside = (other for other in self._queues.values() if other.bind is queue.bind and other.mount == queue.mount)
        queues = {stored_name(other): other for other in beside}
        return replace(call, progress=progress_of_dependencies(queue, call.id, queues))

    def statuses(self, refs: Iterable[str], filter: CallFilter = ALL) -> list[CallStatus]:
        """Return the status of each of these calls that is known, and matches a filter."""
        found = list[CallStatus]()
        for queue, ids in self._ids_by_queue(refs):
            if filter.queue not in (None, queue.name):
                continue
            self._require_revision([queue])
            for batch in in_batches(ids, BATCH):
                found += Scan(queue, self._clock, filter, with_history=True).among(batch)
        return self._with_progress(found)

    def result_json(self, ref: str) -> bytes | None:
        """Return the JSON of the value that a call has returned. None if no result is stored."""
        stored = self.stored_result(ref)
        if stored is None:
            return None
        return to_json(from_json(stored)["data"]["return"])

    def stored_result(self, ref: str) -> bytes | None:
        """Return the stored bytes of a call's result, which the task decodes. None if no result is stored."""
        located = self._locate(ref)
        if located is None:
            return None
        return self._value(located.queue, result_key(located.stored_ref))

    def why_cancelled(self, ref: str) -> Cause | None:
        """Return what has cancelled a call. None if the call is not cancelled."""
        located = self._locate(ref)
        if located is None:
            return None
        value = self._value(located.queue, cause_key(located.stored_ref))
        if value is None:
            call = self.status(ref)
            is_cancelled = call is not None and call.state == "cancelled"
            return BY_CANCEL if is_cancelled else None
        cause = Cause.decode(value)
        if cause is not None and cause.ref:
            return cause._replace(ref=self._shown_ref(located.queue, cause.ref))
        return cause

    def steps(self, ref: str) -> list[trail.StepStatus]:
        """Return the steps, sleeps and waits of a call, oldest first. A finished call has its last 100."""
        call = self.status(ref)
        if call is None:
            return []
        steps, _ = self.steps_of(call)
        return steps

    def steps_of(self, call: CallStatus) -> tuple[list[trail.StepStatus], Recovery]:
        """Return the steps, sleeps and waits of a call whose status the caller has already read, and their state."""
        located = self._locate(call.ref)
        if located is None:
            return [], Recovery([], is_dead=False)
        checkpoints, now = self._checkpoints(located.queue, [located.id])
        rows = checkpoints.get(located.id, ())
        is_dead = call.state == "dead"
        has_failed_wait = is_dead and any(row.kind in ("no signal", "call failed") for row in rows)
        stored = self._stored(call) if has_failed_wait else None
        recovery = Recovery(rows, is_dead=is_dead, uncaught_wait=None if stored is None else stored.uncaught_wait)
        if checkpoints:
            return trail.of_unfinished(recovery, now), recovery
        history = self._value(located.queue, step_history_key(located.stored_ref))
        if history is None:
            return [], recovery
        return trail.decode(history), recovery

    def step_failure(self, call: CallStatus) -> StepFailure | None:
        """Return the failure of a step that the message or dead letter of a call has recorded."""
        stored = self._stored(call)
        return None if stored is None else stored.step_failure

    def _stored(self, call: CallStatus) -> StoredCall | None:
        """Read the message or the dead letter of a call."""
        if call.state not in ("queued", "running", "dead"):
            return None
        located = self._locate(call.ref)
        if located is None:
            return None
        queue, id = located
        [part] = [part for part in rows_in(queue, self._clock).parts if call.state in part.states]
        with connected(queue) as connection:
            text = connection.scalar(select(undecoded(part.json)).where(part.id == id))
        if text is None:
            return None
        return StoredCall.parse(queue.name, id, text)

    def running_step(self, call: CallStatus) -> trail.RunningStep | None:
        """Return the step or undo that a call is running. Workers write it once a second.

        None if the stored name is outdated: it is from an earlier attempt, or that step has finished since.
        """
        if call.state != "running":
            return None
        located = self._locate(call.ref)
        if located is None:
            return None
        value = self._value(located.queue, step_key(located.stored_ref))
        if value is None:
            return None
        fields = from_json(value)
        steps, _ = self.steps_of(call)
        finished = {step.name for step in steps if step.error is None}
        is_outdated = fields["attempt"] != call.attempts or fields["name"] in finished
        if is_outdated:
            return None
        since = datetime.fromtimestamp(fields["since"], UTC) if "since" in fields else None
        return trail.RunningStep(fields["name"], since)

    def sent_by(self, ref: str) -> Origin | None:
        """Return the call that has sent a call, and its step. None if no call has, or if the call is forgotten."""
        located = self._locate(ref)
        if located is None:
            return None
        value = self._value(located.queue, origin_key(located.stored_ref))
        if value is None:
            return None
        sender, step = from_json(value)
        return Origin(self._shown_ref(located.queue, sender), step)

    def sent_calls(self, ref: str, limit: int = 100) -> list[SentCall]:
        """Return the first `limit` calls that a call has sent, in the order of the sends."""
        located = self._locate(ref)
        if located is None:
            return []
        values = self._values_under(located.queue, sent_prefix(located.stored_ref), limit)
        first_sent = list(decode_sent(values).items())[:limit]
        steps = {self._shown_ref(located.queue, stored_ref): step for stored_ref, step in first_sent}
        known = {call.ref: call for call in self.statuses(list(steps))}
        return [SentCall(sent_ref, step, known.get(sent_ref)) for sent_ref, step in steps.items()]

    def describe_state(self, call: CallStatus) -> str:
        """Return the state of a call in words, which include a pending cancellation."""
        _, recovery = self.steps_of(call)
        if recovery.is_cancelling:
            return f"{call.state}, with a pending cancellation"
        return call.state

    def find(
        self, filter: CallFilter = ALL, limit: int | None = None, *, after: str | None = None, seconds: float = inf
    ) -> CallPage:
        """Return a page of calls, newest first. `after`: `next` of the page before. `seconds`: how long to search."""
        most = HIGHEST_INTEGER - 1
        if limit is not None:
            most = check_int("limit", limit, at_least=1, at_most=most)
        deadline = time.monotonic() + seconds
        page = search_pages.page(self._queues_to_search(filter), self._clock, filter, most, after, deadline)
        return replace(page, calls=self._with_progress(page.calls))

    def refuse_nested_names(self, filter: CallFilter, seconds: float = inf) -> None:
        """Raise InvalidInput for a name with a dot in a filter, unless a call has an argument of that name.

        A search that takes longer than `seconds` refuses nothing.
        """
        for name in filter.arguments:
            if "." in name:
                deadline = time.monotonic() + seconds
                page = search_pages.page(
                    self._queues_to_search(filter), self._clock, CallFilter.having(name), 1, None, deadline
                )
                if not page.calls and not page.is_cut:
                    raise nested_name_error(name)

    def _checkpoints(self, queue: Location, ids: Sequence[int]) -> tuple[dict[int, list[Checkpoint]], float]:
        """Return the checkpoints of the calls that have any, and in that case also the time of the store."""
        names = COLUMNS.split(", ")
        steps = table(queue.mount, ACTIVITY.name, "steps", "queue", "message_id", *names).c
        query = select(rows_in(queue, self._clock).now, steps.message_id, *(steps[name] for name in names))
        with connected(queue) as connection:
            rows = connection.execute(query.where(steps.queue == stored_name(queue), steps.message_id.in_(ids))).all()
        if not rows:
            return {}, 0
        checkpoints: dict[int, list[Checkpoint]] = {}
        for _, id, *columns in rows:
            checkpoints.setdefault(id, []).append(Checkpoint(*columns))
        now = float(rows[0][0])
        return checkpoints, now

    def _queues_to_search(self, filter: CallFilter) -> list[Location]:
        """Return the queues that a search with this filter reads.

        If there are named queues, an unnamed queue without the revision for calls is left out, and is no error.
        """
        if filter.queue is None:
            queues = list(self._queues.values())
        else:
            name = check_choice("queue", filter.queue, tuple(self._queues))
            queues = [self._queues[name]]
        if any(queue.naming.queue for queue in queues):  # only named queues can be those of a `Tasks`
            queues = [queue for queue in queues if queue.naming.queue or _has_revision(queue)]
        self._require_revision(queues)
        return queues

    def _locate(self, ref: str) -> _Located | None:
        """Return the queue and the id in a ref. None if the text is no ref, or names an unknown queue."""
        named = self._ids_by_queue([ref])
        if not named:
            return None
        [(queue, [id])] = named
        return _Located(queue, id)

    def _ids_by_queue(self, refs: Iterable[str]) -> list[tuple[Location, list[int]]]:
        """Return each known queue that these refs name, with its sorted ids."""
        ids: dict[str, set[int]] = {}
        for name, id in filter(None, map(parse_ref, check_list("refs", refs, "refs"))):
            ids.setdefault(name, set()).add(id)
        return [(queue, sorted(ids[name])) for name, queue in self._queues.items() if name in ids]

    def _require_revision(self, queues: Sequence[Location]) -> None:
        """Raise FormatError if a queue lacks the revision for calls."""
        one_for_each_mount = {(id(queue.bind), queue.mount): queue for queue in queues}
        for queue in one_for_each_mount.values():
            if not _has_revision(queue):
                with connected(queue) as connection:
                    ActivityRepository(connection, naming=queue.mount).require_calls()

    def _with_progress(self, calls: list[CallStatus]) -> list[CallStatus]:
        """Return the calls, each running call with the progress that its current attempt has reported."""
        reported: dict[str, Progress] = {}
        for name, queue in self._queues.items():
            running = (call for call in calls if call.state == "running" and call.queue == name)
            by_key = {progress_key(f"{stored_name(queue)}:{call.id}"): call for call in running}
            for key, value in self._values(queue, list(by_key)).items():
                call = by_key[key]
                fields = from_json(value)
                if fields["attempt"] == call.attempts:
                    reported[call.ref] = Progress(fields["done"], fields.get("of"), fields.get("note"))
        return [replace(call, progress=reported[call.ref]) if call.ref in reported else call for call in calls]

    def _localkv(self, queue: Location) -> Location | None:
        """Return the localkv of a queue's mount, if this reader has it."""
        for location in self._locations:
            is_in_mount = location.bind is queue.bind and location.naming == queue.mount
            if is_in_mount and location.store == LOCALKV.name:
                return location
        return None

    def _shown_ref(self, beside: Location, stored: str) -> str:
        """Return a stored ref with the name that this reader has for its queue.

        The ref was read in the mount of the queue `beside`. A view of several mounts has longer names for its queues.
        """
        name, _, id = stored.rpartition(":")
        for queue in self._queues.values():
            is_in_mount = queue.bind is beside.bind and queue.mount == beside.mount
            if is_in_mount and stored_name(queue) == name:
                return f"{queue.name}:{id}"
        return stored

    def _values_under(self, queue: Location, prefix: str, limit: int) -> list[bytes]:
        """Return the first `limit` unexpired values whose keys have this prefix, in the localkv of a queue's mount."""
        localkv = self._localkv(queue)
        if localkv is None:
            return []
        kv = table(localkv.naming, LOCALKV.name, "kv", "key", "value", "expires_at").c
        is_live = or_(kv.expires_at.is_(None), kv.expires_at > rows_in(queue, self._clock).now * 1000)
        query = select(kv.value).where(kv.key.between(prefix, f"{prefix}~"), is_live).order_by(kv.key).limit(limit)
        with connected(localkv) as connection:
            return [bytes(value) for value in connection.scalars(query)]

    def _value(self, queue: Location, key: str) -> bytes | None:
        return self._values(queue, [key]).get(key)

    def _values(self, queue: Location, keys: list[str]) -> dict[str, bytes]:
        """Return the values of these keys in the localkv of a queue's mount."""
        if not keys:
            return {}
        localkv = self._localkv(queue)
        if localkv is None:
            return {}
        kv = table(localkv.naming, LOCALKV.name, "kv", "key", "value", "expires_at").c
        values = dict[str, bytes]()
        is_live = or_(kv.expires_at.is_(None), kv.expires_at > rows_in(queue, self._clock).now * 1000)
        with connected(localkv) as connection:
            for batch in in_batches(keys, BATCH):
                query = select(kv.key, kv.value).where(kv.key.in_(batch), is_live)
                values |= {key: bytes(value) for key, value in connection.execute(query)}
        return values


def _has_revision(queue: Location) -> bool:
    """Whether the mount of a queue has the revision for calls.

    This inspects a plain connection. On SQLite, a repository would begin the caller's transaction, whose next write
    could then fail.
    """
    with connected(queue) as connection:
        mount = queue.mount.translated(connection.get_execution_options())
        return inspect(connection).has_table(mount.name(ACTIVITY.name, "calls"), mount.schema)
