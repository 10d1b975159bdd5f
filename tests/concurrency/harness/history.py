"""Records all calls of a process, with their times and results, in a file that survives a SIGKILL."""

import json
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import count
from math import inf
from mmap import ACCESS_READ, mmap
from pathlib import Path
from threading import Lock
from typing import Any, NamedTuple

__all__ = ["Call", "History", "OutcomeOf", "read"]


class Call(NamedTuple):
    """A call. Times are `time.monotonic`, which is the same for all processes."""

    client: str
    """The name of the process and the client."""
    store: str
    operation: str
    given: dict[str, Any]
    began: float
    ended: float
    """If the call did not return, the time at which its process had certainly ended."""
    outcome: str
    """`done`, `unsure`, or an error after which nothing has changed. An `unsure` call may have had an effect."""
    found: Any
    """The result, or the error."""

    @property
    def done(self) -> bool:
        return self.outcome == "done"

    @property
    def may_have_happened(self) -> bool:
        """Whether the call may have had an effect."""
        return self.outcome in ("done", "unsure")


LARGEST = 128 << 20
"""The size of a history file. It is sparse."""

OutcomeOf = Callable[[Exception], str]
"""Returns the outcome of a call that raised an error."""


class History:
    """A file that the process maps into its memory, so that a record survives a SIGKILL.

    Recording a call needs no system call that could fail because of a fault.
    """

    def __init__(self, path: Path, outcome_of: OutcomeOf) -> None:
        with path.open("w+b") as file:
            file.truncate(LARGEST)
            self._notes = mmap(file.fileno(), LARGEST)
        self._numbers = count()
        self._lock = Lock()
        self._outcome_of = outcome_of

    def call(
        self,
        client: str,
        store: str,
        operation: str,
        given: dict[str, Any],
        work: Callable[[], Any],
        shown: Callable[[Any], Any] = lambda _: None,
    ) -> Any:
        """Make a call and record it. Return its result, or None if it failed."""
        number = next(self._numbers)
        self._record(number, client, store, operation, given, time.monotonic())
        try:
            result = work()
        except Exception as error:  # noqa: BLE001  the check knows which errors there may be
            self._record(number, time.monotonic(), self._outcome_of(error), f"{type(error).__name__}: {error}"[:300])
            time.sleep(0.005)
            return None
        self._record(number, time.monotonic(), "done", shown(result))
        return result

    def _record(self, *note: Any) -> None:
        line = json.dumps(note).encode() + b"\n"
        with self._lock:
            self._notes.write(line)


def read(paths: Iterable[Path], dead: Mapping[str, float] | None = None, late: float = 0) -> list[Call]:
    """Read all calls, in the order of their start.

    `dead` maps processes to the times at which they had ended. Their last calls may have taken effect up to `late`
    seconds later.
    """
    calls = (call for path in paths for call in _calls(path, (dead or {}).get(path.stem, inf) + late))
    return sorted(calls, key=lambda call: call.began)


def _calls(path: Path, dead: float) -> Iterator[Call]:
    if not path.stat().st_size:  # the process was killed before its first call
        return
    with path.open("rb") as file, mmap(file.fileno(), 0, access=ACCESS_READ) as notes:
        written = notes[: notes.find(b"\0")]
    whole, _, _cut = written.rpartition(b"\n")
    begun: dict[int, list[Any]] = {}
    for line in whole.splitlines():
        number, *note = json.loads(line)
        if len(note) == 5:
            begun[number] = note
        else:
            yield Call._make((*begun.pop(number), *note))
    for note in begun.values():
        yield Call._make((*note, dead, "unsure", "killed"))
