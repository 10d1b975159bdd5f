"""Short functions to create events, and to claim and receive messages."""

from qstore import Event, Lease, LocalQueueRepository, ReceivedMessage, TransportRepository


def event(kind: str) -> Event:
    return Event(kind=kind)


def claim(transport: TransportRepository, worker_id: str = "w", visibility: float = 30, floor: int = 0) -> Lease:
    """Claim a message, and fail if there is none."""
    lease = transport.claim(worker_id, visibility, floor)
    assert lease is not None
    return lease


def received_twice(queue: LocalQueueRepository) -> tuple[ReceivedMessage, ReceivedMessage]:
    """Send a message, and let two workers receive it. The first one has returned it, so its receipt is out of date."""
    queue.send("text")
    [first] = queue.receive()
    queue.nack(first)
    [second] = queue.receive()
    return first, second


def drained(transport: TransportRepository, floor: int = 0) -> list[str]:
    """Claim and ack all available messages. Return the kinds of their events in that order."""
    kinds: list[str] = []
    while (lease := transport.claim("drain", 30, floor)) is not None:
        kinds.append(lease.event.kind)
        transport.ack(lease)
    return kinds
