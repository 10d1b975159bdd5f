"""The cycle of a transport, which several sections measure: publish, claim and ack."""

from qstore import Event, TransportRepository

__all__ = ["cycles", "event_of"]

GROUPS = 50


def event_of(text: str) -> Event:
    """Return an event as a caller creates it."""
    return Event.model_validate_json(text)


def cycles(transport: TransportRepository[Event], event: Event, times: int) -> None:
    """Publish, claim and ack messages, in each group in turn."""
    for number in range(times):
        transport.publish(f"group{number % GROUPS}", event)
        lease = transport.claim("worker", 30)
        assert lease is not None
        transport.ack(lease)
