"""The processes of `qstore work --processes`: a parent that keeps its children running.

Each child is a new Python, and shares a pair of sockets with the parent. The child sends its `grace` when it has loaded
the application. The parent sends the number of a signal. If the parent dies, the child reads the end of the stream.
"""

from __future__ import annotations

import logging
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from qstore.worker import AsyncWorker, Worker
from qstore.worker.quota import Quota
from qstore.worker.signals import SIGNALS, ignore_further_signals, stop_on_signals

logger = logging.getLogger("qstore.worker")

INTERVAL = 0.05
"""Seconds between two looks at the children."""

SHORTEST_PAUSE, LONGEST_PAUSE = 0.5, 10
"""Seconds before a child is replaced. The pause doubles while children end sooner than the longest one."""

STARTS = 3
"""How many replacements in a row may fail to start. A deployment may be changing the application's files."""

STOP_TIME = 20
"""Seconds beyond `grace` after which a child that should stop is ended by force."""

CANNOT_START = b"!"
"""What a child sends if its worker cannot run, although the application has been loaded."""

QUOTA_USED = b"$"
"""What a child sends if it ends because of `--max-messages`."""


class Child:
    """One process, as the parent sees it."""

    def __init__(self, arguments: list[str], number: int) -> None:
        self._socket, other = socket.socketpair()
        with other:
            command = [*_program(), *arguments, f"--child={number}:{other.fileno()}"]
            self.process = subprocess.Popen(command, pass_fds=[other.fileno()])  # noqa: S603  this program itself
        self._socket.setblocking(False)
        self._received = b""
        self.started_at = time.monotonic()

    def poll(self) -> int | None:
        """Read what the child has sent. Returns its exit code, if it has ended."""
        code = self.process.poll()
        with suppress(OSError):  # it has sent nothing
            self._received += self._socket.recv(100)
        return code

    @property
    def has_started(self) -> bool:
        """Whether the child has loaded the application, and has not found that its worker cannot run."""
        return bool(self._received) and not self._received.endswith(CANNOT_START)

    @property
    def has_used_quota(self) -> bool:
        """Whether the child ends because it has handled enough messages."""
        return self._received.endswith(QUOTA_USED)

    @property
    def grace(self) -> float:
        """The `grace` of its worker."""
        return float(self._received.removesuffix(QUOTA_USED)) if self.has_started else 0

    def stop(self, number: int) -> None:
        """Pass a signal on."""
        with suppress(OSError):  # it has ended
            self._socket.send(bytes([number]))

    def close(self) -> None:
        """Kill the process, if it still runs."""
        self.process.kill()
        self.process.wait()
        self._socket.close()


class Place:
    """One of the N places for a child."""

    def __init__(self, arguments: list[str], number: int) -> None:
        self._arguments, self._number = arguments, number
        self.child: Child | None = None
        self._starts_at = 0.0
        self._pause = SHORTEST_PAUSE
        self._starts_left = 1

    def keep_filled(self) -> int | None:
        """Start a child if one is due. Returns an exit code for the command if children cannot start."""
        child, now = self.child, time.monotonic()
        if child is None:
            if now >= self._starts_at:
                self.child = Child(self._arguments, self._number)
            return None
        if (code := child.poll()) is None:
            return None
        child.close()
        self.child = None
        self._starts_left = STARTS if child.has_started else self._starts_left - 1
        if self._starts_left == 0:
            if code <= 0:  # otherwise, the child has printed its error
                logger.error("process %d %s before its worker had started", child.process.pid, _ending(code))
            return max(code, 1)
        if code == 0 and child.has_used_quota:
            logger.info("process %d has reached --max-messages; a new one starts", child.process.pid)
            self.child, self._pause = Child(self._arguments, self._number), SHORTEST_PAUSE
            return None
        if now - child.started_at > LONGEST_PAUSE:
            self._pause = SHORTEST_PAUSE
        logger.warning("process %d %s; a new one starts in %g s", child.process.pid, _ending(code), self._pause)
        self._starts_at, self._pause = now + self._pause, min(2 * self._pause, LONGEST_PAUSE)
        return None


class Parent:
    """Keeps `count` children running, until a signal comes or they cannot start."""

    def __init__(self, arguments: list[str], count: int) -> None:
        self._arguments, self._count = arguments, count
        self._places: list[Place] = []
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
        self._places = [Place(self._arguments, number) for number in range(1, self._count + 1)]
        first = self._places[0]
        places = [first]  # alone at first, so that an application that cannot be imported prints its error once
        while not self._is_interrupted():
            for place in places:
                if (code := place.keep_filled()) is not None:
                    return 0 if self._signals else code
            if first.child is not None and first.child.has_started:
                places = self._places
            self._pause()
        return 0

    def _is_interrupted(self) -> bool:
        return bool(self._signals)

    def _pause(self) -> None:
        time.sleep(INTERVAL)

    def _stop(self) -> None:
        children = [place.child for place in self._places if place.child is not None]
        self._places = []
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


class Link:
    """The connection of a child to its parent. `option` is the value of `--child`."""

    def __init__(self, option: str) -> None:
        self._number, _, descriptor = option.partition(":")
        self._socket = socket.socket(fileno=int(descriptor))
        self._socket.set_inheritable(False)
        self._worker: Worker | AsyncWorker | None = None
        self._lock = threading.Lock()
        threading.Thread(target=self._watch, name="qstore-parent", daemon=True).start()

    @contextmanager
    def running(self, worker: Worker | AsyncWorker, max_messages: int | None) -> Iterator[None]:
        """Prepare the worker for being one of several. In the block, the parent can stop it."""
        quota = Quota() if max_messages is None else Quota(max_messages)
        for settings in worker.all_settings:
            settings.worker_id += f"-{self._number}"
            settings.ends_after_timeout = True
            settings.quota = quota
        ignore_further_signals()
        with stop_on_signals(worker.stop):
            with self._lock:
                self._worker = worker
            self._send(str(_grace(worker)).encode())
            yield
            if quota.is_used:
                self._send(QUOTA_USED)

    def cannot_start(self) -> None:
        """Tell the parent that a new process would fail in the same way."""
        self._send(CANNOT_START)

    def _send(self, data: bytes) -> None:
        with suppress(OSError):  # the parent has died, which `_watch` notices
            self._socket.sendall(data)

    def _watch(self) -> None:
        received = b""
        with suppress(ConnectionError):
            received = self._socket.recv(1)
        with self._lock:
            if self._worker is None:  # the application is still loading, so the process has no message
                os._exit(0)
        os.kill(os.getpid(), received[0] if received else signal.SIGTERM)
        self._worker.stop()  # the application may have replaced the signal handler
        time.sleep(_grace(self._worker) + STOP_TIME)
        os._exit(1)


def _grace(worker: Worker | AsyncWorker) -> float:
    return max(settings.grace for settings in worker.all_settings)


def _program() -> list[str]:
    """Return the command that has started this program, with the options of Python such as -u."""
    arguments = sys.argv[1:]
    if arguments[:1] == ["work"] and sys.orig_argv[-len(arguments) :] == arguments:
        return [sys.executable, *sys.orig_argv[1 : -len(arguments)]]
    return [sys.executable, "-m", "qstore"]


def _ending(code: int) -> str:
    return f"was ended by signal {-code}" if code < 0 else f"has exited with code {code}"
