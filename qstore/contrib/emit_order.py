"""Lets the overlapping emits of a Socket.IO manager publish in the order of their calls.

An emit takes a turn in a line, serves the clients of its own process, and publishes when its turn is the first.
The first emit also publishes the values of the emits that are ready behind it, in one write: a *batch*.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from copy import copy
from dataclasses import dataclass
from functools import partial
from itertools import islice
from time import monotonic
from typing import Any

from sqlalchemy.exc import SQLAlchemyError

from qstore.backends.database.watcher import threads_are_greenlets
from qstore.errors import QstoreError, StoreBusy

SLOW_FAILURE = 1.0
"""If a publish fails after so many seconds, the emits that have waited all that time fail with it."""

LONGEST_DELIVERY = 5.0
"""Seconds for which an emit that serves its local clients can hold up the line."""

LONGEST_PUBLISH = 30.0
"""Seconds for which a publish without an answer can hold up the line. Then all waiting emits try at once."""

CHECK_INTERVAL = 1.0

BATCH_EMITS = 500

BATCH_BYTES = 256 * 1024
"""A larger value is published alone, so it also fails alone if it exceeds MySQL's `max_allowed_packet`."""

_UNKNOWN_OUTCOME = (
    "the write of this event was interrupted or got no answer, so it is unknown whether the other servers get the"
    " event. Emit it again only if it may arrive twice"
)


@dataclass(eq=False)
class Turn[Event: (threading.Event, asyncio.Event)]:
    """The turn of one emit. `woken` is set when it has become the first of its line, or has left the line."""

    woken: Event
    taken_at: float
    is_delivering: bool = True
    earlier_error: Exception | None = None
    is_shared: bool = False
    """Whether code within the emit publishes too. A batch would let later emits overtake the rest of such an emit."""
    value: bytes | None = None
    """The encoded event, once it is ready for a batch."""
    is_published: bool = False
    """Whether an earlier emit has published the value, and removed this turn from the line."""


@dataclass(frozen=True)
class _Batch[Event: (threading.Event, asyncio.Event)]:
    """The values of the first emit and of its `followers`."""

    values: list[bytes]
    followers: list[Turn[Event]]
    turn: Turn[Event]
    """Holds up the line until the write ends, even if all emits of the batch are cancelled."""


_current_turn: ContextVar[Turn[Any] | None] = ContextVar("qstore_emit_turn", default=None)


class _EmitLine[Event: (threading.Event, asyncio.Event)]:
    """The turns of the running emits, oldest first."""

    def __init__(self, new_event: Callable[[], Event]) -> None:
        self._new_event: Callable[[], Event] = new_event
        self._turns: deque[Turn[Event]] = deque()
        self._running: set[Turn[Event]] = set()
        """Also has the turns without which the line has gone on, until their emits end."""
        self._advanced_at = 0.0
        self._lock = threading.RLock()

    @contextmanager
    def turn(self, *, ends_emit: bool = False) -> Iterator[Turn[Event]]:
        """Take the last turn, without waiting. Code that runs within an emit shares the turn of that emit.

        An emit that finds a dead client runs the handler of `disconnect`, which often emits too.
        With `ends_emit`, the caller is no such code, but the last step of the emit itself.
        """
        outer = _current_turn.get()
        if outer is not None and outer in self._running:
            if not ends_emit or outer.value is not None:  # a turn holds only one value
                outer.is_shared = True
            yield outer
            return
        turn = Turn(self._new_event(), monotonic())
        try:
            _current_turn.set(turn)
            self._running.add(turn)
            with self._lock:
                self._turns.append(turn)
                self._wake_first()
            yield turn
        finally:
            if not turn.is_published:  # saves a search through the whole line
                self._remove(turn)
            self._running.discard(turn)
            _current_turn.set(outer)

    @contextmanager
    def publishing(self, turn: Turn[Event]) -> Iterator[None]:
        """Surround the publish of a woken emit, so that in an outage the emits do not time out one after another."""
        if turn.earlier_error is not None:
            raise copy(turn.earlier_error) from turn.earlier_error
        started_at = monotonic()
        turn.is_delivering = False
        try:
            yield
        except (StoreBusy, SQLAlchemyError, OSError) as error:
            if monotonic() - started_at >= SLOW_FAILURE:
                self._share_error(error, started_at)
            raise
        finally:
            turn.is_delivering = True  # an emit that shares the turn can still be serving its clients

    def _start_batch(self, first: Turn[Event], value: bytes) -> _Batch[Event] | None:
        """Collect the emits that are ready behind the first emit. Returns None if there are none."""
        with self._lock:
            if not self._turns or self._turns[0] is not first:  # the line has gone on without this emit
                return None
            values = [value]
            followers = []
            size = len(value)
            for turn in islice(self._turns, 1, BATCH_EMITS):
                if turn.value is None or size + len(turn.value) > BATCH_BYTES:
                    break
                size += len(turn.value)
                values.append(turn.value)
                followers.append(turn)
            if not followers:
                return None
            unknown_outcome = QstoreError(_UNKNOWN_OUTCOME)  # StoreBusy would promise that nothing was changed
            for follower in followers:  # whatever wakes a follower from now on, it must not publish again
                follower.earlier_error = unknown_outcome
            batch = _Batch(values, followers, Turn(self._new_event(), first.taken_at, is_delivering=False))
            batch.turn.woken.set()  # cancelling the first emit must not restart `LONGEST_PUBLISH`
            self._turns.insert(1, batch.turn)
            return batch

    def _end_batch(self, batch: _Batch[Event], error: BaseException | None) -> None:
        """Wake the followers with the outcome of the write. After an interruption, the outcome stays unknown."""
        with self._lock:
            for follower in batch.followers:
                if follower.woken.is_set():  # it was cancelled, or has given up
                    continue
                if error is None:
                    follower.is_published = True
                    follower.earlier_error = None
                elif isinstance(error, Exception):
                    follower.earlier_error = error
                self._remove(follower)
            self._remove(batch.turn)

    def _end_stall(self) -> None:
        """Go on without a first emit that hangs. A handler that it runs can even be waiting for a later emit."""
        with self._lock:
            if not self._turns:
                return
            first = self._turns[0]
            seconds = monotonic() - self._advanced_at
            if first.is_delivering and seconds >= LONGEST_DELIVERY:
                self._remove(first)
            elif seconds >= LONGEST_PUBLISH:
                while self._turns:
                    self._turns.popleft().woken.set()

    def _share_error(self, error: Exception, started_at: float) -> None:
        """Fail the emits that are as old as a failed publish. For a later one, the database can still be in time."""
        with self._lock:
            while self._turns and self._turns[0].taken_at <= started_at:
                turn = self._turns.popleft()
                turn.earlier_error = error
                turn.woken.set()
            self._wake_first()

    def _remove(self, turn: Turn[Event]) -> None:
        with self._lock:
            if turn in self._turns:
                self._turns.remove(turn)
            turn.woken.set()
            self._wake_first()

    def _wake_first(self) -> None:
        if self._turns and not self._turns[0].woken.is_set():
            self._advanced_at = monotonic()
            self._turns[0].woken.set()


