"""Capped counts and pages of rows as plain dicts, for a dashboard. They are quick also in a large store."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any

from sqlalchemy import BigInteger, cast, func

from qstore.errors import InvalidInput, InvalidType, short_repr
from qstore.explore.activity import Activity, attempts_with
from qstore.explore.activity.failures import frequent_errors, page_of_failures
from qstore.explore.activity.tables import TOTALS, names_of
from qstore.explore.activity.waiting import parked_among, steps_of
from qstore.explore.browse import listing
from qstore.explore.rows import states
from qstore.explore.rows.calls import status_of
from qstore.explore.rows.filters import check_id, filter_dead_letters, start_of
from qstore.explore.rows.limits import Count, Counts, Matches, Page
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.schedules import stored_schedules
from qstore.explore.rows.statements import PAGE
from qstore.stores import LOCALKV
from qstore.validation import Seconds, Since, check_choice, check_int, check_since, check_text

__all__ = ["Browse", "Count", "Counts", "Matches", "Page"]


class Browse:
    """Counts that stop at 10,000, and pages of rows whose filters stop after 100,000 rows. This needs no library.

    `queue` is a name in `view.queues`. Times are datetimes in UTC. `after`: that of the previous `Page`. A page has the
    first 200 characters of each payload, and its `size` in bytes.
    """

    def __init__(self, choose: Callable[[str | None, str | None], Sequence[Reader]], activity: Activity) -> None:
        self._choose, self._activity = choose, activity

    def steps(self, queue: str, id: int) -> list[tuple[str, str, str | None]]:
        """Return the name, kind and JSON result of each step of a call, oldest first."""
        return steps_of(self._queue(queue), id)

    def parked(self, queue: str, ids: Sequence[int]) -> dict[int, str]:
        """Return what each of these calls waits for, if it is parked."""
        return parked_among(self._queue(queue), [check_id("ids", id) for id in ids])

    def now(self) -> datetime:
        """Return the time of the stores: that of this machine, or on PostgreSQL that of the server."""
        return start_of(self._choose(None, None)[0], 0)

    def counts(self, queue: str | None = None) -> list[Counts]:
        """Count the messages of each queue, or of one, by their state."""
        return [listing.count_queue(each) for each in self._choose(None, queue) if each.place.kind.is_queue]

    def messages(
        self,
        queue: str,
        *,
        state: str | None = None,
        kind: str | None = None,
        group_id: str | None = None,
        after: int | None = None,
        most: int = 50,
    ) -> Page:
        """Return the messages that match all filters, in order of their ids.

        Each has `id`, `state`, `kind`, `group_id`, `attempt` (its deliveries so far), `payload`, `size`, `enqueued_at`,
        `due_at` (the end of its lease or delay) and `locked_by`. What a store does not record is None. In the
        transport, a search for ready, waiting or orphaned messages stops after 10,000 rows.
        """
        reader = self._queue(queue)
        has_groups = reader.place.kind.has_groups
        if state is not None:
            check_choice("state", state, states.OF_TRANSPORT if has_groups else states.OF_LOCALQUEUE)
        if kind is not None:
            check_text("kind", kind)
        if group_id is not None and check_text("group_id", group_id) and not has_groups:
            raise InvalidInput(
                "group_id", f"expected none, because {queue} has no groups, found {short_repr(group_id)}"
            )
        with reader.connected() as connected:
            return listing.messages(connected, state, kind, group_id, _after(after), _most(most))

    def message(self, queue: str, id: int) -> dict[str, Any] | None:
        """Return a message with up to 64 KiB of its payload, and whether that `is_cut`. None if there is none.

        A dead letter has the state `dead`, a `reason` and `dead_at`.
        """
        with self._queue(queue).connected() as reader:
            return listing.message(reader, check_id("id", id))

    def dead_letters(
        self,
        queue: str,
        *,
        reason: str | None = None,
        exact_reason: str | None = None,
        kind: str | None = None,
        older_than: Seconds | None = None,
        after: int | None = None,
        most: int = 50,
    ) -> Page:
        """Return the dead letters that match the filters of `View.dead_letters`, in order of their ids.

        Each has `id`, `kind`, `group_id`, `attempt`, `reason`, `dead_at`, `payload` and `size`.
        """
        with self._queue(queue).connected() as reader:
            chosen = filter_dead_letters(reader, reason, kind, older_than, exact_reason)
            return listing.dead_letters(chosen, _after(after), _most(most))

    def dead_matches(
        self,
        queue: str,
        *,
        reason: str | None = None,
        exact_reason: str | None = None,
        kind: str | None = None,
        older_than: Seconds | None = None,
    ) -> Matches:
        """Count the dead letters that match the same filters, in all and for each reason."""
        with self._queue(queue).connected() as reader:
            return listing.dead_matches(filter_dead_letters(reader, reason, kind, older_than, exact_reason))

    def failures(
        self,
        *,
        queue: str | None = None,
        kind: str | None = None,
        error: str | None = None,
        before: str | None = None,
        most: int = 50,
    ) -> Page:
        """Return failed attempts as `view.activity.attempts` does, the newest first. `before`: a page's `after`."""
        conditions = list(attempts_with(kind=kind, error=error))
        return page_of_failures(self._activity.sources(queue), conditions, before, _most(most))

    def errors(self, queue: str | None = None, *, since: Since = 3600, most: int = 5) -> list[dict[str, Any]]:
        """Return the most frequent errors among the newest failures: `queue`, `kind`, `error`, `count` and `last`.

        Errors that differ only in ids, numbers or addresses count as one. `error` is one of them, and `pattern` has `…`
        where they differ.
        """
        return frequent_errors(self._activity.sources(queue), _since(since), _most(most))

    def minutes(self, queue: str | None = None, *, since: Since = 3600) -> list[dict[str, Any]]:
        """Return the totals of all kinds, the oldest first: `minute`, `queue`, `succeeded`, `failed` and `backlog`."""
        ago, columns, found = _since(since), TOTALS.c, list[dict[str, Any]]()
        sums = [cast(func.sum(columns[name]), BigInteger).label(name) for name in ("succeeded", "failed")]
        for source in self._activity.sources(queue):
            query = source.select(
                TOTALS, columns.minute, columns.queue, *sums, func.max(columns.backlog).label("backlog")
            )
            recent = columns.minute >= source.time(ago).replace(second=0, microsecond=0)
            found += source.records(query.where(recent).group_by(columns.minute, columns.queue))
        return sorted(found, key=lambda total: (total["minute"], total["queue"]))

    def keys(self, prefix: str = "", *, store: str | None = None, after: str | None = None, most: int = 50) -> Page:
        """Return the keys with a prefix in order: `key`, `state`, `size`, `value` as text, and `expires_at`.

        `store`: the name of a localkv, if the view has several.
        """
        check_text("prefix", prefix, or_empty=True)
        if after is not None:
            check_text("after", after, or_empty=True)
        return listing.keys(self._localkv(store), prefix, after, _most(most))

    def key(self, key: str, *, store: str | None = None) -> dict[str, Any] | None:
        """Return a key with up to 64 KiB of its value, and whether that `is_cut`. None if there is none."""
        return listing.key(self._localkv(store), check_text("key", key, or_empty=True))

    def schedules(self) -> list[dict[str, Any]]:
        """Return the schedules that workers have stored, also those that the application no longer has.

        Each has `name`, `task`, `queue`, `definition`, `last_tick`, `last_sent`, `next_tick` (in the past if it is
        overdue), and whether it `has_worker` that is alive. `can_run`: a worker has stored its message. `last_call`:
        `queue`, `id` and `sent_at` of its latest call, or None. `last_outcome`: the state of this call, or None if
        nothing is known.
        """
        readers, found = self._choose(None, None), []
        alive = [worker for worker in self._activity.workers() if worker["is_alive"]]
        for reader in (each for each in readers if each.place.store == LOCALKV.name):
            names = names_of([each.place for each in readers if each.place.mount == reader.place.mount])
            for schedule in stored_schedules(reader):
                queue = names.get(schedule["queue"], schedule["queue"])
                has_worker = any(schedule["name"] in each["schedules"] and queue in each["queues"] for each in alive)
                outcome = None
                if (call := schedule["last_call"]) and call["queue"] in names:
                    call["queue"] = names[call["queue"]]
                    outcome = self._state_of_call(call["queue"], call["id"])
                found.append(schedule | {"queue": queue, "has_worker": has_worker, "last_outcome": outcome})
        return found

    def _state_of_call(self, queue: str, id: int) -> str | None:
        if call := status_of(self._queue(queue), id):
            return call.state
        if message := self.message(queue, id):  # the stores lack the revision for calls
            return {"dead": "dead", "in flight": "running"}.get(message["state"], "queued")
        return "succeeded" if self._activity.attempts(queue=queue, message_id=id, failed=False, limit=1) else None

    def _queue(self, name: str) -> Reader:
        return self._choose(None, check_text("queue", name))[0]

    def _localkv(self, name: str | None) -> Reader:
        readers = self._choose(LOCALKV.name, None)
        chosen = [each for each in readers if name in (None, each.place.name)]
        if len(chosen) != 1:
            names = ", ".join(each.place.name for each in readers)
            raise InvalidInput(
                "store", f"expected one of {names}, found {'none' if name is None else short_repr(name)}"
            )
        return chosen[0]


def _after(after: int | None) -> int | None:
    return None if after is None else check_id("after", after)


def _most(most: int) -> int:
    return check_int("most", most, at_least=1, at_most=PAGE)


def _since(since: Since) -> float | datetime:
    if (checked := check_since(since)) is None:
        raise InvalidType.of("since", since, "seconds, a timedelta or an aware datetime")
    return checked
