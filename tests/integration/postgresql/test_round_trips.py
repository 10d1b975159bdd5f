"""In a session of the application, each operation on PostgreSQL is a single statement, without a savepoint."""

from typing import Any

import pytest
from sqlalchemy import Engine, event
from sqlalchemy.orm import Session

from qstore import LocalKvRepository, LocalQueueRepository, TransportRepository

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


CALLS: dict[str, Any] = {
    "publish": lambda stores: stores["transport"].publish("g", "e"),
    "publish_many": lambda stores: stores["transport"].publish_many([("g", "e"), ("h", "e")]),
    "claim": lambda stores: stores["transport"].claim("w"),
    "claim_many": lambda stores: stores["transport"].claim_many("w", 5),
    "extend": lambda stores: stores["transport"].extend(stores["lease"]),
    "nack": lambda stores: stores["transport"].nack(stores["lease"]),
    "ack": lambda stores: stores["transport"].ack(stores["lease"]),
    "ack_many": lambda stores: stores["transport"].ack_many([stores["lease"]]),
    "put": lambda stores: stores["localkv"].put("k", b"v"),
    "get": lambda stores: stores["localkv"].get("k"),
    "increment": lambda stores: stores["localkv"].increment("n"),
    "delete": lambda stores: stores["localkv"].delete("k"),
    "send": lambda stores: stores["localqueue"].send("p"),
    "receive": lambda stores: stores["localqueue"].receive(5),
    "ack a received message": lambda stores: stores["localqueue"].ack(stores["message"]),
    "nack a received message": lambda stores: stores["localqueue"].nack(stores["message"]),
}


@pytest.mark.parametrize("call", CALLS)
def test_an_operation_in_a_session_is_one_statement(engine: Engine, call: str) -> None:
    stores: dict[str, Any] = {
        "transport": TransportRepository(engine, event_type=str),
        "localkv": LocalKvRepository(engine),
        "localqueue": LocalQueueRepository(engine),
    }
    stores["transport"].publish_many([("first", "e"), ("second", "e")])
    stores["localqueue"].send_many(["p", "p"])
    stores["lease"] = stores["transport"].claim("w")
    [stores["message"]] = stores["localqueue"].receive()
    statements: list[str] = []
    with Session(engine) as session:
        session.connection()
        joined = {name: store.within(session) if hasattr(store, "within") else store for name, store in stores.items()}
        event.listen(engine, "before_cursor_execute", lambda *given: statements.append(given[2]))
        event.listen(engine, "savepoint", lambda *_: statements.append("SAVEPOINT"))
        CALLS[call](joined)
        session.commit()
    # Once a second, a process looks whether another one is waiting for messages.
    assert len([each for each in statements if "EXISTS (SELECT FROM pg_locks" not in each]) == 1, statements
