"""A round: creates stores, runs processes and faults, empties the stores, and checks all calls."""

import json
import os
import sqlite3
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple

from qstore import migrate, open_engine
from qstore.formats import newest
from tests.concurrency.harness import localkv, localqueue, transport
from tests.concurrency.harness.clock import ServerTimes, SharedClock, SharedCounter, Times
from tests.concurrency.harness.damaged_files import DAMAGE, damage_file
from tests.concurrency.harness.disks import Disk, on_a_disk
from tests.concurrency.harness.draining import drained
from tests.concurrency.harness.explaining import explained
from tests.concurrency.harness.faults import FAULTS, READ_ONLY, Fault
from tests.concurrency.harness.history import Call, read
from tests.concurrency.harness.places import KINDS, Place
from tests.concurrency.harness.shim import Shim
from tests.concurrency.harness.supervisor import Supervisor
from tests.concurrency.harness.workers import Plan
from tests.support import postgres
from tests.support.made_files import made
from tests.support.postgres_checks import wrong_states

__all__ = ["Outcome", "Round", "run"]

LOCK_WAIT = 4.5
"""An operation waits 5 seconds for the write lock. If it fails earlier, it has not waited."""

RECOVERY = 1.0
"""The time in seconds after which writes must succeed again on a disk that was read-only."""

YEARS = 40 * 366 * 86_400.0
"""Far enough in the future that all leases and keys have expired."""


class Round(NamedTuple):
    """The settings of a round."""

    kind: str
    seed: str
    seconds: float
    faults: Sequence[str]
    processes: int = 4
    clients: int = 2
    steps: int = 0
    """The minimum number of operations, regardless of the time."""
    variant: str | None = None
    keep: str | None = None
    """The directory for the histories of failed rounds."""

    @property
    def chosen(self) -> dict[str, Fault]:
        """The faults that are possible on this back end."""
        return {name: FAULTS[name] for name in self.faults if FAULTS[name].is_possible(KINDS[self.kind])}


class Outcome(NamedTuple):
    """The result of a round."""

    wrong: list[str]
    """The violations. Each begins with its kind."""
    counts: Counter[str]
    """The number of calls and faults."""

    @property
    def kinds(self) -> set[str]:
        return {line.partition(":")[0] for line in self.wrong}


def run(it: Round, shim: Shim | None = None) -> Outcome:
    """Run processes and faults, empty the stores, and check all calls."""
    random = Random(f"{it.seed} faults")
    with ExitStack() as stack:
        notes = Path(stack.enter_context(TemporaryDirectory(prefix="qstore-notes-", dir=_memory())))
        place, disk = stack.enter_context(_place(it))
        clocked = place.on_files  # on a server, the server's clock counts
        clock = SharedClock(notes / "clock")
        times = Times(clock) if clocked else ServerTimes(clock)
        ends = time.monotonic() + it.seconds + 1
        clients = it.clients * it.processes if place.single_process else it.clients
        plan = Plan(place, notes, it.seed, ends, clients, clocked, it.steps, it.variant)
        supervisor = Supervisor(plan, times, random, shim, disk, forking="fork" in it.chosen)
        stack.callback(supervisor.close)
        _work(it, supervisor, times if clocked else None)
        if disk is not None:
            disk.make_room()
        wrong = list(supervisor.faults)
        if clocked:
            times.jump(YEARS)
        wrong += drained(plan, clock if clocked else None)
        calls = read(notes.glob("*.history"), supervisor.ended, 0.1 if place.on_files else 1)
        wrong += _wrong_contents(place)
        wrong += _unexpected_errors(it, calls, [] if disk is None else disk.read_only)
        calls = [_unsure_after_disk_failure(disk, call) for call in calls]
        for store, module in (("transport", transport), ("localqueue", localqueue), ("localkv", localkv)):
            found = module.violations(calls, times, files=place.on_files)
            wrong += [explained(violation, store, calls) for violation in found]
        if wrong and it.keep is not None:
            kept = {"settings": times.settings, "faults": supervisor.happened, "wrong": wrong, "calls": calls}
            Path(it.keep).mkdir(parents=True, exist_ok=True)
            Path(it.keep, f"{it.kind} {it.seed}.json").write_text(json.dumps(kept, default=str))
        counts = supervisor.counts
        if place.on_files and not place.single_process and it.faults and it.variant is None:
            damage = random.choice(list(DAMAGE))
            violations, more = _damage_file(plan, random, damage)
            wrong += violations
            counts += more
        counts += Counter(f"calls {call.outcome}" for call in calls)
        counts += Counter(f"{call.store} {call.operation}" for call in calls)
        return Outcome(wrong, counts)


