"""Messages, which the queue returns to its callers."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import Any

from qstore.deprecated import old_pickles
from qstore.errors import UndecodablePayload
from qstore.queues.records import QueuedMessage
from qstore.serialization import as_text, decode_json


@old_pickles(previous_lease_expired=False, _enqueued_at=None)
@dataclass(frozen=True, slots=True)
class ReceivedMessage:
    """A received message. Pass it, or its `receipt_handle`, to `ack`, `nack` or `extend`.

    Attributes:
        id: The id of the message.
        receipt_handle: Identifies this delivery. It is valid until the message is delivered again.
        attempt: The number of deliveries, including this delivery.
        previous_lease_expired: Whether the previous delivery ended because its visibility timeout expired, and not
            because the message was given back. So its worker may have crashed.
    """

    id: int
    receipt_handle: str
    attempt: int
    previous_lease_expired: bool
    _type: bytes = field(repr=False)
    _data: bytes = field(repr=False)
    _enqueued_at: int | None = field(default=None, repr=False, compare=False)

    @property
    def payload_type(self) -> str:
        """`json` or `text`, as stored."""
        return as_text(self.id, self._type)

    @property
    def payload_data(self) -> str:
        """The payload as it is stored: JSON or text. UndecodablePayload if it is not UTF-8."""
        return as_text(self.id, self._data)

    @property
    def payload(self) -> Any:
        """The decoded payload. UndecodablePayload if it cannot be decoded. You can still ack or nack the message."""
        return _decode_payload(self.id, self._type, self._data)


def queued_message(id: int, attempts: int, is_in_flight: bool, payload_type: bytes, data: bytes) -> QueuedMessage:
    """Convert the columns of a row to the `QueuedMessage` that `peek` returns."""
    return QueuedMessage(id, None, attempts, bool(is_in_flight), partial(_decode_payload, id, payload_type, data))


def _decode_payload(id: int, payload_type: bytes, data: bytes) -> Any:
    if payload_type == b"text":
        return as_text(id, data)
    if payload_type == b"json":
        return decode_json(id, data)
    raise UndecodablePayload(
        f"message {id}: expected payload type json or text, found {payload_type.decode(errors='replace')!r}",
        id=id,
        raw=data.decode(errors="replace"),
    )
