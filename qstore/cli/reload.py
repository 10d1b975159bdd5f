"""The parent of `qstore work --reload`: it replaces its children when a Python file changes."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator

from typing_extensions import override

from qstore.cli.processes import INTERVAL, Parent
from qstore.errors import QstoreError

logger = logging.getLogger("qstore.worker")


class ReloadingParent(Parent):
    """Keeps `count` children running with the newest code, until a signal comes."""

    def __init__(self, arguments: list[str], count: int) -> None:
        super().__init__(arguments, count)
        self._changes = _changes(os.getcwd())
        self._changed: list[str] = []

    @override
    def _keep_running(self) -> int:
        while not self._signals:
            self._pause()  # the first one starts the watching, so no change after a child's import is missed
            self._changed.clear()
            if super()._keep_running():
                logger.error("the worker cannot start. Waiting for a change of a Python file")
            while not self._is_interrupted():
                self._pause()
            if not self._signals:
                logger.info("%s has changed. Starting the worker again", self._changed[0])
                self._stop()
        return 0

    @override
    def _is_interrupted(self) -> bool:
        return bool(self._signals or self._changed)

    @override
    def _pause(self) -> None:
        self._changed += next(self._changes)


def _changes(directory: str) -> Iterator[list[str]]:
    """Yield the Python files that have changed, about once in each interval."""
    try:
        from watchfiles import PythonFilter, watch  # noqa: PLC0415  all other commands work without it
    except ModuleNotFoundError as error:
        raise QstoreError("--reload needs watchfiles. Install it with: pip install 'qstore[cli]'") from error
    logging.getLogger("watchfiles").setLevel(logging.WARNING)
    is_source = PythonFilter()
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
