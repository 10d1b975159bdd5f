"""Concurrency limits and rate limits: how many calls may run at a time, and how many may start in a period."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from qstore.calls.limits import Place
from qstore.calls.parking import ParkedCall
from qstore.calls.stored import fields_of
from qstore.errors import InvalidInput
from qstore.tasks.parking import Stores, in_batches
from qstore.validation import Seconds, check_int, check_text, seconds
from qstore.worker.delivery import Message

MOST = 1_000_000


@dataclass(frozen=True, slots=True)
class Limit:
    """The option `limit` of a task. It holds across all workers and queues of a `Tasks`.

    At most `at_once` calls run at a time, and at most `rate` start in any `period` seconds. `by`: a parameter of the
    task, each of whose values has the limit for itself. `name`: by default that of the task. Tasks whose limits have
    the same name share it.
    """

    at_once: int | None = None
    rate: int | None = None
    period: Seconds = 1
    by: str | None = None
    name: str | None = None

    def __post_init__(self) -> None:
        if self.at_once is None and self.rate is None:
            raise InvalidInput("limit", "expected at_once, rate or both, found neither")
        for field in ("at_once", "rate"):
            if (number := getattr(self, field)) is not None:
                check_int(field, number, at_least=1, at_most=MOST)
        for field in ("by", "name"):
            if (text := getattr(self, field)) is not None:
                check_text(field, text, at_most=200)
        object.__setattr__(self, "period", seconds("period", self.period, above_zero=True))


if TYPE_CHECKING:
    from qstore.tasks.registry import Tasks

PARKED_FOR = 3600.0
"""Seconds after which a call looks by itself, in case its row was lost."""

LONGEST_VALUE = 100

MOST_PARKED = 512
"""Calls that are parked together with one that a worker has met."""


@dataclass(frozen=True, slots=True)
class LimitQueue:
    """A limit for one value of its parameter."""

    key: str
    limit: Limit
    waits_for: str = ""

    def free(self, stores: Stores, places: Sequence[Place]) -> int:
        """Return how many calls can start now, beside those that hold these places."""
        limit, free = self.limit, MOST if self.limit.at_once is None else self.limit.at_once - len(places)
        if free > 0 and limit.rate is not None:
            free = min(free, limit.rate - stores.starts.recent(self.key, seconds("period", limit.period))[0])
        return max(0, free)

    def admit(self, stores: Stores, place: Place) -> bool:
        """Let a call start, unless the limit is reached or it is the turn of older calls of its queue."""
        free = self.free(stores, self._lock(stores, instead_of=place))
        line = [id for id, _ in stores.parked.line(self.key, place.queue, free)] if free else []
        if sum(id < place.id for id in line) >= free:
            return False
        if line:
            stores.parked.forget(place.queue, [place.id])
        period = 0 if self.limit.rate is None else seconds("period", self.limit.period)
        stores.starts.add(place, has_place=self.limit.at_once is not None, period=period)
        return True

    def wake(self, stores: Stores, *, freed: Place | None = None) -> set[str]:
        """Wake the oldest calls of each queue, as many as can start. Returns their queues."""
        stores.starts.lock(self.key)
        if freed is not None:
            stores.starts.free([freed])
        if not (free := self.free(stores, self._places(stores))):
            return set()
        lines = {queue: stores.parked.line(self.key, queue, free) for queue in stores.tasks.all_queues}
        return stores.wake((queue, id) for queue, line in lines.items() for id, is_asleep in line if is_asleep)

    def park_others(self, stores: Stores, queue: str, kind: str, claim: Callable[[Any, int], list[Message]]) -> None:
        """Park the next messages of a queue too, as long as most of them belong to this line.

        One by one, thousands of calls would hold up the others for a long time. Call `wake` afterwards. This takes no
        lock of the key: on PostgreSQL, a claim can wait for a worker that has its message and wants this lock.
        """
        repository, count, back = stores.queue(queue), 4, list[Message]()
        while count <= MOST_PARKED and not self.free(stores, stores.starts.places(self.key)):
            messages = claim(repository, count)
            own = [each for each in messages if self._can_park(stores.tasks, each)]
            back += [each for each in messages if each not in own]
            for message in own:
                repository.give_back(message.received, PARKED_FOR)
            if own:
                stores.parked.park(queue, [each.id for each in own], self.reason(kind), PARKED_FOR)
            if 2 * len(own) < count:
                break
            count *= 2
        for message in back:
            repository.give_back(message.received)

    def reason(self, kind: str) -> ParkedCall:
        """Return the row of a call that waits in this line."""
        return ParkedCall(kind, "limit", self.key, self.waits_for)

    def _can_park(self, tasks: Tasks, message: Message) -> bool:
        """A message that has more to it is left to its own delivery."""
        fields = fields_of(message.payload)
        if fields is None or message.previous_lease_expired or "after" in fields or "expires_at" in fields:
            return False
        try:
            return (line := line_of(tasks, fields)) is not None and line.key == self.key
        except InvalidInput:
            return False

    def _lock(self, stores: Stores, instead_of: Place) -> list[Place]:
        """Lock the key, and return the places of other calls. An earlier delivery of this one has ended."""
        stores.starts.lock(self.key)
        places = self._places(stores)
        stores.starts.free(earlier := [each for each in places if each[2:] == instead_of[2:]])
        return [each for each in places if each not in earlier]

    def _places(self, stores: Stores) -> list[Place]:
        return [] if self.limit.at_once is None else free_lost_places(stores, stores.starts.places(self.key))


def line_of(tasks: Tasks, fields: Mapping[str, Any]) -> LimitQueue | None:
    """Return the line for the message of a call. None if its task has no limit."""
    task = tasks.lookup(fields["kind"])
    if task is None or (limit := task.limit) is None:
        return None
    waits_for = f"its turn under the limit {limit.name}"
    if limit.by is None:
        return LimitQueue(prefix_of(tasks, limit), limit, waits_for)
    value = task.parameters.stored_value(limit.by, fields.get("data", {}))
    text = json.dumps(value, sort_keys=True)
    short = text if len(text) <= LONGEST_VALUE else sha256(text.encode()).hexdigest()
    return LimitQueue(prefix_of(tasks, limit) + short, limit, f"{waits_for} for its {limit.by}")


def prefix_of(tasks: Tasks, limit: Limit) -> str:
    """Return the beginning of a limit's keys. The first queue tells apart several `Tasks` on one base."""
    return f"{tasks.all_queues[0]}:{quote(limit.name or '', safe='')}:{limit.by or ''}="


def lost_places(stores: Stores, places: Sequence[Place]) -> list[Place]:
    """Return the places whose messages no worker holds."""
    lost = []
    for queue in {each.queue for each in places}.intersection(stores.tasks.all_queues):
        for batch in in_batches([each for each in places if each.queue == queue], 1000):
            messages = stores.queue(queue).peek([each.id for each in batch], limit=1000)
            held = {each.id for each in messages if each.is_in_flight}
            lost += [each for each in batch if each.id not in held]
    return lost


def free_lost_places(stores: Stores, places: Sequence[Place]) -> list[Place]:
    """Free the places whose leases have ended, and return the others. A frozen worker must not renew such a lease."""
    if lost := lost_places(stores, places):
        for place in lost:
            stores.queue(place.queue)._end_lapsed(place.id)
        stores.starts.free(lost := lost_places(stores, lost))
    return [each for each in places if each not in lost]
