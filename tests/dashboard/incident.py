"""A task that always fails beside a running worker, for the tests of stale confirmations and double clicks."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from threading import Thread
from typing import Any

from sqlalchemy import Engine, MetaData
from sqlalchemy.orm import sessionmaker

import qstore
from qstore.tasks.schedules.in_code import Ticker
from tests.support.conditions import wait_until

SELECTIONS = {
    "ref": {"retry": "redrive&queue={queue}&id=1", "cancel": "cancel&queue={queue}&id=1"},
    "ticked": {verb: f"{verb}-ticked&ticked={{queue}}:1,{{queue}}:2" for verb in ("retry", "cancel")},
    "filter": {verb: f"{verb}&task=charge&state=dead" for verb in ("retry", "cancel")},
    "dead letters": {"retry": "redrive&queue={queue}", "cancel": "cancel-dead&queue={queue}"},
}
"""The query of a confirmation, for each kind of selection and each action."""

DONE = {"retry": "Retried", "cancel": "Cancelled"}

SKIPPED = "Skipped 1 call whose state had changed meanwhile."


class Incident:
    """The calls 1 and 2 of `queue` are dead. `runs` counts the attempts by order, which is also the id of the call."""

    def __init__(self, engine: Engine, queue: str) -> None:
        metadata = MetaData()
        self.engine = engine
        self.queue = queue
        self.runs = Counter[int]()
        self.tasks = qstore.Tasks(metadata, queues=["default"], ordered_queues=["orders"])

        grouping: dict[str, Any] = {"group": "order"} if queue == "orders" else {}

        @self.tasks.task(name="charge", queue=queue, max_attempts=1, **grouping)
        def charge(order: int) -> None:
            self.runs[order] += 1
            raise qstore.Reject("declined")

        self._charge = charge
        self.tasks.schedule(charge, cron="0 0 29 2 *", arguments={"order": 0})
        metadata.create_all(engine)
        Ticker(self.tasks.schedules, queue)(engine)
        charge.send_many(engine, [{"order": 1}, {"order": 2}])

    def confirmation(self, kind: str, verb: str) -> str:
        return f"confirm?action={SELECTIONS[kind][verb].format(queue=self.queue)}"

    def settle(self) -> None:
        """Wait until the worker has nothing to do."""
        wait_until(lambda: not self.tasks.find(self.engine, state=["queued", "running"]))

    def go_on(self) -> None:
        """Another operator retries the call 1, which dies again. A new call 3 dies too."""
        assert self.tasks.retry(self.engine, f"{self.queue}:1")
        self._charge.send(self.engine, 3)
        self.settle()

    def dead(self) -> set[int]:
        return {call.id for call in self.tasks.find(self.engine, state="dead")}

    def assert_changed(self, verb: str, ids: set[int], runs_before: Counter[int]) -> None:
        """The action has changed exactly these calls, and once."""
        self.settle()
        assert self.runs == runs_before + Counter(ids if verb == "retry" else ())
        assert self.dead() == set(runs_before) - (ids if verb == "cancel" else set())


def counted_by(kind: str) -> set[int]:
    """Return the calls that the confirmation of a kind of selection counts."""
    return {1} if kind == "ref" else {1, 2}


@contextmanager
def happening(engine: Engine, queue: str = "default") -> Iterator[Incident]:
    incident = Incident(engine, queue)
    if engine.dialect.name == "mysql":  # only for the worker
        engine = engine.execution_options(isolation_level="READ COMMITTED")
    worker = incident.tasks.worker(sessionmaker(engine))
    thread = Thread(target=worker.run)
    thread.start()
    try:
        incident.settle()
        yield incident
    finally:
        worker.stop()
        thread.join()
