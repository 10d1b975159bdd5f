"""The context that each page function gets: the view, the query arguments and the user's permissions."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from qstore.explore import View
from qstore.explore.rows.key_usage import Record
from qstore.explore.rows.reading import Reader
from qstore.explore.rows.task_queues import task_queues
from qstore.explore.rules.records import Problem
from qstore.formats.naming import Naming
from qstore.stores import LOCALKV


@dataclass(frozen=True)
class Checkup:
    """The last result of `doctor`, and its age in seconds."""

    findings: list[Problem]
    age: float


@dataclass(frozen=True)
class KeyCount:
    """The numbers and sizes of the keys, or the `error` of the count. `age` is in seconds."""

    prefixes: Sequence[Record] = ()
    total: Record = field(default_factory=dict)
    topics: Sequence[Record] = ()
    topic_count: int = 0
    error: str | None = None
    age: float = 0.0

    @property
    def others(self) -> Record:
        """The figures of the keys outside `prefixes`. They are at least 0, although `total` is counted later."""
        names = self.total.keys() - {"prefix"}
        return {name: max(self.total[name] - sum(row[name] for row in self.prefixes), 0) for name in names}


class RefusedValue(NamedTuple):
    """The text that an operator has typed, and why it was refused."""

    text: str
    problem: str


class Words(NamedTuple):
    """The terms that a page uses for a message, its kind, its payload, the return of a dead letter, and a lease."""

    message: str
    kind: str
    payload: str
    redrive: str
    in_flight: str


@dataclass(frozen=True)
class RequestContext:
    """The details of a request that a page function needs."""

    view: View
    args: Mapping[str, str]
    """The query, without empty values. Only `exact_reason` can be empty."""
    can_write: bool
    show_payloads: bool
    checkup: Checkup | None
    """The last result of `doctor`. None until its first run has ended."""
    place: str
    """The file, directory or URL, for titles and for PLACE in commands. It never has a password."""
    naming: Naming | None = None
    """The mount that the dashboard shows. None: all stores of the place."""
    count_keys: Callable[[str], KeyCount | None] = lambda _: None
    """Takes the name of a localkv. Returns None while its first count runs in the background."""
    read_task_names: Callable[[View], Sequence[str]] = lambda _: ()
    refused: RefusedValue | None = None
    """Set if the page answers a form, and shows it again."""

    @cached_property
    def task_names(self) -> Sequence[str]:
        """The names of the known tasks, for suggestions."""
        return self.read_task_names(self.view)

    @cached_property
    def task_queues(self) -> set[str]:
        """The names of the queues whose messages are calls."""
        return {queue.name for queue in task_queues(self.view.places)}

    @cached_property
    def paused_tasks(self) -> dict[str, Record]:
        """The rows of `view.activity.paused_tasks`, by the names of the tasks."""
        pauses = self.view.activity.paused_tasks() if self.task_queues else []
        return {pause["task"]: pause for pause in pauses}

    def has_calls(self, queue: str | None = None) -> bool:
        """Whether the messages of a queue are calls. By default, whether those of all queues are."""
        return bool(self.task_queues) and self.task_queues.issuperset([queue] if queue else self.view.queues)

    def hides_groups(self, queue: str) -> bool:
        """Whether all groups of a queue are hidden. Those of calls are arguments."""
        return not self.show_payloads and self.has_calls(queue)

    def words(self, queue: str | None = None) -> Words:
        """Return the terms for the messages of a queue, or of all queues."""
        if self.has_calls(queue):
            return Words("call", "task", "arguments", "retry", "running")
        return Words("message", "kind", "payload", "redrive", "in flight")


def localkv_of(view: View, name: str) -> Reader:
    """Return a reader of a localkv."""
    [location] = [location for location in view.places if location.store == LOCALKV.name and location.name == name]
    return Reader(location)
