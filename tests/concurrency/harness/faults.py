"""The faults that the harness causes."""

import errno
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from tests.concurrency.harness import other_programs
from tests.concurrency.harness.kill_points import POINTS, REVISION_POINTS
from tests.concurrency.harness.places import Place
from tests.concurrency.harness.shim import Calls, Files, Mode
from tests.concurrency.harness.supervisor import Supervisor
from tests.concurrency.postgres_load import end_a_session
from tests.support import postgres

__all__ = ["FAULTS", "ON_SHIMS", "READ_ONLY", "Fault"]

HOUR, ELEVEN_DAYS = 3600.0, 11 * 86_400.0
FILES = ("transport", "localqueue", "localkv")

# Python's sqlite3 module loses some MemoryErrors, and then raises a SystemError.
NO_MEMORY = ("RuntimeError: can't start new thread", "SystemError: error return without exception set")

CHECKPOINTING = {
    "before the sync of the log": (Mode.DIE, Calls.SYNCS, Files.LOG),
    "before a write to the database": (Mode.DIE, Calls.WRITES, Files.MAIN),
    "halfway through a write to the database": (Mode.DIE_HALF_WAY, Calls.WRITES, Files.MAIN),
    "before the sync of the database": (Mode.DIE, Calls.SYNCS, Files.MAIN),
    "before the log is truncated": (Mode.DIE, Calls.WRITES, Files.LOG),
}
"""The points of a checkpoint at which the process is killed."""


class Fault(NamedTuple):
    """A random fault. `allowed_errors` are the beginnings of the errors that it may cause."""

    happen: Callable[[Supervisor], None]
    files: bool = True
    server: bool = True
    turso: bool = False
    allowed_errors: tuple[str, ...] = ()
    weight: float = 1

    def is_possible(self, place: type[Place]) -> bool:
        """Return whether the fault is possible on this kind of back end."""
        if place.single_process:
            return self.turso
        return self.files if place.on_files else self.server


def _kill(supervisor: Supervisor) -> None:
    supervisor.kill(supervisor.random_worker())


def _kill_at_a_point(supervisor: Supervisor) -> None:
    controls = supervisor.controls(supervisor.random_worker())
    controls["count"] = supervisor.random.randrange(1, 30)
    controls["point"] = supervisor.random.randrange(1, len(POINTS))


def _stop(supervisor: Supervisor) -> None:
    """Stop a process for longer than a lease."""
    child = supervisor.random_worker()
    child.signal(signal.SIGSTOP)
    supervisor.schedule(supervisor.random.uniform(0.4, 1.6), lambda: child.signal(signal.SIGCONT))


def _clock(supervisor: Supervisor) -> None:
    supervisor.times.jump(supervisor.random.choice((HOUR, -HOUR, ELEVEN_DAYS, -ELEVEN_DAYS)))
    if supervisor.random.random() < 0.8:
        supervisor.schedule(supervisor.random.uniform(0.02, 0.4), supervisor.times.reset)


def _limit(name: str) -> Callable[[Supervisor], None]:
    def limit(supervisor: Supervisor) -> None:
        controls = supervisor.controls(supervisor.random_worker())
        controls[name] = 1
        supervisor.schedule(supervisor.random.uniform(0.1, 0.5), lambda: controls.__setitem__(name, 0))

    return limit


def _disk(supervisor: Supervisor) -> None:
    """Fill the disk for a moment."""
    if supervisor.disk is not None:
        supervisor.disk.fill()
        supervisor.schedule(supervisor.random.uniform(0.05, 0.4), supervisor.disk.empty)


def _io(supervisor: Supervisor) -> None:
    """Let one or more file operations fail."""
    if supervisor.shim is not None:
        pid = supervisor.random_worker().process.pid
        mode = supervisor.random.choice((Mode.FAIL_ONCE, Mode.FAIL_ON))
        calls = supervisor.random.choice(list(Calls))
        files = Files(supervisor.random.randrange(1, 8))
        supervisor.shim.fail(pid or 0, mode, calls, files, number=errno.EIO, after=supervisor.random.randrange(1, 30))
        supervisor.schedule(supervisor.random.uniform(0.02, 0.2), supervisor.shim.stop)


