"""The rules for the ticks of both kinds of schedule, and their sender."""

from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Any, override

from pydantic import BaseModel

from qstore.calls.readiness import is_alive
from qstore.calls.schedules.timetable import Cron, Interval
from qstore.calls.stored import CallId, CallPayload, StoredCall
from qstore.calls.stores import CallStores, by_queue
from qstore.common.validation import HIGHEST_INTEGER
from qstore.transport import TransportRepository


class TickMessage(BaseModel):
    """The call that a schedule sends at each tick."""

    queue: str
    group: str | None = None
    """None unless the queue is ordered."""
    message: dict[str, Any]
    """The JSON object of the message, without the times, which each send adds."""
    expires: float | None = None

    def at(self, tick: datetime, now: float) -> dict[str, Any]:
        """Return the JSON object of the message for a tick that is sent now."""
        fields = self.message | {"scheduled_for": tick.isoformat()}
        if self.expires is not None:
            fields["expires_at"] = now + self.expires
        if self.group is not None:
            fields["sent_at"] = round(now, 3)
        return fields


class _UnlimitedPayload(CallPayload):
    """A payload to which the size limit of its queue does not apply."""

    @override
    def encode(self, limit: int) -> str:
        return super().encode(HIGHEST_INTEGER)


def first_tick(ticks: Cron | Interval, since: datetime, last_tick: datetime | None) -> datetime:
    """Return the first tick after `since`. No tick is repeated, even if the clock was set back."""
    _, following = ticks.around(max(since, last_tick or since))
    return following


def due_tick(ticks: Cron | Interval, next_tick: datetime, now: datetime) -> datetime | None:
    """Return the tick to take now, or None before `next_tick`. Of several missed ticks, only the latest counts."""
    if now < next_tick:
        return None
    latest, _ = ticks.around(now)
    return max(latest, next_tick)


def still_alive(stores: CallStores, calls: Iterable[CallId]) -> set[CallId]:
    """Return the calls that run or can still start. While its previous call does, a schedule skips its ticks."""
    alive = set()
    known = (call for call in calls if call.queue in stores.names)  # a deployment can have removed a queue
    for queue, ids in by_queue(known).items():
        for message in stores.queue(queue).peek(ids, limit=len(ids)):
            call = StoredCall.peeked(queue, message)
            if call is None or is_alive(stores, call):  # None: cancelled, but its task still runs
                alive.add(CallId(queue, message.id))
    return alive


def send_ticks(
    stores: CallStores, ticks: Sequence[tuple[TickMessage, datetime]], now: datetime, *, checks_size: bool = True
) -> list[CallId]:
    """Send a call for each message and its tick, in the caller's transaction. All messages are for one queue.

    `checks_size`: whether the size limit of an ordinary queue applies.
    """
    if not ticks:
        return []
    if any(message.expires is not None for message, _ in ticks):
        stores.activity.require_calls()
    first_message, _ = ticks[0]
    name = first_message.queue
    queue = stores.queue(name)
    calls = [(message.group or "", message.at(tick, now.timestamp())) for message, tick in ticks]
    if isinstance(queue, TransportRepository):
        ids = queue.publish_many(calls)
    else:
        payload_type = CallPayload if checks_size else _UnlimitedPayload
        ids = queue.send_many([payload_type(fields) for _, fields in calls])
    return [CallId(name, id) for id in ids]
