"""Send the message of a schedule at once, without importing the application."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from pydantic import TypeAdapter
from sqlalchemy import Engine

from qstore.clock import Clock
from qstore.discovery import StoreLocation
from qstore.errors import InvalidInput, short_repr
from qstore.localkv.repository import LocalKvRepository
from qstore.localqueue.repository import LocalQueueRepository
from qstore.tasks.schedules import MESSAGE_PREFIX, StoredMessage
from qstore.tasks.sent import Sent
from qstore.transport.repository import TransportRepository
from qstore.write_session import write_session

_ANY_JSON: TypeAdapter[Any] = TypeAdapter(Any)


def run_now(engine: Engine, queue: StoreLocation, name: str, *, clock: Clock | None = None) -> Sent:
    """Send the message that workers have stored for a schedule. The ticks of the schedule are not affected.

    `queue` is the queue of the schedule, and `engine` must be able to write to its database. Raises InvalidInput if no
    worker has stored the message.
    """
    with write_session(engine) as session:
        localkv = LocalKvRepository(session, naming=queue.mount, clock=clock)
        value = localkv.get(MESSAGE_PREFIX + name)
        stored = StoredMessage.read(value)
        if stored is None or stored.queue != queue.queue:
            raise InvalidInput(
                "name",
                f"expected a schedule whose message for the queue {queue.name} a worker has stored, found none for"
                f" {short_repr(name)}. Start a worker of this version of qstore",
            )
        now = localkv.now()
        fields = stored.message | {"scheduled_for": datetime.fromtimestamp(now, UTC).isoformat()}
        if stored.expires is not None:
            fields["expires_at"] = now + stored.expires
        if stored.group is None:
            id = LocalQueueRepository(session, naming=queue.naming, clock=clock).send(fields)
        else:
            transport = TransportRepository(session, naming=queue.naming, event_type=_ANY_JSON, clock=clock)
            id = transport.publish(stored.group, fields | {"sent_at": now})
        sent = Sent(stored.queue, id)
        localkv.compare_and_set(MESSAGE_PREFIX + name, value, stored.after_run(sent, now).encoded())
    return sent
