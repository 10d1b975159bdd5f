"""The result of a send, and the ways to name a call."""

from dataclasses import dataclass

from qstore.calls.records import CallStatus


class _Written:
    """Holds weak references to the transaction of a send. They are no field, so no copy or stored result has them."""

    __slots__ = ("_transactions",)


@dataclass(frozen=True, slots=True)
class Sent(_Written):
    """The result of `send`. Pass it, or its `ref`, to `tasks.status`, `tasks.cancel`, `Task.result` or `after=`.

    Attributes:
        queue: The name of the call's queue.
        id: The id of the call's message in this queue.
        is_new: `False` if `unique` has found an earlier call, so that none was added. `queue` and `id` are then those
            of the earlier call.
    """

    queue: str
    id: int
    is_new: bool = True

    @property
    def ref(self) -> str:
        """The name of the call, `QUEUE:ID`, for a column or a URL. Refs are easy to guess, so check who asks."""
        return f"{self.queue}:{self.id}"


AnyCall = Sent | CallStatus | str
"""Identifies a call: a result of `send`, `status` or `find`, or its `ref`."""


def ref_of(call: AnyCall) -> str:
    """Return the `ref` of a call. `parse_ref` refuses a value that is no call."""
    return call.ref if isinstance(call, (Sent, CallStatus)) else call
