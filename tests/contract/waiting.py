"""Call the transport and the localqueue in the same way, in tests of waiting calls."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any
from unittest.mock import patch

import pytest

from qstore import Event
from qstore.backends.database.waits import WaitingCall
from qstore.backends.database.watcher import Watcher
from tests.support.backends import Backend
from tests.support.conditions import wait_until

LONG = 60
"""Seconds that a call waits in tests where a message ends the wait. A test that fails reaches its time limit first."""

each_queue = pytest.mark.parametrize("store", ["transport", "localqueue"])


class Queue:
    """One of the two queues. Its methods are named after those of the localqueue."""

    def __init__(self, backend: Backend, store: str, **arguments: Any) -> None:
        self.store = store
        self.repository: Any = getattr(backend, store)(**arguments)
        self._group = 0

    def send(self) -> int:
        """Send a message, on the transport to a new group."""
        if self.store == "localqueue":
            return int(self.repository.send("text"))
        self._group += 1
        return int(self.repository.publish(f"group {self._group}", Event(kind="placed")))

    def receive(self, hidden: float = 3600, *, wait: float = LONG) -> int | None:
        """Take a message and return its id. None if there is none."""
        message = self.take(hidden, wait=wait)
        return None if message is None else message.seq if self.store == "transport" else message.id

    def take(self, hidden: float = 3600, *, wait: float = LONG) -> Any:
        """Take a message and return it."""
        if self.store == "transport":
            return self.repository.claim("worker", hidden, wait=wait)
        return next(iter(self.repository.receive(visibility_timeout=hidden, wait=wait)), None)


def waits(call: Callable[[], Any], threads: ThreadPoolExecutor) -> Future[Any]:
    """Start a call in another thread, and return when it has found nothing and waits."""
    added, add = [], Watcher.add

    def note(watcher: Watcher, call: WaitingCall) -> None:
        added.append(not call.is_known)
        add(watcher, call)

    with patch.object(Watcher, "add", note):
        waiting = threads.submit(call)
        wait_until(lambda: any(added) or waiting.done())
    assert not waiting.done()
    return waiting
