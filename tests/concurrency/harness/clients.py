"""Clients that call random operations, with current, expired and stale leases and receipts."""

import time
from collections import deque
from collections.abc import Callable
from itertools import count
from random import Random
from typing import Any

from tests.concurrency.harness.history import History
from tests.concurrency.harness.places import Stores

__all__ = ["BATCH", "GROUPS", "Client", "KvClient", "QueueClient", "TransportClient", "priority_of"]

GROUPS = 12
"""Number of groups that are used at the same time. Each group always has the same priority."""

VISIBILITY = (0.05, 0.3, 0.3, 1.0)
BATCH = 5
"""Number of keys that are always put together."""


def priority_of(group: str) -> int:
    return int(group[1:]) % 5


class Client:
    """Calls random operations of all stores in one thread."""

    def __init__(self, client: str, stores: Stores, history: History, seed: str, counter: Callable[[], int]) -> None:
        random = Random(f"{seed} {client}")
        names = map(f"{client} {{}}".format, count())
        self._random = random
        self._steps: list[Callable[[], None]] = [
            TransportClient(client, stores.transport, history, random, names.__next__).step,
            QueueClient(client, stores.localqueue, history, random, names.__next__).step,
            KvClient(client, stores.localkv, history, random, names.__next__, counter).step,
        ]

    def step(self) -> None:
        [do] = self._random.choices(self._steps, (3, 2, 2))
        do()
        if self._random.random() < 0.3:
            time.sleep(self._random.random() * 0.003)


class _StoreClient:
    """The code that the clients of all stores share."""

    store = ""
    is_alone = False
    """Whether no other client uses the store. Then no call waits for a message."""

    def __init__(self, client: str, repository: Any, history: History, random: Random, name: Callable[[], str]) -> None:
        self._client, self._repository, self._history = client, repository, history
        self._random, self._name = random, name
        self._held: list[Any] = []
        self._past: deque[Any] = deque(maxlen=6)
        self._busy = random.uniform(0.2, 0.45)
        """The share of calls that write new messages or keys."""

    def _call(
        self,
        operation: str,
        given: dict[str, Any],
        work: Callable[[], Any],
        shown: Callable[[Any], Any] = lambda _: None,
    ) -> Any:
        return self._history.call(self._client, self.store, operation, given, work, shown)

    def _handle(self) -> Any:
        """Return a current lease or receipt, or sometimes an old one."""
        if self._past and self._random.random() < 0.1:
            return self._random.choice(self._past)
        handle = self._held.pop(self._random.randrange(len(self._held)))
        self._past.append(handle)
        return handle

    def _wait(self) -> float:
        """Return how long a call waits for a message."""
        return 0 if self.is_alone else self._random.choice((0, 0, 0, 0, 0.05))

    def _operate(self, id_of: Callable[[Any], int]) -> None:
        """Do what an operator does: with dead letters, or with a message, whichever client has it."""
        id = id_of(self._random.choice(self._past))
        [do] = self._random.choices(("release", "delete", "redrive", "delete_dead_letters"), (4, 2, 8, 1))
        if do in ("release", "delete"):
            self._call(do, {"ids": [id]}, lambda: getattr(self._repository, do)(id), bool)
        else:
            ids = self._random.choice((None, [id], [id, id]))
            self._call(do, {"ids": ids}, lambda: getattr(self._repository, do)(ids), int)

    def redrive(self) -> None:
        """Return all dead letters to their places."""
        self._call("redrive", {"ids": None}, self._repository.redrive, int)


