"""Lets the overlapping emits of a Socket.IO manager publish in the order of their calls.

An emit takes a place in a line, serves the clients of its own process, and publishes when its place is the first.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass
from time import monotonic
from typing import Any, Generic, TypeVar

from sqlalchemy.exc import SQLAlchemyError

from qstore.errors import StoreBusy

SLOW_FAILURE = 1.0
"""If a publish fails after so many seconds, the emits that have waited all that time fail with it."""

LONGEST_DELIVERY = 5.0
"""Seconds for which an emit that serves its local clients can hold up the line."""

LONGEST_PUBLISH = 30.0
"""Seconds for which a publish without an answer can hold up the line. Then all waiting emits try at once."""

CHECK_INTERVAL = 1.0

Event = TypeVar("Event", threading.Event, asyncio.Event)


@dataclass(eq=False)
class Place(Generic[Event]):
    """The place of one emit. `woken` is set when it has become the first of its line, or has left the line."""

    woken: Event
    taken_at: float
    is_delivering: bool = True
    earlier_error: Exception | None = None


_current_place: ContextVar[Place[Any] | None] = ContextVar("qstore_emit_place", default=None)


class _EmitLine(Generic[Event]):
    """The places of the running emits, oldest first."""

    def __init__(self, new_event: Callable[[], Event]) -> None:
        self._new_event: Callable[[], Event] = new_event
        self._places: deque[Place[Event]] = deque()
        self._running: set[Place[Event]] = set()
        """Also has the places without which the line has gone on, until their emits end."""
        self._advanced_at = 0.0
        self._lock = threading.RLock()

    @contextmanager
    def place(self) -> Iterator[Place[Event]]:
        """Take the last place, without waiting. Code that runs within an emit shares the place of that emit.

        An emit that finds a dead client runs the handler of `disconnect`, which often emits too.
        """
        outer = _current_place.get()
        if outer is not None and outer in self._running:
            yield outer
            return
        place = Place(self._new_event(), monotonic())
        try:
            _current_place.set(place)
            self._running.add(place)
            with self._lock:
                self._places.append(place)
                self._wake_first()
            yield place
        finally:
            self._remove(place)
            self._running.discard(place)
            _current_place.set(outer)

    @contextmanager
    def publishing(self, place: Place[Event]) -> Iterator[None]:
        """Surround the publish of a woken emit, so that in an outage the emits do not time out one after another."""
        if place.earlier_error is not None:
            raise copy(place.earlier_error) from place.earlier_error
        started_at = monotonic()
        place.is_delivering = False
        try:
            yield
        except (StoreBusy, SQLAlchemyError, OSError) as error:
            if monotonic() - started_at >= SLOW_FAILURE:
                self._share_error(error, started_at)
            raise
        finally:
            place.is_delivering = True  # an emit that shares the place can still be serving its clients

    def _end_stall(self) -> None:
        """Go on without a first emit that hangs. A handler that it runs can even be waiting for a later emit."""
        with self._lock:
            if not self._places:
                return
            first = self._places[0]
            seconds = monotonic() - self._advanced_at
            if first.is_delivering and seconds >= LONGEST_DELIVERY:
                self._remove(first)
            elif seconds >= LONGEST_PUBLISH:
                while self._places:
                    self._places.popleft().woken.set()

    def _share_error(self, error: Exception, started_at: float) -> None:
        """Fail the emits that are as old as a failed publish. For a later one, the database can still be in time."""
        with self._lock:
            while self._places and self._places[0].taken_at <= started_at:
                place = self._places.popleft()
                place.earlier_error = error
                place.woken.set()
            self._wake_first()

    def _remove(self, place: Place[Event]) -> None:
        with self._lock:
            if place in self._places:
                self._places.remove(place)
            place.woken.set()
            self._wake_first()

    def _wake_first(self) -> None:
        if self._places and not self._places[0].woken.is_set():
            self._advanced_at = monotonic()
            self._places[0].woken.set()


class EmitLine(_EmitLine[threading.Event]):
    """The line of the threads or greenlets of one process."""

    def __init__(self) -> None:
        super().__init__(threading.Event)

    def wait(self, place: Place[threading.Event]) -> None:
        """Wait for the earlier emits."""
        while not place.woken.wait(CHECK_INTERVAL):
            self._end_stall()


class AsyncEmitLine(_EmitLine[asyncio.Event]):
    """The line of the asyncio tasks of one event loop."""

    def __init__(self) -> None:
        super().__init__(asyncio.Event)

    async def wait(self, place: Place[asyncio.Event]) -> None:
        """Wait for the earlier emits."""
        while not place.woken.is_set():
            try:
                async with asyncio.timeout(CHECK_INTERVAL):
                    await place.woken.wait()
            except TimeoutError:
                self._end_stall()
