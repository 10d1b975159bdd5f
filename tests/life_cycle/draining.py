"""Drains a queue in a thread. Each task waits there for its plan, so a history can go on while a call is running."""

from collections.abc import Callable, Sequence
from threading import Thread
from typing import Any, NamedTuple

import qstore
from tests.life_cycle.application import Release

LEASE = 300
"""Seconds. A worker renews a lease after a third of this in real time, so never during a history."""


class Delivered(NamedTuple):
    """An event of a worker."""

    name: str
    ref: str


class Drained(NamedTuple):
    """The drain has returned, or has raised an error."""

    error: BaseException | None


class Drain:
    """A worker with one thread, or `tasks.drain` if there are no queues. It reports to its release.

    Several queues share the thread, and the first one has the highest priority.
    """

    def __init__(self, release: Release, queues: Sequence[str], *, time_out: bool = False) -> None:
        self.release, self.queues, self._time_out = release, queues, time_out
        self.deliveries: list[str] = []
        """The refs of the calls that the worker has begun to handle."""
        self._worker: Any = None
        if queues:
            options: dict[str, Any] = {"visibility": LEASE, "on_event": self._report, "handle_signals": False}
            if len(queues) > 1:
                options |= {"total_concurrency": 1, "priorities": {queues[0]: 1}}
            self._worker = release.tasks.worker(release.database.sessions, queues=queues, **options)
        drain = self._drain_in_session if self._worker is None else self._worker.drain
        self._thread = Thread(target=self._run, args=[drain], daemon=True)
        self._thread.start()

    def stop(self) -> None:
        if self._worker is not None:
            self._worker.stop()

    def has_ended(self, within: float) -> bool:
        self._thread.join(within)
        return not self._thread.is_alive()

    def _run(self, drain: Callable[[], Any]) -> None:
        try:
            result = drain()
            if loop := self.release.database.loop:
                loop.run(result)
        except Exception as error:  # noqa: BLE001  the history judges it
            self.release.reports.put(Drained(error))
        else:
            self.release.reports.put(Drained(None))

    def _drain_in_session(self) -> Any:
        tasks, database = self.release.tasks, self.release.database

        async def drain() -> None:
            async with database.sessions() as session:
                try:
                    await tasks.drain(session, time_out=self._time_out)
                finally:
                    await session.commit()

        if database.is_async:
            return drain()
        with database.sessions() as session:
            try:
                return tasks.drain(session, time_out=self._time_out)
            finally:
                session.commit()

    def _report(self, event: qstore.WorkerEvent) -> None:
        if event.name in ("started", "postponed", "expired", "cancelled", "dead-lettered"):  # others come at any time
            id = event.message.seq if isinstance(event.message, qstore.Lease) else event.message.id
            self.release.reports.put(Delivered(event.name, f"{event.queue}:{id}"))