def _read_only(supervisor: Supervisor) -> None:
    """Let writes fail, as if the system had remounted a disk as read-only."""
    if supervisor.shim is not None:
        every = Files.MAIN | Files.LOG | Files.INDEX
        supervisor.shim.fail(
            supervisor.random_worker().process.pid or 0, Mode.FAIL_ON, Calls.WRITES, every, number=errno.EROFS
        )
        supervisor.schedule(supervisor.random.uniform(0.05, 0.3), supervisor.shim.stop)


def _ro_mount(supervisor: Supervisor) -> None:
    """Mount the files read-only for processes that open them from now on."""
    if supervisor.disk is not None:
        supervisor.disk.mount_read_only()
        supervisor.schedule(supervisor.random.uniform(0.1, 0.5), supervisor.disk.unmount_read_only)
        supervisor.kill(supervisor.random_worker())


def _ro_disk(supervisor: Supervisor) -> None:
    """Let the disk fail. Data that was not synced is lost. Then mount the disk again, and restart the processes."""
    if supervisor.disk is not None:
        supervisor.end_faults()
        time.sleep(supervisor.random.uniform(0.2, 0.6))  # so that there is data to lose
        supervisor.disk.fail()
        time.sleep(supervisor.random.uniform(0.05, 0.5))
        supervisor.restart_workers(supervisor.disk.mount_again)


def _kill_in_write(supervisor: Supervisor) -> None:
    """Kill a process during a write to the WAL, in a commit, or to the database, in a checkpoint."""
    if supervisor.shim is not None:
        mode = supervisor.random.choice((Mode.DIE, Mode.DIE_HALF_WAY))
        files = supervisor.random.choice((Files.MAIN, Files.LOG))
        supervisor.shim.fail(
            supervisor.random_worker().process.pid or 0,
            mode,
            Calls.WRITES,
            files,
            after=supervisor.random.randrange(1, 20),
        )


def _pin(supervisor: Supervisor) -> None:
    if supervisor.plan.place.on_files:
        path = supervisor.directory / f"{supervisor.random.choice(FILES)}.sqlite"
        supervisor.start_program(other_programs.pin, path, supervisor.random.uniform(0.5, 4))
    else:
        supervisor.start_program(
            other_programs.pin_on_a_server, supervisor.plan.place.where, supervisor.random.uniform(0.5, 4)
        )


def _lock(supervisor: Supervisor) -> None:
    """Hold the write lock, rarely for ten seconds."""
    seconds = 10.0 if supervisor.random.random() < 0.15 else supervisor.random.uniform(0.1, 1)
    if supervisor.plan.place.on_files:
        supervisor.start_program(
            other_programs.lock_write, supervisor.directory / f"{supervisor.random.choice(FILES)}.sqlite", seconds
        )
    else:
        supervisor.start_program(other_programs.lock_on_a_server, supervisor.plan.place.where, min(seconds, 2))


def _migrate(supervisor: Supervisor) -> None:
    """Downgrade and upgrade a store repeatedly. In most cases, the process is killed."""
    path = supervisor.directory / f"{supervisor.random.choice(FILES[:2])}.sqlite"
    child = supervisor.start_program(other_programs.downgrade_and_upgrade, path, 0.5)
    if supervisor.random.random() < 0.6:
        supervisor.schedule(supervisor.random.uniform(0.01, 1), lambda: supervisor.kill(child))


def _migrate_point(supervisor: Supervisor) -> None:
    """Kill a process between two statements of a revision, or after its commit."""
    if supervisor.is_busy:
        return
    path, random = supervisor.directory / f"{supervisor.random.choice(FILES[:2])}.sqlite", supervisor.random
    point = random.choice(REVISION_POINTS), random.randrange(1, 4)
    after = _check_after_kill(supervisor, path, f"killed in a revision: {point[0]}")
    supervisor.start_program(other_programs.downgrade_and_upgrade, path, 5, point, supervisor.plan.variant, after=after)


