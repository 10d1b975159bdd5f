"""The calls that an operator has chosen for an action."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf

from qstore.calls.filter import CallFilter
from qstore.calls.operations import Calls
from qstore.calls.records import CallCount, CallStatus
from qstore.calls.stored import CallId
from qstore.discovery import StoreLocation
from qstore.explore.activity.waiting import has_calls_revision
from qstore.explore.effects.lookups import ids_in
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.task_queues import count_by_queue, task_queues


def _ids_by_queue() -> defaultdict[str, set[int]]:
    return defaultdict(set)


@dataclass(slots=True)
class Selection:
    """Queued, running and dead calls in the stores `places`."""

    places: Sequence[StoreLocation]
    messages: defaultdict[str, set[int]] = field(default_factory=_ids_by_queue)
    """The ids of the queued and running calls, by queue."""
    dead: defaultdict[str, set[int]] = field(default_factory=_ids_by_queue)
    counts: dict[str, CallCount] = field(default_factory=dict)
    """The matches of a filter, by queue. If a count is not exact, the selection lacks calls."""

    @classmethod
    def of_refs(cls, places: Sequence[StoreLocation], refs: Sequence[str]) -> Selection:
        """Choose those of these calls that are queued, running or dead."""
        selection = cls(places)
        names = {ref.rpartition(":")[0] for ref in refs}
        queues = [queue for queue in places if queue.name in names and has_calls_revision(Reader(queue))]
        selection._add(Calls(queues).statuses(refs))
        return selection

    @classmethod
    def matching(
        cls,
        places: Sequence[StoreLocation],
        filter: CallFilter,
        action: str,
        seconds: float = inf,
        up_to: Mapping[str, int] | None = None,
    ) -> Selection:
        """Search for about `seconds` for the calls that "cancel", "retry" or "retry-steps" would change.

        `up_to`: the highest ids from the `counts` of an earlier search, to leave out the calls that were sent since.
        """
        selection = cls(places)

        def add(calls: list[CallStatus]) -> None:
            if up_to is not None:
                calls = [call for call in calls if call.id <= up_to.get(call.queue, -inf)]
            selection._add(calls)

        selection.counts = count_by_queue(places, filter, action, seconds, add)
        return selection

    @classmethod
    def of_dead_letters(
        cls, places: Sequence[StoreLocation], batches: Mapping[str, Iterable[Sequence[int]]]
    ) -> Selection:
        """Choose the dead letters with these ids, by queue. The batches of a queue without tasks are not read."""
        selection = cls(places)
        for queue in task_queues(places):
            if queue.name in batches:
                ids = {id for batch in batches[queue.name] for id in batch}
                selection.dead[queue.name] = ids_in(queue, "dead_letters", ids)
        return selection

    @classmethod
    def of_messages(cls, places: Sequence[StoreLocation], name: str, ids: Sequence[int] | None) -> Selection:
        """Choose the messages with these ids in a queue of tasks, or with None all of its messages."""
        selection = cls(places)
        for queue in task_queues(places):
            if queue.name == name:
                selection.messages[name] = ids_in(queue, "messages", ids)
        return selection

    @property
    def is_partial(self) -> bool:
        """Whether the search has run out of time."""
        return not all(count.is_exact for count in self.counts.values())

    def ids(self, queue: str) -> set[int]:
        """Return the ids of the chosen calls in a queue."""
        return self.messages[queue] | self.dead[queue]

    def numbers(self) -> dict[str, int]:
        """Return the number of chosen calls in each queue that has any."""
        numbers = {queue: len(self.ids(queue)) for queue in sorted({*self.messages, *self.dead})}
        return {queue: number for queue, number in numbers.items() if number}

    def calls(self) -> set[CallId]:
        """Return all chosen calls."""
        return {CallId(queue, id) for queue in {*self.messages, *self.dead} for id in self.ids(queue)}

    def refreshed(self) -> Selection:
        """Return the selection without the calls that have ended since, and with the present state of the others."""
        selection = Selection(self.places)
        for queue in self.places:
            ids = self.ids(queue.name)
            if ids:
                selection.messages[queue.name] = ids_in(queue, "messages", ids)
                selection.dead[queue.name] = ids_in(queue, "dead_letters", ids)
        return selection

    def including(self, calls: Iterable[tuple[str, int]]) -> Selection:
        """Return a selection that also has those of these calls that are queued, running or dead."""
        further = Selection(self.places)
        for queue, id in calls:
            further.messages[queue].add(id)
        selection = further.refreshed()
        for queue in {*self.messages, *self.dead}:
            selection.messages[queue] |= self.messages[queue]
            selection.dead[queue] |= self.dead[queue]
        return selection

    def without(self, calls: Iterable[CallId]) -> Selection:
        """Return a selection that lacks these calls."""
        selection = Selection(self.places, counts=self.counts)
        for queue in {*self.messages, *self.dead}:
            selection.messages[queue] = set(self.messages[queue])
            selection.dead[queue] = set(self.dead[queue])
        for queue, id in calls:
            selection.messages[queue].discard(id)
            selection.dead[queue].discard(id)
        return selection

    def queues(self) -> list[StoreLocation]:
        """Return the queues of tasks in which calls are chosen, if they have the revision for calls."""
        queues = [queue for queue in task_queues(self.places) if self.ids(queue.name)]
        return [queue for queue in queues if has_calls_revision(Reader(queue))]

    def _add(self, calls: Iterable[CallStatus]) -> None:
        for call in calls:
            if call.state == "dead":
                self.dead[call.queue].add(call.id)
            elif call.state in ("queued", "running"):
                self.messages[call.queue].add(call.id)
