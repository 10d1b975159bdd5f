"""Starts, kills and replaces the processes of a round, and ends faults after a time."""

import signal
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

from sqlalchemy import URL, make_url

from tests.concurrency.harness.clock import Times
from tests.concurrency.harness.disks import Disk
from tests.concurrency.harness.limits import Controls
from tests.concurrency.harness.shim import Shim
from tests.concurrency.harness.workers import Plan, work
from tests.support.processes import Child

__all__ = ["Supervisor"]


class Supervisor:
    """The processes of a round. Faults act on them."""

    def __init__(
        self, plan: Plan, times: Times, random: Random, shim: Shim | None, disk: Disk | None, *, forking: bool
    ) -> None:
        self.plan, self.times, self.random, self.shim, self.disk = plan, times, random, shim, disk
        self.counts = Counter[str]()
        self.ended: dict[str, float] = {}
        """The time at which each process had ended."""
        self.faults: list[str] = []
        """Violations that were found during the round."""
        self.happened: list[tuple[float, str]] = []
        self._forking = forking
        self._forks = ""
        self._names = map("w{}".format, count())
        self._working: dict[str, Child] = {}
        self._programs: dict[Child, Callable[[], object]] = {}
        """Other programs, and the function to call if one of them was killed."""
        self._scheduled: list[tuple[float, Callable[[], object]]] = []

    @property
    def directory(self) -> Path:
        return self.plan.place.directory

    @property
    def url(self) -> URL:
        return make_url(self.plan.place.where)

    def start(self, *, at_once: bool = True) -> None:
        """Start another worker."""
        name = next(self._names)
        Controls(self.plan.notes, name)
        forking = self._forking and self._forks not in self._working
        if forking:
            self._forks = name
        self._working[name] = Child(work, self.plan._replace(clients=1) if forking else self.plan, name, forking)
        self.counts["processes"] += 1
        if at_once:
            self._working[name].go()

    def go(self) -> None:
        """Let all workers begin at the same time."""
        for child in self._working.values():
            child.wait_until_ready()
        for child in self._working.values():
            child.go()

    def random_worker(self) -> Child:
        """Return a random worker."""
        return self.random.choice(list(self._working.values()))

    @property
    def is_busy(self) -> bool:
        """Whether enough other programs are running. More of them would only wait for each other."""
        return len(self._programs) > 1

    def controls(self, child: Child) -> Controls:
        [name] = [name for name, it in self._working.items() if it is child]
        return Controls(self.plan.notes, name)

    def kill(self, child: Child) -> None:
        """Kill a process, if it is still running."""
        if child in (*self._working.values(), *self._programs):
            child.kill()

    def schedule(self, seconds: float, act: Callable[[], object]) -> None:
        """Call a function after a time, or at the end of the round."""
        self._scheduled.append((time.monotonic() + seconds, act))

    def start_program(
        self,
        worker: Callable[..., object],
        *args: Any,
        first: Callable[[int], object] = lambda _: None,
        after: Callable[[], object] = lambda: None,
    ) -> Child:
        """Start another program in the background. If it returns violations, they are added to those of the round.

        `first` is called with its process id before it begins, and `after` if it was killed.
        """
        child = Child(worker, *args)
        self._programs[child] = after
        first(child.process.pid or 0)
        child.go()
        return child

    def update(self, *, replace: bool) -> None:
        """End faults whose time is over, and replace workers that have ended."""
        now = time.monotonic()
        due = [it for it in self._scheduled if it[0] <= now]
        self._scheduled = [it for it in self._scheduled if it[0] > now]
        for _, act in due:
            act()
        for name, child in list(self._working.items()):
            if not child.process.is_alive():
                self._remove(name, child)
                if replace:
                    self.start()
        for child in [child for child in self._programs if not child.process.is_alive()]:
            after = self._programs.pop(child)
            if child.process.exitcode == -signal.SIGKILL:
                after()
            self._collect("program", child)

    def end_faults(self) -> None:
        """End all faults and other programs now."""
        later, self._scheduled = self._scheduled, []
        for _, act in later:
            act()
        if self.shim is not None:
            self.shim.stop()
        while self._programs:
            self._programs.popitem()[0].close()

    def restart_workers(self, between: Callable[[], object]) -> None:
        """Kill all workers, call a function, and start as many workers again."""
        self.end_faults()
        number = len(self._working)
        for child in self._working.values():
            child.process.kill()
        for name, child in list(self._working.items()):
            child.process.join(30)
            self._remove(name, child)
        between()
        for _ in range(number):
            self.start(at_once=False)
        self.go()

    def finish(self) -> None:
        """End all faults, and wait for the workers."""
        self.end_faults()
        for name, child in list(self._working.items()):
            child.process.join(30)
            if child.process.is_alive():
                self.faults.append(f"hangs: {name}")
                child.signal(signal.SIGUSR1)
                child.process.join(2)
                child.signal(signal.SIGABRT)
                child.process.join(5)
            self._remove(name, child)

    def close(self) -> None:
        """Kill all processes that are still running."""
        for child in (*self._working.values(), *self._programs):
            child.close()

    def _remove(self, name: str, child: Child) -> None:
        self.ended[name] = time.monotonic()
        del self._working[name]
        self._collect(name, child)

    def _collect(self, name: str, child: Child) -> None:
        code = child.process.exitcode
        messages = []
        with suppress(EOFError, OSError):
            while child.pipe.poll():
                messages.append(child.pipe.recv())
        raised = [value for kind, value in messages if kind == "raised"]
        for found in [value for kind, value in messages if kind == "said" and isinstance(value, list)]:
            self.counts["stores checked after a kill"] += 1
            self.faults += found
        if code == -signal.SIGKILL:
            self.counts["processes killed"] += 1
        # turso panics, or reads a shared_numbers file on a failing disk
        elif self.plan.place.single_process and code in (-signal.SIGABRT, -signal.SIGBUS):
            self.counts[f"processes that turso crashed with {signal.Signals(-code).name}"] += 1
        elif code or raised:
            self.faults.append(f"crashed: {name} with {code}: {raised}")
        child.close()
