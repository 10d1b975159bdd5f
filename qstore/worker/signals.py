"""SIGTERM and Ctrl-C stop a worker in an orderly way."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

SIGNALS = (signal.SIGTERM, signal.SIGINT)


_running: dict[int, list[Callable[[int], object]]] = {}
"""For each process id, functions that tell the workers in the main thread about a signal. Async workers can share it.

A process that a handler has forked also sees those of its parent.
"""

_previous: dict[int, Any] = {}
"""The signal handlers of the application, while workers run."""


@contextmanager
def stop_on_signals(stop: Callable[[], object], *, repeat: bool = False) -> Iterator[None]:
    """Call `stop` at the first signal. A second signal ends the process at once.

    `repeat`: after the block, the signal has the effect that it has without the worker. Only the main thread can handle
    signals. In other threads, nothing changes.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    received: list[int] = []

    def receive(number: int) -> None:
        received.append(number)
        stop()

    running = _running.setdefault(os.getpid(), [])
    running.append(receive)
    if running == [receive]:
        _previous.update({number: signal.signal(number, _handle) for number in SIGNALS})
    try:
        yield
    finally:
        if running == [receive]:
            for number, handler in _previous.items():
                signal.signal(number, signal.SIG_DFL if handler is None else handler)
        running.remove(receive)
    if repeat and received and not running:
        signal.raise_signal(received[0])


def _handle(number: int, _frame: object) -> None:
    for each in SIGNALS:
        signal.signal(each, signal.SIG_DFL)
    if running := _running.get(os.getpid()):
        for receive in tuple(running):
            receive(number)
    else:  # a process that a handler has forked: the signal ends it, as without the worker
        os.kill(os.getpid(), number)
