"""What a worker knows of the process in which it runs."""

from __future__ import annotations

from typing import Literal

Reason = Literal["timeout", "quota"]
"""Why a process is replaced."""


class Process:
    """A process without a parent that replaces it. A child of `qstore work --processes` has a subclass."""

    is_replaceable = False
    has_timed_out = False
    """Whether a handler has run beyond its timeout. Even if it was cancelled, its threads and programs can go on."""

    def start(self) -> None:
        """Note that the worker has entered its lifespans, and begins to claim."""

    def expect(self, timeout: float) -> None:
        """Note that a handler with this timeout is about to start."""

    def beat(self, timeout: float) -> None:
        """Note that the worker is not blocked. `timeout`: the longest one of its messages, or 0 if it has none."""

    def retire(self, reason: Reason) -> None:
        """Ask for a replacement. This process only finishes its handlers."""
