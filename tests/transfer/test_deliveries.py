"""A copy, an export and an import keep dead letters, and what is known about earlier deliveries."""

from collections.abc import Callable
from pathlib import Path

import pytest

from qstore import LocalQueueRepository, TransportRepository
from qstore.transfer import copy, export, import_
from tests.support.events import claim, event
from tests.support.filled_stores import new_server
from tests.support.marks import on_postgresql

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive_if(source="server", target="server")]


@pytest.fixture(params=["file", on_postgresql("server")])
def source(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return new_server() if request.param == "server" else str(tmp_path / "source")


@pytest.fixture(params=["file", on_postgresql("server")])
def target(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return new_server() if request.param == "server" else str(tmp_path / "target")


@pytest.fixture(params=["copy", "export and import"])
def transfer(request: pytest.FixtureRequest, source: str, target: str, tmp_path: Path) -> Callable[[], object]:
    """Return a function that copies all stores."""

    def by_file() -> None:
        export(source, tmp_path / "export.jsonl")
        import_(tmp_path / "export.jsonl", target)

    return by_file if request.param == "export and import" else lambda: copy(source, target)


def test_queue_keeps_attempts_dead_letters_and_their_ids(
    source: str, target: str, transfer: Callable[[], object]
) -> None:
    with LocalQueueRepository.open(source) as queue:
        queue.send_many(["given back", "expired", "dead"])
        given_back, _, dead = queue.receive(3, visibility_timeout=0)
        queue.nack(given_back)
        queue.dead_letter(dead, "broken")
    transfer()
    with LocalQueueRepository.open(target) as queue:
        found = [(each.payload, each.attempt, each.previous_lease_expired) for each in queue.receive(10)]
        assert found == [("given back", 2, False), ("expired", 2, True)]
        assert queue.send("new") == dead.id + 1
        assert queue.redrive() == 1
        assert [(each.id, each.attempt) for each in queue.receive(10)] == [(dead.id, 1), (dead.id + 1, 1)]


def test_postponed_message_is_imported_as_0_2_0_exported_it(target: str, tmp_path: Path) -> None:
    with LocalQueueRepository.open(tmp_path / "source") as queue:
        queue.send("later")
        queue.give_back(queue.receive()[0], 600)
    export(tmp_path / "source", file := tmp_path / "export.jsonl")
    before, after = file.read_text().split('"given_back": 0')
    file.write_text(f'{before}"given_back": 1{after}')
    import_(file, target)
    with LocalQueueRepository.open(target) as queue:
        assert [(each.payload, each.attempts, each.is_in_flight) for each in queue.peek()] == [("later", 0, False)]
        assert queue.receive() == []


@pytest.mark.timing
def test_transport_keeps_attempts_dead_letters_and_their_seqs(
    source: str, target: str, transfer: Callable[[], object]
) -> None:
    with TransportRepository.open(source) as transport:
        transport.publish_many([("a", event("redriven")), ("a", event("tried"))])
        transport.dead_letter(claim(transport))
        for _ in range(3):
            transport.nack(claim(transport))
        transport.redrive()
        transport.publish("b", event("expired"), priority=1)
        claim(transport, visibility=0.001, floor=1)
        dead = transport.publish("c", event("dead"), priority=2)
        transport.dead_letter(claim(transport, floor=2), "broken")
    transfer()
    with TransportRepository.open(target) as transport:
        redriven, expired = sorted(transport.claim_many("w", 10), key=lambda lease: lease.seq)
        assert (redriven.event.kind, redriven.attempt, redriven.previous_lease_expired) == ("redriven", 1, False)
        assert (expired.event.kind, expired.attempt, expired.previous_lease_expired) == ("expired", 2, True)
        transport.ack(redriven)
        tried = claim(transport)
        assert (tried.event.kind, tried.attempt, tried.previous_lease_expired) == ("tried", 4, False)
        assert transport.publish("new", event("new")) == dead + 1
        assert transport.redrive() == 1
