"""A worker whose handlers run in threads."""

from __future__ import annotations

import logging
import queue as queues
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol, TypeVar, Unpack, overload

from sqlalchemy.orm import Session, scoped_session, sessionmaker
from typing_extensions import override

from qstore.errors import QstoreError
from qstore.validation import Seconds
from qstore.worker.background.renewal import INTERVAL
from qstore.worker.base import BaseWorker, Variables, lifespans
from qstore.worker.events import log
from qstore.worker.run import Dispatcher, Mode, Run
from qstore.worker.runtime import Threads
from qstore.worker.settings import Settings, WorkerOptions

M = TypeVar("M")
M_co = TypeVar("M_co", covariant=True)
S = TypeVar("S", bound=Session)

TIME_TO_STOP = 5.0
"""Seconds after its timeout in which a handler can obey `should_stop`, before it counts as hanging."""


class Transport(Protocol[M_co]):
    """A TransportRepository, whose messages are leases with its type of events."""

    def claim_many(self, worker_id: str, max_groups: int, visibility: Seconds = 30) -> Sequence[M_co]:
        """Lease messages."""


class LocalQueue(Protocol[M_co]):
    """A LocalQueueRepository."""

    def receive(self, max_messages: int = 1, *, visibility_timeout: Seconds = 30) -> Sequence[M_co]:
        """Receive messages."""


