"""The part of a run that belongs to one queue."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from sqlalchemy import Engine

from qstore.backends.binds import same_database
from qstore.repository import engine_behind, place_of, with_own_pool
from qstore.worker.activity import Activity
from qstore.worker.claiming import Claiming, Claims
from qstore.worker.handling import Handling
from qstore.worker.journal import Journal
from qstore.worker.reports import Reporter
from qstore.worker.runtime import Runtime
from qstore.worker.settings import Settings
from qstore.worker.store import Store
from qstore.worker.write_turns import WriteTurns


class Lane:
    """One queue with its handler and its messages. It shares connections and write turns with the `earlier` lanes."""

    def __init__(
        self,
        settings: Settings,
        runtime: Runtime,
        claims: Claims,
        earlier: Sequence[Lane],
        on_error: Callable[[Lane, Exception], None],
    ) -> None:
        self.settings = settings
        self.on_error: Callable[[Exception], None] = partial(on_error, self)
        self.engine: Engine = engine_behind(settings.queue)
        spare = next((each.store.spare for each in earlier if each.engine is self.engine), None)
        turns = next((each.handling.turns for each in earlier if same_database(each.engine, self.engine)), None)
        self.store: Store = Store(settings, runtime, with_own_pool(settings.queue, shared_with=spare))
        self.report = Reporter(settings.worker_id, settings.queue.name, settings.on_event, runtime)
        pool = next((each.side for each in earlier if each.engine is self.engine), None)
        self.side: Any = with_own_pool(settings.queue, shared_with=pool)
        """The queue for the bookkeeper, which must not take a connection that a renewal needs."""
        self.place: object = place_of(settings.queue.activity)
        activity = next((each.journal.activity for each in earlier if each.place == self.place), None)
        self.journal: Journal = Journal(settings, runtime, activity or Activity(runtime, self.side.activity))
        self.handling: Handling = Handling(
            settings, runtime, self.store, turns or WriteTurns(runtime), self.report, self.journal, self.on_error
        )
        self.claiming = Claiming(settings, runtime, self.store, self.handling, claims)

    def is_stuck(self, threads: int) -> bool:
        """Whether all threads or tasks that the lane still has are in abandoned handlers, or wait for one."""
        return len(self.store.abandoned) >= threads or self.claiming.alone in self.store.abandoned

    def overrun(self, seconds: float) -> str | None:
        """Return the text for an error if all abandoned handlers are some seconds beyond their timeouts."""
        abandoned = tuple(self.store.abandoned)
        # A handler that has lost its lease is also abandoned, but may end soon.
        if not abandoned or any(time.monotonic() < each.ends_at + seconds for each in abandoned):
            return None
        timeout = max(each.rules.timeout for each in abandoned)
        return (
            f"all handlers ({len(abandoned)}) run longer than the timeout of {timeout:g} s"
            f" in the queue {self.settings.queue.name}"
        )
