"""The process in which a worker runs: its replacement, its quota of messages, and SIGTERM and Ctrl-C."""

import asyncio
import math
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, Literal

Reason = Literal["timeout", "quota"]
"""Why a process is replaced."""


class Process:
    """The hooks through which a worker reports to a supervising parent process. Here they do nothing.

    A child of `qstore work --processes` has a subclass, and can be replaced.
    """

    is_replaceable = False
    has_timed_out = False
    """Whether a handler has run beyond its timeout. Even if it was cancelled, its threads and programs can go on."""

    def start(self) -> None:
        """Note that the worker has entered its lifespans, and begins to claim."""

    def expect(self, timeout: float) -> None:
        """Note that a handler with this timeout is about to start."""

    def beat(self, timeout: float) -> None:
        """Send a heartbeat to the parent. `timeout`: the longest timeout of the leased messages, or 0 without any."""

    def retire(self, reason: Reason) -> None:
        """Ask for a replacement. This process only finishes its handlers."""


@dataclass
class Quota:
    """The messages that are left of `qstore work --max-messages`. The queues of a worker share it."""

    left: float = math.inf
    """A message counts from its claim, because the threads can hold many. One that goes back unhandled does not."""

    @property
    def is_used(self) -> bool:
        """Whether the worker should stop."""
        return self.left <= 0

    def limit(self, count: int) -> int:
        """Return how many of `count` messages to claim."""
        return int(max(1, min(count, self.left)))


SIGNALS: tuple[int, ...] = (signal.SIGTERM, signal.SIGINT)
"""The signals that ask a program to stop in an orderly way."""

if sys.platform == "win32":
    SIGNALS += (signal.SIGBREAK,)  # Ctrl-Break, with which a parent process stops a child


@dataclass(eq=False)
class _Listener:
    """A worker in the main thread, and the signal that has stopped it."""

    stop: Callable[[], object]
    received: tuple[int, FrameType | None] | None = None


@dataclass
class _SignalState:
    """The signal handling of one process. Several async workers can share it."""

    listeners: list[_Listener] = field(default_factory=list)
    previous: dict[int, Any] = field(default_factory=dict)
    """The signal handlers from before the first worker."""
    has_signal: bool = False
    """Whether a signal has arrived since the handlers were installed."""
    ignores_further_signals: bool = False


_processes: dict[int, _SignalState] = {}
"""By process id, because a process that a handler has forked also sees the entry of its parent."""


@contextmanager
def stop_on_signals(stop: Callable[[], object], *, repeat: bool = False) -> Iterator[None]:
    """Call `stop` at the first signal. A second signal ends the process at once.

    After the block, the handler that the application had set for the signal is called. `repeat`: if there is none, the
    signal has the effect that it has without the worker. Only the main thread can handle signals. In other threads,
    nothing changes.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    process = _processes.setdefault(os.getpid(), _SignalState())
    listener = _Listener(stop)
    process.listeners.append(listener)
    is_first_listener = process.listeners == [listener]
    if is_first_listener:
        _install_handlers(process)
    try:
        yield
    finally:
        is_last_listener = process.listeners == [listener]
        if is_last_listener and not process.ignores_further_signals:
            _restore_handlers(process)
        process.listeners.remove(listener)
        others_are_stopping = any(other.received for other in process.listeners)
        if listener.received and not others_are_stopping:
            number, frame = listener.received
            handler = process.previous[number]
            if not _is_default(handler) and not _is_of_event_loop(handler):
                handler(number, frame)
    if repeat and listener.received:
        number, _ = listener.received
        if not process.listeners and _is_default(process.previous[number]):
            signal.raise_signal(number)


def ignore_further_signals() -> None:
    """Let only the first signal count in this process, also after its worker has stopped.

    For a process whose parent passes signals on. A terminal or systemd sends the same signal to both of them.
    """
    _processes.setdefault(os.getpid(), _SignalState()).ignores_further_signals = True


def _install_handlers(process: _SignalState) -> None:
    """Install the worker's signal handler, and remember the previous handlers."""
    process.has_signal = False
    for number in SIGNALS:
        process.previous.setdefault(number, signal.SIG_DFL)
        handler = signal.signal(number, _handle)
        if handler is not _handle:
            process.previous[number] = signal.SIG_DFL if handler is None else handler


def _restore_handlers(process: _SignalState) -> None:
    """Restore the signal handlers, except those that the application has replaced in the meantime."""
    for number, handler in process.previous.items():
        current = signal.getsignal(number)
        was_reset_by_signal = current is signal.SIG_DFL and process.has_signal
        if current is _handle or was_reset_by_signal:
            signal.signal(number, handler)


def _handle(number: int, frame: FrameType | None) -> None:
    """The handler of `SIGNALS`: stop each worker of the process, and let a second signal end the process.

    If no worker runs in this process, the signal has the effect that it would have without qstore.
    """
    process = _processes.get(os.getpid())
    if process is None:  # a process that a handler has forked: the signal ends it, as without the worker
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
    elif not process.listeners:
        if not process.ignores_further_signals:  # a server has restored this function after the worker's end
            signal.signal(number, process.previous[number])
            signal.raise_signal(number)
    else:
        process.has_signal = True
        if not process.ignores_further_signals:
            for second_signal in SIGNALS:
                signal.signal(second_signal, signal.SIG_DFL)
        for listener in list(process.listeners):
            if listener.received is None:
                listener.received = number, frame
                listener.stop()


def _is_default(handler: Any) -> bool:
    """Whether a signal handler is that of the system, of Python, or of `asyncio.run`."""
    if not callable(handler) or handler is signal.default_int_handler:
        return True
    method = getattr(handler, "func", handler)  # `asyncio.run` installs a `partial` of a method
    return isinstance(getattr(method, "__self__", None), asyncio.Runner)


def _is_of_event_loop(handler: Any) -> bool:
    """Whether a signal handler comes from `loop.add_signal_handler` of asyncio or uvloop.

    The loop learns of signals through a file descriptor, so it has already called the application's callback.
    """
    if getattr(handler, "__module__", None) == "asyncio.unix_events":
        return True
    method = getattr(handler, "__name__", "")
    return isinstance(getattr(handler, "__self__", None), asyncio.AbstractEventLoop) and method.endswith("sighandler")