class Worker(BaseWorker):
    """Calls a function for each message of a transport or localqueue.

    `session`: a sessionmaker or scoped session for the database of the queue. The handler then gets a session and the
    message, and its changes are committed together with the ack, so each message takes effect exactly once. This also
    holds if the handler commits or rolls back by itself. On SQLite, the session takes the write lock with its first
    statement. Without `session`, the handler gets only the message, and may get it again after a crash.

    The options, with their defaults:

    - `atomic=True`: with False, the handler's commits are real, as in a request. Use it for slow work.
    - `concurrency=1`: the number of threads.
    - `visibility=30`: seconds after which another worker gets the message if this process dies.
    - `timeout=3600`: seconds for which the worker renews this time while the handler runs.
    - `retry_delay`: the seconds until the next attempt, or a function of the failed attempt that returns them. By
      default 1 s, then twice as long each time, at most 10 minutes.
    - `max_attempts=12`: after this attempt, the message becomes a dead letter. None: never.
    - `grace=25`: seconds that handlers have to finish after SIGTERM or Ctrl-C.
    - `worker_id=None`: the name in leases and logs. By default, it has the host and the process id.
    - `on_event=None`: a function that gets each `WorkerEvent`.
    - `around=None`: a function of the message that returns a context manager. It surrounds the handler and the commit.
    - `lifespan=None`: a function without arguments that returns a context manager. `run` and `drain` enter it before
      the first message, and leave it after the last one. Handlers see the context variables that it sets.
    - `min_priority=0`: in the transport, handle only the groups with at least this priority.
    - `handle_signals=True`: whether SIGTERM and Ctrl-C stop the worker.
    - `options_for=None`: a function of the message that returns `MessageOptions`, such as its own `max_attempts`.
    - `periodic=()`: functions that take an engine and return the seconds until their next call. `run` calls them when
      it starts and then when they are due, also while all handlers are busy.
    - `history=None`: seconds for which the activity store keeps each success. It always keeps failures.

    `Worker.combine(workers)` returns one worker for several queues. `queues` has their names, and `only(names)` returns
    a worker for some of them. `is_healthy` says whether the worker runs, and has reached its queues within 30 seconds.
    """

    @overload
    def __init__(
        self,
        queue: Transport[M] | LocalQueue[M],
        handler: Callable[[M], object],
        *,
        session: None = None,
        **options: Unpack[WorkerOptions],
    ) -> None: ...
    @overload
    def __init__(
        self,
        queue: Transport[M] | LocalQueue[M],
        handler: Callable[[S, M], object],
        *,
        session: sessionmaker[S] | scoped_session[S],
        **options: Unpack[WorkerOptions],
    ) -> None: ...
    def __init__(
        self,
        queue: Any,
        handler: Callable[..., object],
        *,
        session: Any = None,
        **options: Unpack[WorkerOptions],
    ) -> None:
        """Check the arguments. The worker starts with `run` or `drain`."""
        super().__init__(Settings.checked(queue, handler, session, options, awaited=False))

    def run(self) -> None:
        """Handle messages until SIGTERM, Ctrl-C or `stop`.

        The worker then claims no more messages, lets its handlers finish within `grace` seconds, and returns the others
        to the queue. A second signal ends the process at once. Once the worker has reached its store, it logs errors
        and goes on. If all handlers of a queue run longer than `timeout`, you get a QstoreError: exit the process then,
        because Python cannot stop a thread.
        """
        with self._stopping_on_signals():
            log(logging.INFO, "started %s", self)
            self._start("run")
            log(logging.INFO, "stopped %s", self)

    def drain(self) -> int:
        """Handle all messages that can be delivered now. Returns how many were acked or became dead letters.

        For tests and cron jobs. Messages that are delayed, for example after an error, stay in the queue.
        """
        self._is_stopped = False
        with self._stopping_on_signals(repeat=True):
            return self._start("drain")

    @override
    def stop(self) -> None:
        """Stop the worker, as SIGTERM does. Returns at once; `run` returns when the handlers have ended.

        You can call this in any thread. If the worker does not run yet, the next `run` returns at once.
        """
        self._is_stopped = True
        if (run := self._run) is not None:
            run.stop()
        self._changes.put(None)

    @override
    def _prepare(self) -> None:
        self._changes: queues.SimpleQueue[None] = queues.SimpleQueue()  # a signal handler may use it at any time
        self._variables: Variables = {}

    def _start(self, mode: Mode) -> int:
        with self._running(), lifespans(self.all_settings) as self._variables:
            return self._handle_messages(mode)

    def _handle_messages(self, mode: Mode) -> int:
        run = self._run = Run(self.all_settings, Threads(), mode)
        if self._is_stopped:
            run.stop()
        services: set[threading.Thread] = set()
        handlers: dict[Dispatcher, set[threading.Thread]] = {dispatcher: set() for dispatcher in run.dispatchers}
        try:
            for name, service in run.services.items():
                self._start_thread(service.run, f"qstore-{name}", services)
            one_per_thread = [dispatcher for dispatcher in run.dispatchers for _ in range(dispatcher.concurrency)]
            for number, dispatcher in enumerate(one_per_thread, 1):
                self._start_thread(
                    partial(run.handle_messages, dispatcher), f"qstore-worker-{number}", handlers[dispatcher]
                )
            self._supervise(run, handlers)
        except BaseException:  # perhaps of a signal handler. No handler may go on without a renewal of its lease
            run.stop(grace=0)
            self._supervise(run, handlers)
            raise
        finally:
            run.end()
            while services and not run.is_overdue:
                self._wait(run)
            self._run = None
        return run.result()

    def _start_thread(self, function: Callable[[], None], name: str, running: set[threading.Thread]) -> None:
        def run() -> None:
            try:
                for variable, value in self._variables.items():
                    variable.set(value)
                function()
            finally:
                running.discard(thread)
                self._changes.put(None)

        thread = threading.Thread(target=run, name=name, daemon=True)
        running.add(thread)
        try:
            thread.start()
        except RuntimeError:  # the system allows no more threads
            running.discard(thread)
            raise

    def _supervise(self, run: Run, handlers: dict[Dispatcher, set[threading.Thread]]) -> None:
        """Wait until all threads have ended, except those whose handlers do not end."""
        while any(handlers.values()) and not run.is_overdue:
            for dispatcher, threads in handlers.items():
                if not run.is_stopped and (text := dispatcher.hanging(len(threads), TIME_TO_STOP)):
                    advice = "Python cannot stop threads: exit this process, and start a new one"
                    run.give_up(QstoreError(f"{text}. {advice}"))
            if run.is_stopped and all(dispatcher.is_stuck(len(threads)) for dispatcher, threads in handlers.items()):
                return
            self._wait(run)

    def _wait(self, run: Run) -> None:
        with suppress(queues.Empty):
            self._changes.get(timeout=INTERVAL)
        run.supervise()
