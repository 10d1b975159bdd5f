"""Acks in sessions of the application on PostgreSQL."""

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

from qstore import FormatError, LocalQueueRepository, TransportRepository
from qstore.transport.postgresql import tidy as postgresql_tidy
from tests.support.backends import MOUNTED

pytestmark = pytest.mark.postgresql


@pytest.mark.parametrize("in_session", ["claim", "ack", "nothing"])
def test_each_message_has_one_chance_to_tidy(engine: Engine, monkeypatch: pytest.MonkeyPatch, in_session: str) -> None:
    runs = list[object]()
    monkeypatch.setattr(postgresql_tidy, "TIDY_CHANCE", 1)
    monkeypatch.setattr(postgresql_tidy, "tidy", runs.append)
    transport = TransportRepository(engine, event_type=str, naming=MOUNTED)
    transport.publish("group", "text")
    with Session(engine) as session:
        [lease] = (transport.within(session) if in_session == "claim" else transport).claim_many("worker", 1)
        session.commit()
        (transport.within(session) if in_session == "ack" else transport).ack(lease, strict=True)
    assert len(runs) == 1


@pytest.mark.parametrize("method", ["ack", "dead_letter"])
def test_error_after_a_change_of_the_search_path_names_it(engine: Engine, method: str) -> None:
    queue = LocalQueueRepository(engine, naming=MOUNTED)
    queue.send("text")
    [message] = queue.receive()
    with Session(engine) as session:
        session.execute(text("SET LOCAL search_path = tenant"))
        with pytest.raises(FormatError) as raised:
            getattr(queue.within(session), method)(message)
    assert "search_path" in str(raised.value)[:500]
    assert "schema=" in str(raised.value)[:500]
