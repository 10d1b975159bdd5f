"""Runs work that can wait for the application in threads or tasks of its own, so that renewals never wait for it."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import Context, copy_context

from qstore.worker.runtime import Runtime


class Errands:
    """Starts a thread or task for each function, and counts those that have not ended."""

    def __init__(self, runtime: Runtime, on_error: Callable[[Exception], None]) -> None:
        self._runtime, self._on_error = runtime, on_error
        self._running: set[object] = set()

    def __len__(self) -> int:
        return len(self._running)

    def start(self, function: Callable[[], None], context: Context | None = None) -> None:
        """Start a function, by default with a copy of the present context variables."""

        def run() -> None:
            try:
                function()
            except Exception as error:  # noqa: BLE001  it is logged, or raised by the thread that started the run
                self._on_error(error)
            finally:
                self._running.discard(token)

        self._running.add(token := object())
        self._runtime.spawn(copy_context() if context is None else context, run)
