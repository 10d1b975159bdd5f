"""Calls that wait on several queues of one database. One statement then looks at all of them."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, text

from qstore import Event, LocalQueueRepository, Naming, TransportRepository, migrate, open_engine
from qstore.backends.database.waits import EndableWait
from tests.support import postgres
from tests.support.marks import POSTGRESQL

NAMING = Naming("qstore_")

FOREIGN = {
    "transport": "INSERT INTO qstore_transport_messages (group_id, event) VALUES ('a', '')",
    "localqueue": "INSERT INTO qstore_localqueue_messages (payload_type, payload_data, enqueued_at, visible_at)"
    " VALUES ('text', '', 1, 1)",
}
FOREIGN_GROUP = "INSERT INTO qstore_transport_groups (group_id, priority, last_claimed_at) VALUES ('a', 0, 0)"


@pytest.fixture(params=["sqlite", "open_engine", POSTGRESQL])
def engine(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Engine]:
    monkeypatch.setattr("qstore.backends.postgresql.listener.Listener.slow_poll", 0.05)
    path = tmp_path / "app.sqlite"
    url = postgres.database() if request.param == "postgresql" else f"sqlite:///{path}"
    engine = open_engine(path) if request.param == "open_engine" else create_engine(url)
    migrate.upgrade(engine, naming=NAMING)
    yield engine
    engine.dispose()


@pytest.mark.parametrize("store", FOREIGN)
def test_call_gets_new_due_and_foreign_messages_while_another_queue_is_idle(engine: Engine, store: str) -> None:
    with (
        ThreadPoolExecutor(2) as threads,
        TransportRepository(engine, naming=NAMING) as transport,
        LocalQueueRepository(engine, naming=NAMING) as localqueue,
    ):
        takes: dict[str, Any] = {
            "transport": lambda wait: transport.claim_many("worker", 1, 60, wait=wait),
            "localqueue": lambda wait: localqueue.receive(visibility_timeout=60, wait=wait),
        }
        queue: Any = transport if store == "transport" else localqueue

        def start(take: Any) -> tuple[EndableWait, Any]:
            """Start a call, and return when the watcher has found no message for it."""
            wait = EndableWait(20)
            result = threads.submit(take, wait)
            while not result.done() and (wait.call is None or wait.call.empty_at + wait <= wait.call.ends):
                time.sleep(0.002)
            return wait, result

        take = takes.pop(store)
        idle_wait, idle = start(*takes.values())

        _, result = start(take)
        transport.publish("a", Event(kind="new")) if store == "transport" else localqueue.send("new")
        [message] = result.result()

        _, result = start(take)
        queue.nack(message, delay=0.1)
        [message] = result.result()
        assert message.attempt == 2
        queue.ack(message)

        _, result = start(take)
        with engine.begin() as connection:
            connection.execute(text(FOREIGN[store]))
            if (engine.name, store) == ("sqlite", "transport"):
                connection.execute(text(FOREIGN_GROUP))
        assert len(result.result()) == 1

        idle_wait.end()
        assert idle.result(timeout=10) == []
