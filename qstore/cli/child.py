"""The code that runs in a child process of `qstore work --processes`, and talks to the parent.

The child shares a channel with the parent, and sends a line for each `Report`. The parent sends the number of a signal.
If the parent dies, the child reads the end of the stream.
"""

import _thread
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum, auto
from typing import override

from qstore.cli.systems import ParentChannel, signal_main_thread, tie_programs_to_this_process
from qstore.worker import AsyncWorker, Worker
from qstore.worker.process import Process, Quota, Reason, ignore_further_signals, stop_on_signals

STOP_TIME = 20
"""Seconds beyond `grace` after which a child that should stop is ended by force."""

BLOCKED_TIME = 5
"""Seconds beyond the timeouts of its handlers after which a child whose worker is blocked is killed."""

HEARTBEAT_INTERVAL = 1


class Report(StrEnum):
    """The first word of a line that a worker process sends to its supervisor. A value can follow.

    The words must stay: after an upgrade, a running supervisor starts children of another release.
    """

    LOADED = auto()
    """The child has loaded the application. The value is the `grace` of its worker."""
    STARTED = auto()
    """The child's worker has entered its lifespans."""
    CANNOT_START = auto()
    """The child's worker cannot run, although the application has been loaded."""
    HEARTBEAT = "patience"
    """The child is alive. The value is the seconds without a further report after which the parent kills the child."""
    RETIRING = auto()
    """The child claims no more messages. The value is the `Reason`."""


class Link(Process):
    """The connection of a child to its parent. `option` is the value of `--child`."""

    is_replaceable = True

    def __init__(self, option: str) -> None:
        self._number, _, descriptor = option.partition(":")
        self._channel = ParentChannel(int(descriptor))
        self._worker: Worker | AsyncWorker | None = None
        self._lock = threading.Lock()
        self._timeout = self._beat_at = 0.0
        self._reason: Reason | None = None
        tie_programs_to_this_process()
        # Not `threading`: if it knew a second thread, gevent's `patch_all()` would break the import of the application.
        _thread.start_new_thread(self._watch, ())

    @contextmanager
    def running(self, worker: Worker | AsyncWorker, max_messages: int | None) -> Iterator[None]:
        """Give the worker its number and its quota of messages. While the block runs, the parent can stop it."""
        quota = Quota() if max_messages is None else Quota(max_messages)
        for settings in worker.all_settings:
            settings.worker_id += f"-{self._number}"
            settings.process = self
            settings.quota = quota
        ignore_further_signals()
        with stop_on_signals(worker.stop):
            with self._lock:
                self._worker = worker
            self._send(Report.LOADED, _grace(worker))
            yield

    def cannot_start(self) -> None:
        """Tell the parent that a new process would fail in the same way."""
        self._send(Report.CANNOT_START)

    @override
    def start(self) -> None:
        self._send(Report.STARTED)

    @override
    def expect(self, timeout: float) -> None:
        if timeout > self._timeout:
            self._send_heartbeat(timeout)

    @override
    def beat(self, timeout: float) -> None:
        if timeout != self._timeout or time.monotonic() >= self._beat_at + HEARTBEAT_INTERVAL:
            self._send_heartbeat(timeout)

    @override
    def retire(self, reason: Reason) -> None:
        if self._reason is None:
            self._reason = reason
            self._send_heartbeat(self._timeout)

    def _send_heartbeat(self, timeout: float) -> None:
        self._beat_at = time.monotonic()
        self._timeout = timeout
        idle = STOP_TIME if self.has_timed_out else "inf"  # the end of a lifespan can wait for the handler that hangs
        self._send(Report.HEARTBEAT, timeout + BLOCKED_TIME if timeout else idle)
        if self._reason is not None:  # each time, because a line can get lost
            self._send(Report.RETIRING, self._reason)

    def _send(self, report: Report, value: object = "") -> None:
        self._channel.write(f"{report} {value}\n".encode())

    def _watch(self) -> None:
        received = self._channel.wait_for_byte()
        with self._lock:
            if self._worker is None:  # the application is still loading, so the process has no message
                os._exit(0)
        signal_main_thread(received[0] if received else signal.SIGTERM)
        self._worker.stop()  # the application may have replaced the signal handler
        time.sleep(_grace(self._worker) + STOP_TIME)
        os._exit(1)


def _grace(worker: Worker | AsyncWorker) -> float:
    return max(settings.grace for settings in worker.all_settings)
