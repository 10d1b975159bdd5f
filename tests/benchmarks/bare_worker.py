"""The floor for a task that commits: the least that a worker in plain SQLAlchemy must do to ack such a call at once.

The task's transaction marks the call. A second transaction deletes it, together with the calls that have ended
meanwhile. This worker has no leases, timeouts, roles, history or handling of errors.
"""

import queue
import threading
import time

from sqlalchemy import bindparam, text
from sqlalchemy.orm import Session

from tests.benchmarks.models import Row
from tests.benchmarks.task_queues import Application

CREATE = text("CREATE TABLE bare_calls (id integer PRIMARY KEY, state text NOT NULL)")
SEND = text("INSERT INTO bare_calls VALUES (:id, 'ready')")
CLAIM = text("UPDATE bare_calls SET state = 'claimed' WHERE state = 'ready' RETURNING id")
MARK = text("UPDATE bare_calls SET state = 'committed' WHERE id = :id")
ACK = text("DELETE FROM bare_calls WHERE id IN :ids").bindparams(bindparam("ids", expanding=True))


class BareWorker(Application):
    """Has only the task that commits. Its worker claims the whole backlog at its start."""

    def install(self) -> None:
        with self.engine.begin() as connection:
            connection.execute(CREATE)

    def send(self, session: Session, task: str, calls: int) -> None:
        first = self.calls()
        session.execute(SEND, [{"id": id} for id in range(first, first + calls)])

    def work(self) -> None:
        self._claimed: queue.SimpleQueue[int] = queue.SimpleQueue()
        self._unacked: set[int] = set()
        self._acking = threading.Lock()
        with self.engine.begin() as connection:
            for id in connection.scalars(CLAIM):
                self._claimed.put(id)
        threads = 1 if self.engine.name == "sqlite" else self.concurrency  # they would only wait for the write lock
        for _ in range(threads):
            threading.Thread(target=self._run_calls, daemon=True).start()
        time.sleep(3600)

    def _run_calls(self) -> None:
        while True:
            id = self._claimed.get()
            with self.sessions.begin() as session:
                session.add(Row(number=1))
                session.execute(MARK, {"id": id})
            self.note_call()
            self._ack(id)

    def _ack(self, id: int) -> None:
        self._unacked.add(id)
        with self._acking:
            if id in self._unacked:
                batch = list(self._unacked)
                with self.engine.begin() as connection:
                    connection.execute(ACK, {"ids": batch})
                self._unacked.difference_update(batch)
