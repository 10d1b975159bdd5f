"""The supervisor of `qstore work --processes` and `--reload`: a parent process that keeps its children running."""

import logging
import os
import signal
import sys
import time
from collections.abc import Iterator
from typing import override

lazy from watchfiles import PythonFilter, watch

from qstore.cli.child import STOP_TIME, Report
from qstore.cli.systems import ChildProcess
from qstore.errors import QstoreError
from qstore.worker.process import SIGNALS

logger = logging.getLogger("qstore.worker")

INTERVAL = 0.05
"""Seconds between two polls of the children."""

SHORTEST_BACKOFF = 0.5
"""Seconds before a child is replaced. The backoff doubles while children end within `LONGEST_BACKOFF`."""

LONGEST_BACKOFF = 10
"""Seconds at which the backoff stops growing."""

STARTS = 3
"""How many replacements in a row may fail to start. A deployment may be changing the application's files."""

PROCESSES_PER_SLOT = 4
"""How many processes a slot can have, including those that only finish their handlers. This limits the memory."""


class Child:
    """The parent's handle of one child process."""

    def __init__(self, arguments: list[str], number: int) -> None:
        self.number = number
        self._child = ChildProcess(lambda channel: [*_program(), *arguments, f"--child={number}:{channel}"])
        self.process = self._child.process
        self._unread = b""
        self._reports: dict[str, str] = {}
        self._is_closed = False
        self.started_at = self._heard_at = time.monotonic()

    def poll(self) -> int | None:
        """Read the child's reports, and kill it if its heartbeat is overdue. Return its exit code if it has ended."""
        code = self.process.poll()
        now = time.monotonic()
        while received := self._child.read():
            *lines, self._unread = (self._unread + received).split(b"\n")
            self._reports.update(line.decode().partition(" ")[::2] for line in lines)
            self._heard_at = now
        if code is None and now > self._heard_at + float(self._reports.get(Report.HEARTBEAT, "inf")):
            logger.error("process %d is blocked beyond the timeout of a handler, and is killed", self.process.pid)
            self._reports.setdefault(Report.RETIRING, "timeout")
            self.close()
        elif code is not None:
            self.close()
        return self.process.returncode

    @property
    def has_loaded(self) -> bool:
        """Whether the child has loaded the application, and has not found that its worker cannot run."""
        return Report.LOADED in self._reports and Report.CANNOT_START not in self._reports

    @property
    def has_started(self) -> bool:
        """Whether the child has loaded the application, and its worker has entered its lifespans."""
        return self.has_loaded and Report.STARTED in self._reports

    @property
    def retires_for(self) -> str | None:
        """Why the child claims no more messages and only finishes its handlers, or None while it still claims."""
        return self._reports.get(Report.RETIRING)

    @property
    def grace(self) -> float:
        """The `grace` of the child's worker, in seconds."""
        return float(self._reports.get(Report.LOADED, 0))

    def stop(self, number: int) -> None:
        """Ask the child to stop, as if it had received the signal with this number."""
        self._child.write(bytes([number]))

    def close(self) -> None:
        """Kill the process, if it still runs, and the programs that it has started."""
        if self._is_closed:
            return
        self._is_closed = True
        self._child.kill()


class Slot:
    """One of the `count` positions of `--processes`. It keeps one child claiming messages, and replaces it."""

    def __init__(self, arguments: list[str], number: int, count: int) -> None:
        self._arguments = arguments
        self._numbers = range(number, number + PROCESSES_PER_SLOT * count, count)
        self.child: Child | None = None
        self._retired: list[Child] = []
        self._starts_at = 0.0
        self._backoff = SHORTEST_BACKOFF
        self._starts_left: int | None = None
        """How many more replacements may fail to start. None until a child has started."""

    @property
    def children(self) -> list[Child]:
        """The child, and its predecessors that still finish their handlers."""
        return self._retired if self.child is None else [*self._retired, self.child]

    def keep_filled(self) -> int | None:
        """Start a child if one is due. Returns an exit code for the command if children cannot start."""
        self._retired = [process for process in self._retired if process.poll() is None]
        if (child := self.child) is not None:
            code = child.poll()
            if child.retires_for is not None:
                self._retire(child)
            elif code is not None and not self._replace_later(child, code):
                if code <= 0:  # otherwise, the child has printed its error
                    logger.error("process %d %s before its worker had started", child.process.pid, _ending(code))
                return max(code, 1)
        if self.child is None and time.monotonic() >= self._starts_at:
            used = {process.number for process in self._retired}  # two workers must not have the same id
            if free := [number for number in self._numbers if number not in used]:
                self.child = Child(self._arguments, free[0])
        return None

    def _retire(self, child: Child) -> None:
        self._retired.append(child)
        self.child = None
        self._backoff = SHORTEST_BACKOFF
        self._starts_left = STARTS
        when = "" if len(self._retired) < PROCESSES_PER_SLOT else " when an earlier one has finished its handlers"
        if child.retires_for == "quota":
            logger.info("process %d has reached --max-messages; a new one starts%s", child.process.pid, when)
        else:
            logger.warning("process %d has a handler beyond its timeout; a new one starts%s", child.process.pid, when)

    def _replace_later(self, child: Child, code: int) -> bool:
        """Schedule the replacement of a child that has ended. Return False if children keep failing to start."""
        self.child = None
        now = time.monotonic()
        # The lifespan of a replacement can fail for as long as another service is down.
        if child.has_started or (child.has_loaded and self._starts_left is not None):
            self._starts_left = STARTS
        elif self._starts_left is None or self._starts_left == 1:
            return False
        else:
            self._starts_left -= 1
        if now - child.started_at > LONGEST_BACKOFF:
            self._backoff = SHORTEST_BACKOFF
        logger.warning("process %d %s; a new one starts in %g s", child.process.pid, _ending(code), self._backoff)
        self._starts_at = now + self._backoff
        self._backoff = min(2 * self._backoff, LONGEST_BACKOFF)
        return True


