"""Stores with rows for every operation, and a list of all operations."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from qstore import Lease
from tests.support.backends import Backend, ManualClock
from tests.support.events import claim, event


@dataclass(frozen=True)
class Filled:
    """The lease and the receipt handle that were created while the stores were filled."""

    lease: Lease
    receipt_handle: str


def fill(backend: Backend, clock: ManualClock) -> Filled:
    """Create one leased and two free messages, a live and an expired key, and one received and two due messages."""
    transport = backend.transport(clock=clock)
    transport.publish("leased", event("a"))
    lease = claim(transport)
    transport.publish_many([("free", event("b")), ("free", event("c"))])
    kv = backend.localkv(clock=clock)
    kv.put("live", b"v")
    kv.put("expired", b"v", ttl=1)
    queue = backend.localqueue(clock=clock)
    queue.send("received")
    [message] = queue.receive(visibility_timeout=60)
    queue.send_many(["due 1", "due 2"])
    clock.advance(2)
    return Filled(lease, message.receipt_handle)


Operation = tuple[str, Callable[[Any, Filled], Any]]
"""The store, and a function that calls an operation of its repository on filled stores."""

WRITES: dict[str, Operation] = {
    "publish": ("transport", lambda it, _: it.publish("new", event("n"))),
    "publish_many": ("transport", lambda it, _: it.publish_many([("free", event("n")), ("new", event("m"))])),
    "claim": ("transport", lambda it, _: it.claim("w", 5)),
    "ack a lease": ("transport", lambda it, filled: it.ack(filled.lease)),
    "nack a lease": ("transport", lambda it, filled: it.nack(filled.lease)),
    "park": ("transport", lambda it, filled: it.nack(filled.lease, 5)),
    "extend": ("transport", lambda it, filled: it.extend(filled.lease, 90)),
    "claim_many": ("transport", lambda it, _: it.claim_many("w", 5)),
    "dead_letter": ("transport", lambda it, filled: it.dead_letter(filled.lease, "broken")),
    "release a message": ("transport", lambda it, filled: it.release(filled.lease.seq)),
    "delete a message": ("transport", lambda it, filled: it.delete(filled.lease.seq)),
    "put": ("localkv", lambda it, _: it.put("live", b"w", ttl=5)),
    "conditional put": ("localkv", lambda it, _: it.put("expired", b"w", if_not_exists=True)),
    "compare_and_set": ("localkv", lambda it, _: it.compare_and_set("live", b"v", b"w", ttl=5)),
    "put_many": ("localkv", lambda it, _: it.put_many({"a": b"1", "b": b"2"}, ttl=5)),
    "delete": ("localkv", lambda it, _: it.delete("live")),
    "pop": ("localkv", lambda it, _: it.pop("live")),
    "touch": ("localkv", lambda it, _: it.touch("live", 5)),
    "delete_many": ("localkv", lambda it, _: it.delete_many(["live", "expired"])),
    "delete_prefix": ("localkv", lambda it, _: it.delete_prefix("li")),
    "purge_expired": ("localkv", lambda it, _: it.purge_expired()),
    "send": ("localqueue", lambda it, _: it.send("n")),
    "send_many": ("localqueue", lambda it, _: it.send_many(["n", "m"])),
    "receive": ("localqueue", lambda it, _: it.receive(5)),
    "ack a receipt": ("localqueue", lambda it, filled: it.ack(filled.receipt_handle)),
    "nack a receipt": ("localqueue", lambda it, filled: it.nack(filled.receipt_handle)),
    "purge": ("localqueue", lambda it, _: it.purge()),
}

WRITES_WITHOUT_CLOCK = {
    "publish",
    "publish_many",
    "ack a lease",
    "nack a lease",
    "delete",
    "pop",
    "delete a message",
    "ack a receipt",
    "purge",
}
"""The writes that do not read the clock."""

READS: dict[str, Operation] = {
    "peek at events": ("transport", lambda it, filled: it.peek([filled.lease.seq])[0].payload == filled.lease.event),
    "peek at messages": ("localqueue", lambda it, _: len(it.peek(limit=1)) == 1),
    "now": ("localkv", lambda it, _: it.now() > 0),
    "get": ("localkv", lambda it, _: it.get("live") == b"v"),
    "get an expired key": ("localkv", lambda it, _: it.get("expired") is None),
    "get_entry": ("localkv", lambda it, _: it.get_entry("live").value == b"v"),
    "exists": ("localkv", lambda it, _: it.exists("live")),
    "exists of an expired key": ("localkv", lambda it, _: not it.exists("expired")),
    "scan_prefix": ("localkv", lambda it, _: it.scan_prefix("", limit=5).items == [("live", b"v")]),
    "iter_prefix": ("localkv", lambda it, _: list(it.iter_prefix("")) == [("live", b"v")]),
}

MULTI_STATEMENT_WRITES: dict[str, str] = {
    "publish": "BEFORE INSERT ON {groups} WHEN NEW.group_id = 'new'",
    "publish_many": "BEFORE INSERT ON {messages} WHEN NEW.group_id = 'new'",
    "claim": "BEFORE UPDATE ON {groups}",
    "dead_letter": "BEFORE DELETE ON {messages}",
    "ack a lease": "BEFORE DELETE ON {groups}",
    "put_many": "BEFORE INSERT ON {kv} WHEN NEW.key = 'b'",
    "send_many": "BEFORE INSERT ON {messages} WHEN NEW.payload_data = 'm'",
    "receive": "BEFORE UPDATE ON {messages} WHEN OLD.payload_data = 'due 2'",
}
"""Operations with several statements. A trigger on the given event makes a statement after the first one fail."""
