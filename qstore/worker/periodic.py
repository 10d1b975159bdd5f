"""Calls the functions of the option `periodic`. It has its own thread or task and connections, so no lease waits."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Engine

from qstore.repository import engine_behind, with_own_pool
from qstore.validation import seconds
from qstore.worker.lane import Lane
from qstore.worker.reports import log
from qstore.worker.runtime import Runtime
from qstore.worker.settings import PeriodicFunction

SHORTEST_PAUSE, LONGEST_PAUSE = 1.0, 30.0
"""Seconds until a function is called again after an error. The pause doubles while it fails."""

LONGEST_WAIT = 3600.0


@dataclass
class _Call:
    function: PeriodicFunction
    lane: Lane
    due_at: float = -math.inf
    pause: float = SHORTEST_PAUSE


class Periodic:
    """Calls one function at a time, each when it is due."""

    def __init__(self, runtime: Runtime, lanes: Sequence[Lane]) -> None:
        self._runtime = runtime
        self.calls = [_Call(function, lane) for lane in lanes for function in lane.settings.periodic]
        self._spares: dict[Engine, Any] = {call.lane.engine: call.lane.settings.queue for call in self.calls}
        self._spares = {engine: with_own_pool(queue) for engine, queue in self._spares.items()}
        self._ended = runtime.new_event()

    def run(self) -> None:
        """Call the functions until the worker is stopped."""
        try:
            while True:
                call = min(self.calls, key=lambda each: each.due_at)
                wait = min(max(0, call.due_at - time.monotonic()), LONGEST_WAIT)
                if self._ended.wait(wait) or call.lane.store.is_stopped:
                    return
                if time.monotonic() >= call.due_at:
                    call.due_at = self._call(call) + time.monotonic()
        finally:
            for spare in self._spares.values():
                self._runtime.finish(spare.close())

    def end(self) -> None:
        """Begin no other call."""
        self._ended.set()

    def _call(self, call: _Call) -> float:
        """Returns the seconds until the next call."""
        try:
            result = self._runtime.call_with_engine(call.function, engine_behind(self._spares[call.lane.engine]))
            is_late = isinstance(result, (int, float)) and result < 0
            wait = 0 if is_late else seconds("the result of a periodic function", result)
        except (Exception, SystemExit) as error:  # noqa: BLE001  it is logged
            wait, call.pause = call.pause, min(2 * call.pause, LONGEST_PAUSE)
            name = getattr(call.function, "__qualname__", None) or repr(call.function)
            log(logging.ERROR, "the periodic function %s failed, next call in %g s: %r", name, wait, error, error=error)
        else:
            call.pause = SHORTEST_PAUSE
        return wait
