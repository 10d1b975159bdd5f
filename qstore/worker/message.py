"""The one type that the worker has for the messages of both queues."""

from __future__ import annotations

import json
import re
from functools import cached_property
from typing import Any

from qstore.errors import UndecodablePayload
from qstore.localqueue import ReceivedMessage
from qstore.transport import Lease
from qstore.worker.outcomes import storable

Received = Lease[Any] | ReceivedMessage
"""A message as its queue returns it, and as the application gets it."""

LONGEST_KIND = 256
"""Characters."""

_FIRST_FIELD = re.compile(rb'\{"kind": ?"([ !#-\[\]-~]{1,256})"[,}]').match


class Message:
    """A claimed message. `id`: in the transport, the seq. `group`: None in the localqueue."""

    def __init__(self, received: Received) -> None:
        self.received = received
        """With the newest lease."""
        self.attempt, self.previous_lease_expired = received.attempt, received.previous_lease_expired
        if isinstance(received, Lease):
            self.id, self.group, self.kind = received.seq, received.group_id, _kind_in(received._raw)
        else:
            self.id, self.group = received.id, None
            self.kind = _kind_in(received._data) if received._type == b"json" else None

    id: int
    group: str | None
    kind: str | None
    """The field `kind` of its JSON, as the activity store keeps it."""
    is_gone = False
    """Whether the worker has found that it was acked or deleted, and not cancelled."""

    @cached_property
    def payload(self) -> Any:
        """The decoded payload or event. None if it cannot be decoded."""
        try:
            return self.received.event if isinstance(self.received, Lease) else self.received.payload
        except UndecodablePayload:
            return None

    @property
    def enqueued_at(self) -> float | None:
        """The epoch seconds at which it was sent. The transport does not know them."""
        stored = None if isinstance(self.received, Lease) else self.received._enqueued_at
        return stored / 1000 if isinstance(stored, int) and 0 <= stored < 2**47 else None

    def __str__(self) -> str:
        return f"message {self.id}" if self.group is None else f"message {self.id} of group {self.group!r}"


def _kind_in(data: object) -> str | None:
    """Seldom parses the JSON, because it runs for each message."""
    if not isinstance(data, bytes):
        return None
    if found := _FIRST_FIELD(data):
        return found[1].decode()
    if b'"kind"' not in data:
        return None
    try:
        fields = json.loads(data)
    except (ValueError, RecursionError):
        return None
    kind = fields.get("kind") if isinstance(fields, dict) else None
    return storable(kind[:LONGEST_KIND]) if kind and isinstance(kind, str) else None
