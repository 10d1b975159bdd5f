"""Wait for a condition, so that the speed of the machine decides no test."""

import time
from collections.abc import Callable


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 50  # less than the minute after which an idle worker looks at its schedules anyway
    while not condition():
        assert time.monotonic() < deadline, "the condition was not met within 50 seconds"
        time.sleep(0.01)


PATIENCE = 60
