"""After any history of a worker, the target of a move goes on exactly as its source does.

A move costs far more than a message, so each example has many messages, each with its own history. The generator is
seeded, so each run has the same histories.
"""

import io
from contextlib import ExitStack
from tempfile import TemporaryDirectory

import pytest
from hypothesis import HealthCheck, Phase, example, given, seed, settings
from hypothesis import strategies as st

from qstore import Event, LocalQueueRepository, TransportRepository, transfer
from tests.support import postgres
from tests.support.backends import ManualClock
from tests.support.filled_stores import shown
from tests.support.seeds import seed_of

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


LEASE, DELAY, MESSAGES = 100, 1000, 27

ENDS = ("nack", "nack later", "give back", "give back later", "extend", "dead letter", "ack", "release", "hold")
"""What happens to a message that a worker has claimed."""

rounds = st.tuples(
    st.lists(st.sampled_from(ENDS), min_size=MESSAGES, max_size=MESSAGES),
    st.sampled_from(["nothing", "leases expire", "delays end", "redrive", "release all"]),
)
"""A worker claims what is available, and decides about each message. Then something happens to the whole queue."""


class Queues:
    """Both queues in a new data directory or database."""

    def __init__(self, kind, clock, closing):
        self.clock = clock
        if kind == "sqlite":
            self.place, self._options = closing.enter_context(TemporaryDirectory()), {"clock": clock}
        else:
            url = postgres.emptied_database()
            closing.callback(postgres.reuse, url)
            clock.control(closing.enter_context(postgres.connect(url)))
            self.place, self._options = shown(url), {}

    def open(self, closing):
        file = self.place if "://" in self.place else f"{self.place}/transport.sqlite"
        self.transport = closing.enter_context(TransportRepository.open(file, **self._options))
        self.localqueue = closing.enter_context(LocalQueueRepository.open(self.place, **self._options))
        self.both = self.transport, self.localqueue

    def fill(self):
        self.transport.publish_many([(f"group {n % 18}", Event(kind=str(n))) for n in range(MESSAGES)])
        self.localqueue.send_many(range(MESSAGES - 1))
        self.localqueue.send("delayed", delay=DELAY)

    def claim(self):
        """Return the queue, the id and the delivery of each available message."""
        leases = sorted(self.transport.claim_many("worker", MESSAGES, LEASE), key=lambda lease: lease.seq)
        received = self.localqueue.receive(MESSAGES, visibility_timeout=LEASE)
        return [(self.transport, it.seq, it) for it in leases] + [(self.localqueue, it.id, it) for it in received]

    def live(self, history):
        for ends, then in history:
            for queue, id, delivery in self.claim():
                end(queue, id, delivery, ends[id - 1])
            self.clock.advance({"leases expire": LEASE + 1, "delays end": DELAY + 1}.get(then, 1))
            for queue in self.both:
                if then == "redrive":
                    queue.redrive()
                elif then == "release all":
                    for message in queue.peek():
                        queue.release(message.id)

    def next_round(self, *, redrive):
        """Return the states and the next deliveries. These are acked, so that the later ones of their groups follow."""
        seen = [queue.redrive() for queue in self.both if redrive]
        seen += [(queue.name, it.id, it.attempts, it.is_in_flight) for queue in self.both for it in queue.peek()]
        claimed = self.claim()
        for queue, id, delivery in claimed:
            seen.append((queue.name, id, "attempt", delivery.attempt, "expired", delivery.previous_lease_expired))
        for queue in self.both:
            queue.ack_many([delivery for its_queue, _, delivery in claimed if its_queue is queue])
        return seen


def end(queue, id, delivery, how):
    if how == "release":
        queue.release(id)
    elif how == "extend":
        queue.extend(delivery, DELAY)
    elif how != "hold":
        method = getattr(queue, how.removesuffix(" later").replace(" ", "_"))
        method(delivery, *[DELAY] * how.endswith("later"))


def by_file(source, target):
    transfer.export(source, file := io.BytesIO())
    transfer.import_(io.BytesIO(file.getvalue()), target)


EACH_END = [*ENDS] * 3


@pytest.mark.exhaustive_if(kind="postgresql")
@pytest.mark.parametrize(("kind", "to"), [("sqlite", "postgresql"), ("postgresql", "sqlite")])
@settings(  # no shrinking: with stores on disk, it takes minutes
    database=None,
    deadline=None,
    max_examples=4,
    phases=[Phase.explicit, Phase.generate],
    suppress_health_check=list(HealthCheck),
)
@seed(seed_of(0))
@given(history=st.lists(rounds, min_size=2, max_size=6))
@example(history=[(EACH_END, "nothing")])
@example(history=[(["hold"] * MESSAGES, "leases expire"), (EACH_END, "nothing")])
def test_target_goes_on_as_the_source_does(kind, to, history):
    with ExitStack() as closing:
        clock = ManualClock()
        source = Queues(kind, clock, closing)
        source.open(closing)
        source.fill()
        source.live(history)
        targets = {move: Queues(to, clock, closing) for move in (transfer.copy, by_file)}
        for move, target in targets.items():
            move(source.place, target.place)
            target.open(closing)
        for number, seconds in enumerate([0, 0, LEASE + 1, DELAY + 1, 1, 1, 1]):
            clock.advance(seconds)
            expected = source.next_round(redrive=number == 4)
            for move, target in targets.items():
                assert target.next_round(redrive=number == 4) == expected, f"{move.__name__}, round {number}"
        assert [queue.peek() for queue in source.both] == [[], []]