class Parent:
    """Keeps `count` children running, until a signal comes or they cannot start."""

    def __init__(self, arguments: list[str], count: int) -> None:
        self._arguments = arguments
        self._count = count
        self._slots: list[Slot] = []
        self._signals: list[int] = []

    def run(self) -> int:
        """Return the exit code when all children have ended."""
        for number in SIGNALS:
            signal.signal(number, lambda received, _: self._signals.append(received))
        try:
            code = self._keep_running()
        finally:
            self._stop()
        if len(self._signals) > 1:
            signal.signal(self._signals[1], signal.SIG_DFL)
            signal.raise_signal(self._signals[1])
            return 128 + self._signals[1]  # the first process of a container survives that signal
        return code

    def _keep_running(self) -> int:
        self._slots = [Slot(self._arguments, number, self._count) for number in range(1, self._count + 1)]
        first = self._slots[0]
        slots = [first]  # one child first, so that an application that cannot be imported prints its error once
        while not self._is_interrupted():
            for slot in slots:
                if (code := slot.keep_filled()) is not None:
                    return 0 if self._signals else code
            if any(child.has_started for child in first.children):
                slots = self._slots
            self._sleep()
        return 0

    def _is_interrupted(self) -> bool:
        return bool(self._signals)

    def _sleep(self) -> None:
        time.sleep(INTERVAL)

    def _stop(self) -> None:
        children = [child for slot in self._slots for child in slot.children]
        self._slots = []
        for child in children:
            child.stop(self._signals[0] if self._signals else signal.SIGTERM)
        began = time.monotonic()
        while len(self._signals) < 2 and (running := [child for child in children if child.poll() is None]):
            for child in running:
                if time.monotonic() > began + child.grace + STOP_TIME:
                    logger.error("process %d has not stopped in time, and is killed", child.process.pid)
                    child.close()
            time.sleep(INTERVAL)
        for child in children:
            child.close()


def _program() -> list[str]:
    """Return the command that has started this program, with the options of Python such as -u."""
    arguments = sys.argv[1:]
    if arguments[:1] == ["work"] and sys.orig_argv[-len(arguments) :] == arguments:
        return [sys.executable, *sys.orig_argv[1 : -len(arguments)]]
    return [sys.executable, "-m", "qstore"]


def _ending(code: int) -> str:
    return f"was ended by signal {-code}" if code < 0 else f"has exited with code {code}"


class ReloadingParent(Parent):
    """Keeps `count` children running with the newest code, until a signal comes."""

    def __init__(self, arguments: list[str], count: int) -> None:
        super().__init__(arguments, count)
        self._changes = _changes(os.getcwd())
        self._changed: list[str] = []

    @override
    def _keep_running(self) -> int:
        while not self._signals:
            self._sleep()  # the first call starts to watch the files, so no change after a child's import is missed
            self._changed.clear()
            if super()._keep_running():
                logger.error("the worker cannot start. Waiting for a change of a Python file")
            while not self._is_interrupted():
                self._sleep()
            if not self._signals:
                logger.info("%s has changed. Starting the worker again", self._changed[0])
                self._stop()
        return 0

    @override
    def _is_interrupted(self) -> bool:
        return bool(self._signals or self._changed)

    @override
    def _sleep(self) -> None:
        self._changed += next(self._changes)


def _changes(directory: str) -> Iterator[list[str]]:
    """Yield the Python files that have changed, about once in each interval."""
    try:
        is_source = PythonFilter()  # the first use imports it
    except ModuleNotFoundError as error:
        raise QstoreError("--reload needs watchfiles. Install it with: pip install 'qstore[cli]'") from error
    logging.getLogger("watchfiles").setLevel(logging.WARNING)
    # With a filter of its own, `watch` does not yield while only other files change, such as a busy SQLite file.
    for changes in watch(
        directory,
        watch_filter=None,
        rust_timeout=int(INTERVAL * 1000),
        yield_on_timeout=True,
        ignore_permission_denied=True,
    ):
        paths = ((change, os.path.relpath(path, directory)) for change, path in changes)
        yield sorted(path for change, path in paths if is_source(change, path))
