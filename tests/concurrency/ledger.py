"""The log of a worker, and checks of all logs.

Each process writes one line at a time to its own file, so that a line survives a SIGKILL. Times are `time.monotonic()`,
which is the same for all processes.
"""

import json
import os
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from types import TracebackType
from typing import NamedTuple, Self


class Entry(NamedTuple):
    """A line of the log. `began` is the time before the call, and `ended` the time after it."""

    action: str
    id: int
    group: str
    began: float
    ended: float


class Holding(NamedTuple):
    """The period in which a worker certainly had a message: from the end of its claim to the start of its ack."""

    id: int
    group: str
    start: float
    end: float


class Ledger:
    """The log file of one process."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def note(self, action: str, id: int, group: str, began: float) -> None:
        entry = Entry(action, id, group, began, time.monotonic())
        os.write(self._file, json.dumps(entry).encode() + b"\n")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: type[BaseException] | BaseException | TracebackType | None) -> None:
        os.close(self._file)


def read(path: Path) -> list[Entry]:
    """Read the log of a process. An incomplete last line is ignored."""
    whole, _, _cut = path.read_bytes().rpartition(b"\n")
    return [Entry(*json.loads(line)) for line in whole.splitlines()]


def holdings(entries: Iterable[Entry], lease: float) -> Iterator[Holding]:
    """Return the deliveries of one process. If a message was not settled, the period ends when its lease expires."""
    held: dict[int, Entry] = {}
    for entry in entries:
        if entry.action == "claimed":
            held[entry.id] = entry
        elif entry.action == "settling":
            claim = held.pop(entry.id)
            yield Holding(entry.id, entry.group, claim.ended, min(entry.began, claim.began + lease))
    for claim in held.values():
        yield Holding(claim.id, claim.group, claim.ended, claim.began + lease)


def overlaps(holdings: Iterable[Holding]) -> list[tuple[Holding, Holding]]:
    """Return pairs of messages of one group that were in flight at the same time."""
    return [(one, other) for group in _by_group(holdings) for one, other in pairwise(group) if other.start < one.end]


def disorder(holdings: Iterable[Holding]) -> list[tuple[Holding, Holding]]:
    """Return pairs of messages of one group that were delivered in the wrong order."""
    return [(one, other) for group in _by_group(holdings) for one, other in pairwise(group) if other.id < one.id]


def ids(entries: Iterable[Entry], action: str) -> list[int]:
    """Return the ids of all entries with this action, including duplicates."""
    return [entry.id for entry in entries if entry.action == action]


def _by_group(holdings: Iterable[Holding]) -> list[list[Holding]]:
    groups = defaultdict(list)
    for holding in holdings:
        groups[holding.group].append(holding)
    return [sorted(group, key=lambda holding: holding.start) for group in groups.values()]
