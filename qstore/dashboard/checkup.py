"""Runs `doctor` in the background, because it reads all messages."""

import logging
import threading
import time

from qstore.backends.database.errors import in_one_line
from qstore.common.passwords import hide_passwords
from qstore.dashboard.request_context import Checkup
from qstore.dashboard.source import Source
from qstore.explore.doctor import examine
from qstore.explore.rules.records import Problem

INTERVAL = 60.0
"""The least number of seconds between the end of one run and the start of the next."""

_log = logging.getLogger("qstore.dashboard")


class Checkups:
    """Runs `doctor` in a background thread, and keeps the last result. Only a request starts a run."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._last: tuple[list[Problem], float] | None = None
        self._changes = 0
        """How often an operator has changed something. A run that began before a change is outdated."""

    def latest(self) -> Checkup | None:
        """Return the last result, and start another run if it is old."""
        with self._lock:
            is_running = self._thread is not None and self._thread.is_alive()
            last = self._last
            checkup = None if last is None else Checkup(last[0], time.monotonic() - last[1])
            if not is_running and (checkup is None or checkup.age >= INTERVAL):
                self._thread = threading.Thread(target=self._run, name="qstore-dashboard-doctor", daemon=True)
                self._thread.start()
        return checkup

    def refresh(self) -> None:
        """Forget the last result after an operator's action. The next request starts a run."""
        with self._lock:
            self._changes += 1
            self._last = None

    def wait(self, timeout: float | None) -> None:
        """Wait until the current run has ended."""
        with self._lock:
            thread = self._thread
        if thread is not None:
            thread.join(timeout)

    def _run(self) -> None:
        while True:
            changes = self._changes
            findings = self._examine()
            with self._lock:
                if changes == self._changes:
                    self._last = findings, time.monotonic()
                    return

    def _examine(self) -> list[Problem]:
        try:
            return self._source.run(lambda target: examine(target, naming=self._source.naming))
        except Exception as error:  # noqa: BLE001  it becomes a finding
            _log.exception("doctor has failed")
            sentence = f"the checks have failed: {hide_passwords(in_one_line(error))}"
            return [Problem("cannot be checked", sentence, command="doctor PLACE", subject="doctor")]
