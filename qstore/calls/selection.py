"""An operator's action, and the selection of calls to which `Calls.apply` applies that action."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple

from qstore.calls.filter import CallFilter
from qstore.calls.records import CallStatus
from qstore.calls.stored import CallId
from qstore.calls.stores import SyncQueue
from qstore.queues.internals import internals

Verb = Literal["cancel", "delete", "retry"]
"""A purge counts as `delete`, and a redrive as `retry`."""


@dataclass(frozen=True, slots=True)
class Action:
    """A change of calls."""

    verb: Verb
    in_bulk: bool = False
    """Whether the calls were not named by ref or id. Such an action gives up no undo, and raises no refusal."""
    from_step: str | None = None
    failed_steps: bool = False
    but: str | None = None
    """The ref of a child that a cancellation leaves out."""

    @property
    def is_of_steps(self) -> bool:
        """Whether this is a retry that runs stored steps again."""
        return self.from_step is not None or self.failed_steps


class Seen(NamedTuple):
    """The state in which a queued or running call was chosen."""

    is_running: bool
    attempts: int


@dataclass(slots=True)
class Selection:
    """Chosen calls, by the names of their queues. Other messages and dead letters can be chosen in the same way."""

    messages: defaultdict[str, dict[int, Seen | None]] = field(default_factory=lambda: defaultdict(dict))
    """The queued and running calls by id. None stands for a call whose state was not read."""
    dead: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    filter: CallFilter = field(default_factory=CallFilter)
    """The filter that has found the calls."""
    is_partial: bool = False
    """Whether the search has stopped before its end."""
    counted_at: float | None = None
    """The epoch seconds at which the calls were counted for an operator. An action skips each call that has changed
    since. With None, it changes each call that still matches the filter."""

    def add(self, calls: Iterable[CallStatus]) -> None:
        """Choose those of these calls that are queued, running or dead."""
        for call in calls:
            if call.state == "dead":
                self.dead[call.queue].add(call.id)
            elif call.state in ("queued", "running"):
                self.messages[call.queue][call.id] = Seen(call.state == "running", call.attempts)

    def ids(self, queue: str) -> set[int]:
        """Return the ids of the chosen calls in a queue."""
        return self.dead[queue].union(self.messages[queue])

    def has(self, queue: str, id: int) -> bool:
        """Whether a call is chosen."""
        return id in self.messages[queue] or id in self.dead[queue]

    def numbers(self) -> dict[str, int]:
        """Return the number of chosen calls in each queue that has any."""
        numbers = {queue: len(self.ids(queue)) for queue in sorted({*self.messages, *self.dead})}
        return {queue: number for queue, number in numbers.items() if number}

    @property
    def count(self) -> int:
        """The number of chosen calls."""
        return sum(self.numbers().values())

    def calls(self) -> set[CallId]:
        """Return all chosen calls."""
        return {CallId(queue, id) for queue in self.numbers() for id in self.ids(queue)}

    def without(self, calls: Collection[CallId]) -> Selection:
        """Return a selection that lacks these calls."""
        selection = replace(self, messages=defaultdict(dict), dead=defaultdict(set))
        for queue in self.numbers():
            selection.messages[queue] = dict(self.messages[queue])
            selection.dead[queue] = set(self.dead[queue])
        for queue, id in calls:
            selection.messages[queue].pop(id, None)
            selection.dead[queue].discard(id)
        return selection

    def lock_unchanged(self, action: Action, queue: str, repository: SyncQueue, ids: Sequence[int]) -> list[int]:
        """Lock some of the counted calls of a queue, and return those that have not changed since, lowest id first.

        A call that was retried since has another number of attempts, or has died after the count. For a cancellation,
        the further attempts of a queued or running call are no change.
        """
        unchanged = []
        messages = [id for id in ids if id in self.messages[queue]]
        if messages:
            locked = internals(repository).lock(messages)
            if action.verb == "cancel":
                unchanged += [row.id for row in locked]
            else:
                for message in repository.peek(messages, limit=len(messages)):
                    if self.messages[queue][message.id] in (None, Seen(message.is_in_flight, message.attempts)):
                        unchanged.append(message.id)
        dead = [id for id in ids if id in self.dead[queue]]
        if dead and self.counted_at is not None:
            unchanged += internals(repository).lock_dead(dead, self.counted_at)
        return sorted(unchanged)