def _checkpoint(supervisor: Supervisor) -> None:
    """Kill a process during a checkpoint."""
    if supervisor.shim is None or supervisor.is_busy:
        return
    path, random, shim = (
        supervisor.directory / f"{supervisor.random.choice(FILES)}.sqlite",
        supervisor.random,
        supervisor.shim,
    )
    call, times = random.choice(list(CHECKPOINTING)), random.choice((1, 1, 2, 20))
    how = random.choice(("PASSIVE", "FULL", "RESTART", "TRUNCATE", "TRUNCATE"))
    after = _check_after_kill(supervisor, path, f"killed in a checkpoint: {call}")
    supervisor.start_program(
        other_programs.checkpoint,
        path,
        how,
        first=lambda pid: shim.fail(pid, *CHECKPOINTING[call], after=times if "write" in call else 1),
        after=after,
    )


def _check_after_kill(supervisor: Supervisor, path: Path, what: str) -> Callable[[], object]:
    """Return a function that counts the kill and checks the store in another process."""

    def after() -> None:
        supervisor.counts[what] += 1
        supervisor.start_program(other_programs.check_after_kill, path)

    return after


def _session(supervisor: Supervisor) -> None:
    end_a_session(supervisor.url, supervisor.random)


def _restart(supervisor: Supervisor) -> None:
    postgres.restart()


FULL = ("StoreFull",)
OF_TURSO = tuple(f"OperationalError: {call}: " for call in ("pread", "pwrite", "pwritev", "sync"))
DISK_ERRORS = ("OperationalError: disk I/O error", "FormatError", *OF_TURSO, *FULL)
READ_ONLY = ("BackendUnsupported", *DISK_ERRORS)
"""Errors on a read-only disk."""
CONNECTION_LOST = (
    *("OperationalError", "InterfaceError", "DBAPIError", "InternalError"),
    *("ConnectionRefusedError", "FileNotFoundError"),
)

FAULTS = {
    "kill": Fault(_kill, turso=True, weight=3),
    "point": Fault(_kill_at_a_point, turso=True, weight=3),
    "stop": Fault(_stop, turso=True),
    "clock": Fault(_clock, server=False, turso=True, weight=2),
    "pages": Fault(_limit("pages"), server=False, turso=True, allowed_errors=FULL),
    "size": Fault(_limit("size"), server=False, turso=True, allowed_errors=FULL),
    "disk": Fault(_disk, server=False, turso=True, allowed_errors=FULL),
    "files": Fault(_limit("files"), allowed_errors=("FormatError", *CONNECTION_LOST, "OSError")),
    "memory": Fault(
        _limit("memory"),
        allowed_errors=("MemoryError", *NO_MEMORY, *DISK_ERRORS, *CONNECTION_LOST),
    ),
    "io": Fault(_io, server=False, turso=True, allowed_errors=DISK_ERRORS, weight=2),
    "read-only": Fault(_read_only, server=False, turso=True, allowed_errors=READ_ONLY),
    "ro-mount": Fault(_ro_mount, server=False, turso=True),
    "ro-disk": Fault(_ro_disk, server=False, turso=True, weight=0.3),
    "torn": Fault(_kill_in_write, server=False, turso=True, weight=2),
    "pin": Fault(_pin),
    "lock": Fault(_lock, allowed_errors=("StoreBusy",), weight=0.7),
    "fork": Fault(lambda _: None, weight=0),
    "migrate": Fault(_migrate, server=False),
    "migrate-point": Fault(_migrate_point, server=False, weight=0.7),
    "checkpoint": Fault(_checkpoint, server=False),
    "session": Fault(_session, files=False, allowed_errors=CONNECTION_LOST, weight=2),
    "restart": Fault(_restart, files=False, allowed_errors=CONNECTION_LOST, weight=0.2),
}
"""`fork` is not started here: one of the workers forks all the time."""

ON_SHIMS = ("io", "read-only", "torn", "checkpoint")
"""The faults that need the shim."""
