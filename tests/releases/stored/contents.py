"""What a release writes to each store, and how the store must behave afterwards."""

from typing import Any

from qstore import Event

DAY = 86_400


def expect(what: str, found: object, wanted: object) -> None:
    assert found == wanted, f"{what}: expected {wanted!r:.200}, found {found!r:.200}"


def fill_transport(transport: Any) -> dict[str, Any]:
    def publish(group: str, count: int = 2, priority: int = 0) -> int:
        events = [Event(kind="test", data={"n": n, "text": "zäh 🦆"}) for n in range(count)]
        return int(max(transport.publish_many([(group, event, priority) for event in events])))

    def claim(group: str, min_priority: int = 0) -> Any:
        lease = transport.claim("old worker", DAY, min_priority)
        expect("the claimed group", lease and lease.group_id, group)
        return lease

    held = {}
    for group in ("leased", "parked", "lease over", "delay over", "given back"):
        publish(group)
        held[group] = claim(group)
    transport.nack(held["given back"])
    held["given back"] = claim("given back")
    has_dead_letters = hasattr(transport, "dead_letter")
    if has_dead_letters:
        publish("dead", 1)
        transport.dead_letter(claim("dead"), "a reason")
    publish("ready", 3)
    publish("grüße ✓")
    publish("urgent", priority=3)
    highest = publish("acked", 1, priority=4)
    transport.ack(claim("acked", min_priority=4))
    transport.nack(held["parked"], DAY)
    transport.nack(held["given back"])
    transport.nack(held["delay over"], 0.001)
    transport.extend(held["lease over"], 0.001)
    attempts = {"given back": 3, "lease over": 2, "delay over": 2} if hasattr(held["leased"], "attempt") else {}
    blocked = [held["leased"].seq, held["parked"].seq]
    return {"highest": highest, "blocked": blocked, "dead": has_dead_letters, "attempts": attempts}


def use_transport(transport: Any, stored: dict[str, Any]) -> None:
    def drain(min_priority: int = 0) -> list[tuple[str, int]]:
        delivered: list[tuple[str, int]] = []
        while len(delivered) < 50 and (lease := transport.claim("new worker", DAY, min_priority)):
            expect("the text of an event", lease.event.data["text"], "zäh 🦆")
            if lease.event.data["n"] == 0 and lease.group_id in stored["attempts"]:
                expect(f"the attempt in {lease.group_id}", lease.attempt, stored["attempts"][lease.group_id])
            delivered.append((lease.group_id, lease.event.data["n"]))
            transport.ack(lease)
        return delivered

    def publish(group: str, n: int) -> int:
        return int(transport.publish(group, Event(kind="test", data={"n": n, "text": "zäh 🦆"})))

    expect("deliveries with min_priority=3", drain(3), [("urgent", 0), ("urgent", 1)])
    assert publish("ready", 3) > stored["highest"], "a seq is used a second time"
    publish("leased", 2)
    turns = ["ready", "grüße ✓", "lease over", "delay over", "given back"]
    expect("deliveries", drain(), [*((group, n) for n in (0, 1) for group in turns), ("ready", 2), ("ready", 3)])
    publish("new", 0)
    expect("deliveries of a new group", drain(), [("new", 0)])
    if stored["dead"]:
        expect("redriven dead letters", (transport.redrive(), drain()), (1, [("dead", 0)]))
    if hasattr(transport, "release"):
        expect("release", [transport.release(seq) for seq in stored["blocked"]], [True, True])
        wanted = [("leased", 0), ("leased", 1), ("leased", 2), ("parked", 0), ("parked", 1)]
        expect("deliveries after release", sorted(drain(), key=lambda each: each[0]), wanted)
        publish("dead", 1)
        transport.dead_letter(transport.claim("new worker", DAY), "a reason")
        expect("a new dead letter", (transport.redrive(), drain()), (1, [("dead", 1)]))


PAYLOADS = ["text", "", {"a": [1, 2.5, None], "ü": "🦆"}, [], 17, None, "x" * 60_000]


def fill_localqueue(queue: Any) -> dict[str, Any]:
    def take(payload: str) -> Any:
        queue.send(payload)
        [message] = queue.receive(1, visibility_timeout=DAY)
        return message

    in_flight, again, over = take("in flight"), take("given back"), take("timeout over")
    queue.nack(again.receipt_handle)
    [again] = queue.receive(1, visibility_timeout=DAY)
    has_dead_letters = hasattr(queue, "dead_letter")
    if has_dead_letters:
        queue.dead_letter(take("dead"), "a reason")
        queue.send("delayed", delay=DAY)
    queue.send_many(PAYLOADS)
    highest = queue.send("acked")
    *fresh, last = queue.receive(len(PAYLOADS) + 1, visibility_timeout=DAY)
    queue.ack(last.receipt_handle)
    for message in fresh:
        queue.nack(message.receipt_handle)
    queue.nack(over.receipt_handle)
    queue.receive(1, visibility_timeout=0.001)
    queue.nack(again.receipt_handle)
    return {"highest": highest, "handle": in_flight.receipt_handle, "id": in_flight.id, "dead": has_dead_letters}


def use_localqueue(queue: Any, stored: dict[str, Any]) -> None:
    def receive() -> list[Any]:
        return list(queue.receive(100, visibility_timeout=DAY))

    assert queue.send("new") > stored["highest"], "an id is used a second time"
    messages = receive()
    wanted = [("given back", 3), ("timeout over", 3), *((payload, 2) for payload in PAYLOADS), ("new", 1)]
    expect("payloads and attempts", [(each.payload, each.attempt) for each in messages], wanted)
    queue.ack_many([each.receipt_handle for each in messages])
    queue.nack(stored["handle"])  # with the receipt handle that the release has issued
    messages = receive()
    expect("the message that was in flight", [(each.id, each.attempt) for each in messages], [(stored["id"], 2)])
    if hasattr(queue, "dead_letter"):
        queue.dead_letter(messages[0], "a reason")
        queue.redrive()
        messages = receive()
        expect("redriven", [each.payload for each in messages], ["in flight", *["dead"] * stored["dead"]])
    queue.ack_many([each.receipt_handle for each in messages])
    expect("the rest", receive(), [])


VALUES = {"binary": bytes(range(256)), "empty": b"", "large": b"v" * 200_000, "schlüssel ✓": b"1"}


def fill_localkv(kv: Any) -> dict[str, Any]:
    kv.put_many(VALUES)
    kv.put("with ttl", b"2", ttl=DAY)
    kv.put("expired", b"3", ttl=0.001)
    return {}


def use_localkv(kv: Any, _stored: dict[str, Any]) -> None:
    expect("the keys", dict(kv.scan_prefix("").items), {**VALUES, "with ttl": b"2"})
    expect("put of a live key", kv.put("with ttl", b"4", if_not_exists=True), False)
    expect("put of an expired key", kv.put("expired", b"5", if_not_exists=True), True)
    expect("get", (kv.get("with ttl"), kv.get("expired")), (b"2", b"5"))


FILL = {"transport": fill_transport, "localkv": fill_localkv, "localqueue": fill_localqueue}
USE = {"transport": use_transport, "localkv": use_localkv, "localqueue": use_localqueue}