def _damage_file(plan: Plan, random: Random, damage: str) -> tuple[list[str], Counter[str]]:
    """Run workers on the emptied stores again, and damage the file of one store."""
    with TemporaryDirectory(prefix="qstore-notes-", dir=_memory()) as notes:
        times = Times(SharedClock(Path(notes, "clock")))
        SharedCounter(Path(notes, "counter"), 10**9)  # so that keys differ from those of the first run
        return damage_file(plan._replace(notes=Path(notes), clocked=True), times, random, damage)


def _work(it: Round, supervisor: Supervisor, times: Times | None) -> None:
    for _ in range(1 if supervisor.plan.place.single_process else it.processes):
        supervisor.start(at_once=False)
    supervisor.go()
    chosen = {name: fault for name, fault in it.chosen.items() if fault.weight and (times or name != "clock")}
    left = supervisor.plan.left
    while left:
        time.sleep(supervisor.random.uniform(0.02, 0.3))
        supervisor.update(replace=True)
        if chosen and supervisor.random.random() < 0.7:
            [name] = supervisor.random.choices(list(chosen), [fault.weight for fault in chosen.values()])
            supervisor.happened.append((time.monotonic(), name))
            chosen[name].happen(supervisor)
            supervisor.counts[f"fault {name}"] += 1
    supervisor.finish()


def _unsure_after_disk_failure(disk: Disk | None, call: Call) -> Call:
    """Return the call. If the disk failed during the call, its outcome is unknown."""
    if disk is None or not _overlaps(call, disk.failing):
        return call
    return call._replace(outcome="unsure") if call.done else call


def _overlaps(call: Call, spans: list[tuple[float, float]], after: float = 0) -> bool:
    """Return whether a call overlaps with one of the periods, or began shortly after it."""
    return any(call.began < until + after and call.ended > since for since, until in spans)


def _wrong_contents(place: Place) -> Iterator[str]:
    """Check the files, or the group rows on a server."""
    if not place.on_files:
        yield from (f"wrong state: {state}" for state in wrong_states(place.url))
        return
    for path in sorted(place.directory.glob("*.sqlite")):
        with closing(sqlite3.connect(path, isolation_level=None)) as connection:
            found = connection.execute("PRAGMA integrity_check").fetchall()
        if found != [("ok",)]:
            yield f"damaged: {path.name}, {found}"
        engine = open_engine(path)
        yield from (f"failed check: {path.name}, {fault}" for fault in migrate.check(engine))
        migrate.upgrade(engine)
        yield from (f"failed check: {path.name}, upgraded, {fault}" for fault in migrate.check(engine))
        if (noted := migrate.current(engine))[-1:] != (newest(path.stem).id,):
            yield f"failed check: {path.name}, upgraded, is at {noted}"
        engine.dispose()


def _unexpected_errors(it: Round, calls: list[Call], read_only: list[tuple[float, float]]) -> Iterator[str]:
    """Return errors that no fault explains.

    `read_only` contains the periods in which errors of a read-only disk may occur.
    """
    allowed_errors = tuple(allowed for fault in it.chosen.values() for allowed in fault.allowed_errors)
    for call in calls:
        if call.outcome in ("done", "stale") or call.found == "killed":
            continue
        if call.outcome == "busy" and KINDS[it.kind].on_files:
            if call.ended - call.began < LOCK_WAIT:
                yield f"busy, and did not wait: {call}"
            continue
        said = call.found.replace("(sqlite3.OperationalError) ", "")
        if said.startswith(READ_ONLY) and _overlaps(call, read_only, after=RECOVERY):
            continue
        if not said.startswith(allowed_errors):
            yield f"an error without an allowed: {call}"


@contextmanager
def _place(it: Round) -> Iterator[tuple[Place, Disk | None]]:
    if not KINDS[it.kind].on_files:
        url = postgres.database()
        try:
            yield KINDS[it.kind](url.render_as_string(hide_password=False)), None
        finally:
            postgres.drop(url)
        return
    with (
        TemporaryDirectory(prefix="qstore-", dir=_memory()) as directory,
        on_a_disk(Path(directory), it.chosen) as disk,
    ):
        for store in ("transport", "localqueue", "localkv"):
            Path(directory, f"{store}.sqlite").write_bytes(made(store).read_bytes())
        if disk is not None:
            disk.sync()
        yield KINDS[it.kind](directory), disk


def _memory() -> str | None:
    return os.environ.get("PYTEST_DEBUG_TEMPROOT") or ("/dev/shm" if os.access("/dev/shm", os.W_OK) else None)