class TransportClient(_StoreClient):
    """Calls operations of the transport."""

    store = "transport"

    def step(self) -> None:
        chance = self._random.random()
        if chance < self._busy:
            self._publish(1 if self._random.random() < 0.9 else self._random.randrange(2, 6))
        elif chance < self._busy + 0.02 and self._past:
            self._operate(lambda lease: int(lease.seq))
        elif self._held and (len(self._held) > 2 or self._random.random() < 0.6):
            self._settle()
        else:
            visibility, floor = self._random.choice(VISIBILITY), self._random.choice((0, 0, 0, 0, 1, 3))
            if self._random.random() < 0.1:
                self._claim_many(self._random.randrange(1, 4), visibility, floor)
            else:
                self.claim(visibility, floor, self._wait())

    def _publish(self, number: int) -> None:
        groups = [f"g{self._random.randrange(GROUPS)}" for _ in range(number)]
        messages = [(group, self._name(), priority_of(group)) for group in groups]
        given = {"messages": messages}
        if number == 1:
            self._call("publish", given, lambda: self._repository.publish(*messages[0]), lambda it: [it])
        else:
            self._call("publish_many", given, lambda: self._repository.publish_many(messages), list)

    def claim(self, visibility: float, floor: int, wait: float = 0) -> Any:
        """Claim a message and keep the lease."""
        lease = self._call(
            "claim",
            {"visibility": visibility, "floor": floor},
            lambda: self._repository.claim(self._client, visibility, floor, wait=wait),
            lambda it: it and _shown(it),
        )
        if lease is not None:
            self._held.append(lease)
        return lease

    def _claim_many(self, most: int, visibility: float, floor: int) -> None:
        leases = self._call(
            "claim_many",
            {"max_groups": most, "visibility": visibility, "floor": floor},
            lambda: self._repository.claim_many(self._client, most, visibility, floor),
            lambda found: list(map(_shown, found)),
        )
        self._held += leases or ()

    def ack(self, *leases: Any) -> None:
        """Ack one or several messages."""
        given = {"fences": [[lease.seq, lease.lock_expiry] for lease in leases]}
        if len(leases) == 1:
            self._call("ack", given, lambda: self._repository.ack(leases[0]))
        else:
            self._call("ack_many", given, lambda: self._repository.ack_many(leases))

    def _settle(self) -> None:
        lease = self._handle()
        given: dict[str, Any] = {"fences": [[lease.seq, lease.lock_expiry]]}
        choice = self._random.random()
        if choice < 0.65:
            self.ack(lease)
        elif choice < 0.72:
            self.ack(lease, *(self._handle() for _ in self._held[:1]))
        elif choice < 0.84:
            self._call("nack", given | {"delay": 0}, lambda: self._repository.nack(lease))
        elif choice < 0.9:
            delay = self._random.choice((0.02, 0.1))
            self._call("nack", given | {"delay": delay}, lambda: self._repository.nack(lease, delay))
        elif choice < 0.93:
            self._call("dead_letter", given, lambda: self._repository.dead_letter(lease, "random"))
        else:
            extended = self._call(
                "extend",
                given | {"visibility": 0.3},
                lambda: self._repository.extend(lease, 0.3),
                lambda it: it.lock_expiry,
            )
            if extended is not None:
                self._held.append(extended)


def _shown(lease: Any) -> list[Any]:
    return [
        *(lease.seq, lease.group_id, lease.event, lease.lock_expiry),
        *(lease.attempt, lease.previous_lease_expired),
    ]


class QueueClient(_StoreClient):
    """Calls operations of the queue."""

    store = "localqueue"

    def step(self) -> None:
        chance = self._random.random()
        if chance < self._busy:
            self._send(1 if self._random.random() < 0.9 else self._random.randrange(2, 6))
        elif chance < self._busy + 0.02 and self._past:
            self._operate(lambda handle: int(handle.partition(":")[0]))
        elif self._held and (len(self._held) > 4 or self._random.random() < 0.6):
            self._settle()
        else:
            self.receive(self._random.choice((1, 1, 1, 3)), self._random.choice(VISIBILITY), self._wait())

    def _send(self, number: int) -> None:
        payloads = [self._name() for _ in range(number)]
        delay = self._random.choice((0, 0, 0, 0, 0, 0.05))
        given = {"payloads": payloads, "delay": delay}
        if number == 1:
            self._call("send", given, lambda: self._repository.send(payloads[0], delay=delay), lambda it: [it])
        else:
            self._call("send_many", given, lambda: self._repository.send_many(payloads, delay=delay), list)

    def receive(self, most: int, visibility: float, wait: float = 0) -> Any:
        """Receive messages and keep the receipts."""
        received = self._call(
            "receive",
            {"most": most, "visibility": visibility},
            lambda: self._repository.receive(most, visibility_timeout=visibility, wait=wait),
            lambda found: [
                [it.id, it.receipt_handle, it.attempt, it.payload, it.previous_lease_expired] for it in found
            ],
        )
        self._held += [message.receipt_handle for message in received or ()]
        return received

    def ack(self, *handles: str) -> None:
        """Ack one or several messages."""
        if len(handles) == 1:
            self._call("ack", {"handles": handles}, lambda: self._repository.ack(handles[0]))
        else:
            self._call("ack_many", {"handles": handles}, lambda: self._repository.ack_many(handles))

    def _settle(self) -> None:
        handle = self._handle()
        choice = self._random.random()
        if choice < 0.7:
            self.ack(handle)
        elif choice < 0.75:
            self.ack(handle, *(self._handle() for _ in self._held[:1]))
        elif choice < 0.79:
            self._call("dead_letter", {"handles": [handle]}, lambda: self._repository.dead_letter(handle, "random"))
        elif choice < 0.85:
            visibility = self._random.choice(VISIBILITY)
            given = {"handles": [handle], "visibility": visibility}
            self._call("extend", given, lambda: self._repository.extend(handle, visibility))
            self._held.append(handle)
        else:
            delay = self._random.choice((0, 0, 0.05))
            given = {"handles": [handle], "delay": delay}
            self._call("nack", given, lambda: self._repository.nack(handle, delay))


