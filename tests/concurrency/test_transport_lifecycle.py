"""Random histories of messages: attempts, expired leases, dead letters, and operations without a lease.

On SQLite, a program that only knows the format uses the same file.
"""

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

import pytest
from sqlalchemy import Engine

from qstore import Lease, StaleLease, TransportRepository, migrate
from tests.support.backends import MOUNTED, ManualClock
from tests.support.reference import ReferenceLease, ReferenceTransport

pytestmark = pytest.mark.slow


GROUPS = "abc"


@dataclass
class Message:
    """What happened to a message since it was published or redriven."""

    group: str
    deliveries: int = 0
    is_exact: bool = True
    """Whether `attempt` is the number of deliveries. Otherwise it can be lower, but not higher."""
    lease: Lease[str] | ReferenceLease | None = None
    has_expired: bool = False
    """Whether the last delivery ended because its lease expired."""
    held_until: float = 0.0
    is_overtaken: bool = False
    """Whether another message of the group was claimed since the lease expired. The lease can then be stale."""


class History:
    """Runs random operations on a transport, and compares the leases with a model."""

    def __init__(self, transport: TransportRepository[str], clock: ManualClock, seed: int) -> None:
        self.transport, self.clock, self.random = transport, clock, Random(seed)
        self.other: ReferenceTransport | None = None
        self.messages: dict[int, Message] = {}
        self.dead: dict[int, str] = {}
        self.highest = 0
        self.claimed = 0

    def run(self, steps: int) -> None:
        operations: list[Callable[[], None]] = [
            *(self.publish, self.publish, self.claim, self.claim, self.claim, self.claim_many, self.ack, self.ack),
            *(self.nack, self.nack, self.extend, self.dead_letter, self.redrive, self.release, self.delete, self.wait),
        ]
        if self.other is not None:
            operations += [self.other_publishes, self.other_claims, self.other_settles]
        for _ in range(steps):
            self.random.choice(operations)()
        self.clock.advance(1000)
        self.transport.redrive()
        while lease := self.transport.claim("last"):
            self.transport.ack(lease)
            self.messages.pop(lease.seq, None) or self.dead.pop(lease.seq)
        assert not self.messages
        assert not self.dead

    def publish(self) -> None:
        self._published(
            self.transport.publish(group := self.random.choice(GROUPS), "e", self.random.randrange(5)), group
        )

    def claim(self) -> None:
        if lease := self.transport.claim("w", self.random.choice((2, 5)), self.random.choice((0, 0, 2))):
            self._delivered(lease)

    def claim_many(self) -> None:
        for lease in self.transport.claim_many("w", 2, 5):
            self._delivered(lease)

    def ack(self) -> None:
        if (chosen := self._leased(Lease)) and self._settled(chosen, self.transport.ack):
            del self.messages[chosen]

    def nack(self) -> None:
        delay = self.random.choice((0, 0, 3))
        if (chosen := self._leased(Lease)) and self._settled(chosen, lambda lease: self.transport.nack(lease, delay)):
            self._given_back(chosen, delay)

    def extend(self) -> None:
        extended: list[Lease[str]] = []
        if (chosen := self._leased(Lease)) and self._settled(
            chosen, lambda lease: extended.append(self.transport.extend(lease, 4))
        ):
            message = self.messages[chosen]
            others = [each for each in self.messages.values() if each.group == message.group and each is not message]
            assert all(each.held_until < self.clock.now for each in others), "two messages of a group are in flight"
            message.lease, message.held_until = extended[0], self.clock.now + 4

    def dead_letter(self) -> None:
        if (chosen := self._leased(Lease)) and self._settled(chosen, self.transport.dead_letter):
            self.dead[chosen] = self.messages.pop(chosen).group

    def redrive(self) -> None:
        chosen = self.random.sample(sorted(self.dead), min(len(self.dead), 2))
        assert self.transport.redrive(chosen) == len(chosen)
        self.messages |= {seq: Message(self.dead.pop(seq)) for seq in chosen}

    def release(self) -> None:
        if chosen := self.random.choice([0, *self.messages]):
            assert self.transport.release(chosen)
            if self.messages[chosen].held_until >= self.clock.now:
                self._given_back(chosen, 0, counts=self.messages[chosen].lease is not None)

    def delete(self) -> None:
        if self.random.random() < 0.2 and self.messages:
            chosen = self.random.choice([*self.messages])
            assert self.transport.delete(chosen)
            del self.messages[chosen]

    def wait(self) -> None:
        self.clock.advance(self.random.choice((0.5, 1, 6)))

    def other_publishes(self) -> None:
        assert self.other is not None
        self._published(self.other.publish(group := self.random.choice(GROUPS), '"e"', 1), group)

    def other_claims(self) -> None:
        assert self.other is not None
        if lease := self.other.claim("other", 3):
            message = self._delivered_to(lease.seq)
            message.is_exact, message.lease, message.held_until = False, lease, lease.lock_expiry

    def other_settles(self) -> None:
        assert self.other is not None
        if chosen := self._leased(ReferenceLease):
            lease: Any = self.messages[chosen].lease
            if self.random.random() < 0.5:
                self.other.ack(lease)
                del self.messages[chosen]
            else:
                self.other.nack(lease)
                self._given_back(chosen, 0, counts=False)

    def _published(self, seq: int, group: str) -> None:
        assert seq > self.highest, "the seq was used before"
        self.highest = seq
        self.messages[seq] = Message(group)

    def _leased(self, kind: type) -> int | None:
        """Choose a message that still has its last lease, which may have expired."""
        return self.random.choice([None, *(seq for seq, each in self.messages.items() if isinstance(each.lease, kind))])

    def _settled(self, seq: int, settle: Callable[[Any], object]) -> bool:
        """Call a function with the lease of a message. Returns False if the lease was stale."""
        try:
            settle(self.messages[seq].lease)
        except StaleLease:
            assert self.messages[seq].is_overtaken
            return False
        return True

    def _delivered_to(self, seq: int) -> Message:
        """Check that this message can be delivered: it is the first one of a group that has nothing in flight."""
        message = self.messages[seq]
        group = {other: each for other, each in self.messages.items() if each.group == message.group}
        assert seq == min(group)
        assert max(each.held_until for each in group.values()) < self.clock.now
        message.has_expired = message.lease is not None
        if message.has_expired:
            self._counted(seq)
        message.deliveries += 1
        message.is_overtaken = False
        for each in group.values():
            each.is_overtaken |= each is not message and each.lease is not None
        self.claimed += 1
        return message

    def _delivered(self, lease: Lease[str]) -> None:
        message = self._delivered_to(lease.seq)
        assert lease.previous_lease_expired == message.has_expired
        assert 1 <= lease.attempt <= message.deliveries
        assert lease.attempt == message.deliveries or not message.is_exact
        message.lease, message.held_until = lease, lease.lock_expiry

    def _given_back(self, seq: int, delay: float, *, counts: bool = True) -> None:
        message = self.messages[seq]
        message.lease, message.held_until = None, self.clock.now + delay if delay else 0.0
        if counts:
            self._counted(seq)

    def _counted(self, seq: int) -> None:
        """The group now counts this message, and forgets the count of another one."""
        for other, message in self.messages.items():
            if message.group == self.messages[seq].group and other != seq and message.deliveries:
                message.is_exact = False


@pytest.fixture
def history(tmp_path: Path) -> Iterator[History]:
    clock = ManualClock()
    path = tmp_path / "transport.sqlite"
    ReferenceTransport.create(path).close()
    with (
        TransportRepository.open(path, event_type=str, clock=clock, durability="normal") as transport,
        closing(ReferenceTransport(path, clock)) as other,
    ):
        history = History(transport, clock, 7)
        history.other = other
        yield history


def test_messages_beside_a_program_that_only_knows_the_format(history: History) -> None:
    history.run(3000)
    assert history.claimed > 300


@pytest.mark.postgresql
def test_messages_on_a_server(engine: Engine, server_clock: ManualClock) -> None:
    history = History(TransportRepository(engine, event_type=str, naming=MOUNTED), server_clock, 8)
    history.run(1500)
    assert history.claimed > 150
    assert migrate.check(engine, naming=MOUNTED, stores=["transport"]) == ()
