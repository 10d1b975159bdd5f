"""A pytest plugin: stores on temporary files, with a clock that the test sets.

Add this to your `conftest.py`:

    pytest_plugins = ["qstore.testing"]
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, overload

import pytest
from pydantic import TypeAdapter

from qstore.localkv import LocalKvRepository
from qstore.localqueue import LocalQueueRepository
from qstore.transport import Event, TransportRepository

__all__ = ["ManualClock", "TemporaryStores", "qstore_clock", "qstore_stores"]


class ManualClock:
    """A clock that stands still until you move it. Pass it as `clock=` to `Tasks` or to a store on SQLite.

    Args:
        now: The time at the start, in epoch seconds. By default, the real time.

    Example:
        ```python
        from qstore.testing import ManualClock

        clock = ManualClock()
        with qstore.LocalKvRepository.open("data", clock=clock) as kv:
            kv.put("code", b"1234", ttl=60)
            clock.advance(61)
            assert kv.get("code") is None
        ```
    """

    def __init__(self, now: float | None = None) -> None:
        self.now = time.time() if now is None else now
        """Seconds since the epoch."""

    def __call__(self) -> float:
        """Return the time."""
        return self.now

    def advance(self, seconds: float) -> None:
        """Let time pass: leases and keys expire, and delays end.

        Args:
            seconds: How far the clock moves.
        """
        self.now += seconds


class TemporaryStores:
    """Opens stores on temporary files. The fixture `qstore_stores` creates and closes this object.

    Args:
        directory: The directory for the files.
        clock: The clock of all stores.

    Example:
        ```python
        from qstore.testing import TemporaryStores

        def test_a_delayed_message_waits(qstore_stores: TemporaryStores) -> None:
            queue = qstore_stores.localqueue()
            queue.send({"to": "ada"}, delay=60)
            assert not queue.receive()
            qstore_stores.clock.advance(60)
            assert queue.receive()
        ```
    """

    def __init__(self, directory: Path, clock: ManualClock) -> None:
        self.directory = directory
        self.clock = clock
        self._opened = ExitStack()

    @overload
    def transport(self) -> TransportRepository[Event]: ...
    @overload
    def transport[EventT = Event](
        self, event_type: type[EventT] | TypeAdapter[EventT]
    ) -> TransportRepository[EventT]: ...
    def transport(self, event_type: Any = Event) -> Any:
        """Open the transport.

        Args:
            event_type: The type of its events, or a pydantic `TypeAdapter`.
        """
        opened = TransportRepository.open(self.directory, event_type=event_type, clock=self.clock, durability="normal")
        return self._opened.enter_context(opened)

    def localkv(self) -> LocalKvRepository:
        """Open the key-value store."""
        return self._opened.enter_context(LocalKvRepository.open(self.directory, clock=self.clock, durability="normal"))

    def localqueue(self) -> LocalQueueRepository:
        """Open the localqueue."""
        return self._opened.enter_context(
            LocalQueueRepository.open(self.directory, clock=self.clock, durability="normal")
        )

    def close(self) -> None:
        """Close the stores."""
        self._opened.close()


@pytest.fixture
def qstore_clock() -> ManualClock:
    """A clock that stands still until the test moves it."""
    return ManualClock()


@pytest.fixture
def qstore_stores(tmp_path: Path, qstore_clock: ManualClock) -> Iterator[TemporaryStores]:
    """Stores on temporary files. They use `qstore_clock`, and are closed after the test."""
    directory = tmp_path / "qstore"
    directory.mkdir()
    stores = TemporaryStores(directory, qstore_clock)
    yield stores
    stores.close()
