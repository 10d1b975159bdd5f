"""The record that `peek` returns for a message."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True, slots=True)
class QueuedMessage[PayloadT = Any]:
    """A message in a queue, as `peek` has found it.

    Attributes:
        id: The id of the message. In the transport, it is the seq.
        group_id: The group of the message. None in the localqueue.
        attempts: The deliveries so far, including a delivery that is in flight.
        is_in_flight: Whether a worker has the message, and its lease has not expired.
    """

    id: int
    group_id: str | None
    attempts: int
    is_in_flight: bool
    _decode: Callable[[], PayloadT] = field(repr=False, compare=False)

    @property
    def payload(self) -> PayloadT:
        """The decoded payload. In the transport, it is the event. UndecodablePayload if it cannot be decoded."""
        return self._decode()