class KvClient(_StoreClient):
    """Calls operations of the key-value store.

    The keys change every forty calls, because short histories can be checked.
    """

    store = "localkv"

    def __init__(self, *args: Any) -> None:
        *others, self._tally = args
        super().__init__(*others)
        self._last: tuple[str, bytes | None] = "", None

    def step(self) -> None:
        moment = self._tally() // 40
        key = f"k{moment}.{self._random.randrange(2)}"
        [do] = self._random.choices(
            (
                *(self.get, self._exists, self._put, self._put_if_absent, self._put_if_value, self._delete),
                *(self._purge, self._put_many, self._increment),
            ),
            (30, 8, 20, 25, 6, 6, 1, 5, 5),
        )
        if self._random.random() < 0.07:
            self.scan(self._random.choice(("", "k", f"b{moment}/")) if self.is_alone else f"b{moment}/")
        elif do == self._put_many:
            self._put_many(f"b{moment}/")
        elif do == self._increment:
            self._increment(f"n{moment}")
        else:
            do(key)

    def get(self, key: str) -> None:
        value = self._call("get", {"key": key}, lambda: self._read(key), lambda it: it if it is None else it.decode())
        self._last = key, value

    def _read(self, key: str) -> Any:
        return self._repository.get(key) if self._random.random() < 0.8 else self._repository.get_many([key]).get(key)

    def _increment(self, key: str) -> None:
        self._call("increment", {"key": key}, lambda: self._repository.increment(key), int)

    def _put_if_value(self, key: str) -> None:
        """Replace the value that this client has read last."""
        last, old = self._last
        if last == key and old:
            value, ttl = self._name(), self._random.choice((None, 20))
            self._call(
                "put_if_value",
                {"key": key, "old": old.decode(), "value": value, "ttl": ttl},
                lambda: self._repository.put(key, value.encode(), ttl=ttl and ttl / 1000, if_value=old),
                bool,
            )

    def scan(self, key: str) -> None:
        """Read all keys that are put together."""
        self._call(
            "scan",
            {"key": key},
            lambda: self._pairs(key),
            lambda items: [value.decode() for _, value in items],
        )

    def _pairs(self, prefix: str) -> Any:
        if self.is_alone and self._random.random() < 0.5:
            return list(self._repository.iter_prefix(prefix))
        return self._repository.scan_prefix(prefix).items

    def _exists(self, key: str) -> None:
        self._call("exists", {"key": key}, lambda: self._repository.exists(key), bool)

    def _put(self, key: str) -> None:
        value, ttl = self._name(), self._random.choice((None, 2, 2, 5, 20))
        self._call(
            "put",
            {"key": key, "value": value, "ttl": ttl},
            lambda: self._repository.put(key, value.encode(), ttl=ttl and ttl / 1000),
        )

    def _put_if_absent(self, key: str) -> None:
        value, ttl = self._name(), self._random.choice((None, 2, 5, 20))
        self._call(
            "put_if_absent",
            {"key": key, "value": value, "ttl": ttl},
            lambda: self._repository.put(key, value.encode(), ttl=ttl and ttl / 1000, if_not_exists=True),
            bool,
        )

    def _delete(self, key: str) -> None:
        self._call("delete", {"key": key}, lambda: self._repository.delete(key), bool)

    def _purge(self, key: str) -> None:
        self._call("purge_expired", {"key": key}, self._repository.purge_expired)

    def _put_many(self, key: str) -> None:
        value = self._name()
        self._call(
            "put_many",
            {"key": key, "value": value, "ttl": None},
            lambda: self._repository.put_many({f"{key}{number}": value.encode() for number in range(BATCH)}),
        )
