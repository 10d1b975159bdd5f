"""Worker processes that call random operations and record each call."""

import faulthandler
import os
import signal
import sqlite3
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from threading import Event, Thread
from typing import Any, NamedTuple

from sqlalchemy.exc import DBAPIError

from qstore import QstoreError, StaleLease, StaleReceipt, StoreBusy, StoreFull
from tests.concurrency.harness import broken
from tests.concurrency.harness.clients import Client
from tests.concurrency.harness.clock import SharedClock, SharedCounter
from tests.concurrency.harness.history import History
from tests.concurrency.harness.limits import Limits
from tests.concurrency.harness.places import Place, Stores
from tests.support.processes import Ready

__all__ = ["Plan", "outcome_of", "work"]


class Plan(NamedTuple):
    """The settings that all workers of a round share."""

    place: Place
    notes: Path
    """The directory for the histories, and for the settings of the workers."""
    seed: str
    ends: float
    """The end, by `time.monotonic`."""
    clients: int
    clocked: bool
    """Whether the stores use the shared clock. Otherwise they use the clock of the host or the server."""
    steps: int = 0
    """The minimum number of operations of all workers together, regardless of the time."""
    variant: str | None = None
    """The name of a version with a bug."""

    @property
    def clock(self) -> SharedClock:
        return SharedClock(self.notes / "clock")

    @property
    def counter(self) -> SharedCounter:
        return SharedCounter(self.notes / "counter")

    @property
    def left(self) -> Left:
        return Left(self)


class Left:
    """Whether the round continues: the time is not over, or too few operations were made."""

    def __init__(self, plan: Plan) -> None:
        self._ends, self._steps = plan.ends, plan.steps
        self._done = SharedCounter(plan.notes / "steps")

    def __bool__(self) -> bool:
        return time.monotonic() < self._ends or self._done.number < self._steps

    def step(self) -> None:
        """Count an operation."""
        self._done()


def outcome_of(error: Exception) -> str:
    """Return the outcome of a call that raised an error."""
    match error:
        case StaleLease() | StaleReceipt():
            return "stale"
        case StoreBusy():
            return "busy"
        case StoreFull():
            return "full"
        case QstoreError():
            return "refused"
        case sqlite3.Error() | DBAPIError() | OSError() | MemoryError():
            return "unsure"
        case _:
            return "failed"


def work(ready: Ready, plan: Plan, name: str, forking: bool = False) -> None:
    """Call random operations in several threads until the round ends.

    With `forking`, use one thread and fork from time to time.
    """
    faulthandler.register(signal.SIGUSR1)  # prints the stack if the process hangs
    if plan.variant is not None:
        broken.VARIANTS[plan.variant].apply(plan.place.on_files)
    limits, left = Limits(plan.notes, name, plan.place), plan.left
    history = History(plan.notes / f"{name}.history", outcome_of)
    ready()
    with ExitStack() as stack:
        stores = _opened(plan, left, name, history, stack)
        if stores is None:
            return
        clients = [
            Client(f"{name}.{number}", stores, history, plan.seed, plan.counter) for number in range(plan.clients)
        ]
        if forking:
            _run_client(clients[0], left, limits, _Forks(plan, name, stores))
            limits.remove()
            return
        started = Event()
        threads = [Thread(target=_run_client, args=(client, left, limits, started.wait)) for client in clients]
        for thread in threads:
            thread.start()
        started.set()
        for thread in threads:
            thread.join()
        limits.remove()


def _opened(plan: Plan, left: Left, name: str, history: History, stack: ExitStack) -> Stores | None:
    """Open the stores. Repeat this if it fails because of a fault."""
    while left:
        opening = plan.place.opened(plan.clock if plan.clocked else None)
        stores: Stores | None = history.call(name, "", "open", {}, partial(stack.enter_context, opening))
        if stores is not None:
            return stores
        time.sleep(0.01)
    return None


def _run_client(client: Client, left: Left, limits: Limits, between: Callable[[], object]) -> None:
    while left:
        left.step()
        between()
        limits.apply()
        with suppress(MemoryError):  # raised outside of a call; calls record their own errors
            client.step()


class _Forks:
    """Forks from time to time while all stores are open. The child uses them for a moment."""

    def __init__(self, plan: Plan, name: str, stores: Any) -> None:
        self._plan, self._name, self._stores = plan, name, stores
        self._numbers = count()
        self._random = Random(f"{plan.seed} forks {name}")
        self._children: list[int] = []

    def __call__(self) -> None:
        if self._random.random() < 0.01 and len(self._children) < 2:
            name = f"{self._name}-{next(self._numbers)}"
            child = os.fork()
            if child == 0:
                self._work(name)
            self._children.append(child)
        self._children = [child for child in self._children if os.waitpid(child, os.WNOHANG) == (0, 0)]

    def _work(self, name: str) -> None:
        code = 1
        try:
            history = History(self._plan.notes / f"{name}.history", outcome_of)
            stores = self._plan.place.in_child(self._stores)
            client = Client(f"{name}.0", stores, history, self._plan.seed, self._plan.counter)
            ends = min(self._plan.ends, time.monotonic() + 0.3)
            while time.monotonic() < ends:
                client.step()
            code = 0
        finally:
            os._exit(code)
