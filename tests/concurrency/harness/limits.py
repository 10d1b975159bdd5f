"""Resource limits and kill points of a process, which the supervisor sets in shared memory."""

import os
import resource
import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Lock
from typing import Any

from tests.concurrency.harness import kill_points
from tests.concurrency.harness.places import Place
from tests.concurrency.harness.shared_memory import shared_numbers

__all__ = ["CONTROLS", "Controls", "Limits"]

CONTROLS = ("point", "count", "pages", "files", "size", "memory")
"""The kill point, the number of times that it is passed before the kill, and the limits that are on (1) or off (0)."""


class Controls:
    """The settings of one process."""

    def __init__(self, notes: Path, name: str) -> None:
        self._numbers: Any = shared_numbers(notes / f"{name}.controls", bytes(8 * len(CONTROLS)), "q")

    def __getitem__(self, control: str) -> int:
        return int(self._numbers[CONTROLS.index(control)])

    def __setitem__(self, control: str, number: int) -> None:
        self._numbers[CONTROLS.index(control)] = number


class Limits:
    """Applies the limits between two calls."""

    def __init__(self, notes: Path, name: str, place: Place) -> None:
        self._controls = Controls(notes, name)
        self._place = place
        self._previous: dict[str, tuple[int, int]] = {}
        self._lock = Lock()
        self._kinds: dict[str, tuple[int, Callable[[], int]]] = {
            "files": (resource.RLIMIT_NOFILE, _files),
            "size": (resource.RLIMIT_FSIZE, self._size),
            "memory": (resource.RLIMIT_AS, _memory),
        }
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
        kill_points.install(self._controls, files=place.on_files)

    def remove(self) -> None:
        """Remove all limits at the end."""
        for name, previous in self._previous.items():
            resource.setrlimit(self._kinds[name][0], previous)

    def apply(self) -> None:
        """Switch limits on or off, as the supervisor has set them. Several threads can do it at the same time."""
        with self._lock:
            for name, (kind, least) in self._kinds.items():
                if self._controls[name] and name not in self._previous:
                    self._previous[name] = resource.getrlimit(kind)
                    with suppress(ValueError, OSError):
                        resource.setrlimit(kind, (least(), self._previous[name][1]))
                elif not self._controls[name] and name in self._previous:
                    resource.setrlimit(kind, self._previous.pop(name))

    def _size(self) -> int:
        """Allow files to grow to slightly more than the size of the largest one."""
        with os.scandir(self._place.directory) as files:
            return max((file.stat().st_size for file in files if "sqlite" in file.name), default=0) + 5000


def _files() -> int:
    return len(os.listdir("/proc/self/fd"))


def _memory() -> int:
    with open("/proc/self/statm") as file:
        return int(file.read().split()[0]) * resource.getpagesize() + (1 << 20)