class EmitLine(_EmitLine[threading.Event]):
    """The line of the threads or greenlets of one process."""

    def __init__(self) -> None:
        super().__init__(threading.Event)

    def wait(self, turn: Turn[threading.Event]) -> None:
        """Wait for the earlier emits."""
        while not turn.woken.wait(CHECK_INTERVAL):
            self._end_stall()

    def write_batch(self, first: Turn[threading.Event], value: bytes, write: Callable[[list[bytes]], None]) -> None:
        """Write the value of a woken emit, and the values that are ready behind it."""
        batch = self._start_batch(first, value)
        if batch is None:
            write([value])
        elif threads_are_greenlets():  # a `gevent.Timeout` of the first emit must not interrupt the write of the others
            _in_own_thread(partial(self._write, batch, write))
        else:
            self._write(batch, write)

    def _write(self, batch: _Batch[threading.Event], write: Callable[[list[bytes]], None]) -> None:
        try:
            write(batch.values)
        except BaseException as error:
            self._end_batch(batch, error)
            raise
        self._end_batch(batch, None)


def _in_own_thread(function: Callable[[], None]) -> None:
    """Call a function, and wait for its end. If the caller is interrupted, the function goes on."""
    outcome: Future[None] = Future()

    def call() -> None:
        try:
            function()
        except BaseException as error:  # noqa: BLE001  the caller gets it
            outcome.set_exception(error)
        else:
            outcome.set_result(None)

    threading.Thread(target=copy_context().run, args=[call], name="qstore emits").start()
    outcome.result()


class AsyncEmitLine(_EmitLine[asyncio.Event]):
    """The line of the asyncio tasks of one event loop."""

    def __init__(self) -> None:
        super().__init__(asyncio.Event)
        self._writes: set[asyncio.Task[None]] = set()  # the event loop keeps only weak references

    async def wait(self, turn: Turn[asyncio.Event]) -> None:
        """Wait for the earlier emits."""
        while not turn.woken.is_set():
            try:
                async with asyncio.timeout(CHECK_INTERVAL):
                    await turn.woken.wait()
            except TimeoutError:
                self._end_stall()

    async def write_batch(
        self, first: Turn[asyncio.Event], value: bytes, write: Callable[[list[bytes]], Awaitable[None]]
    ) -> None:
        """As `EmitLine.write_batch`. If the emit is cancelled, the write goes on for its followers."""
        batch = self._start_batch(first, value)
        if batch is None:
            await write([value])
            return

        async def write_values() -> None:
            await write(batch.values)

        task = asyncio.create_task(write_values())
        self._writes.add(task)
        task.add_done_callback(partial(self._end_write, batch))
        await asyncio.wait([task])
        task.result()

    def _end_write(self, batch: _Batch[asyncio.Event], task: asyncio.Task[None]) -> None:
        self._writes.discard(task)
        self._end_batch(batch, asyncio.CancelledError() if task.cancelled() else task.exception())
