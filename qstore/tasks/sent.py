"""The result of a send, and the ways to name a call."""

from __future__ import annotations

from dataclasses import dataclass

from qstore.calls.records import CallStatus


@dataclass(frozen=True, slots=True)
class Sent:
    """The message of a call. If `is_new` is false, nothing was added, and this is the earlier unique message."""

    queue: str
    id: int
    is_new: bool = True

    @property
    def ref(self) -> str:
        """The name of the call, `QUEUE:ID`, for a column or a URL."""
        return f"{self.queue}:{self.id}"


AnyCall = Sent | CallStatus | str
"""The ways to name a call: what `send`, `status` or `find` has returned, or its `ref`."""


def ref_of(call: AnyCall) -> str:
    """Return the `ref` of a call. `parse_ref` refuses a value that is no call."""
    return call.ref if isinstance(call, (Sent, CallStatus)) else call
