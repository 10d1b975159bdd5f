"""Opens and uses other queues as their documentation recommends, with our durability.

The functions get the module as `Any`, because it may not be installed where the types are checked.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from qstore.backends.sqlite.file import Durability
from tests.benchmarks.raw import EVENT

__all__ = [
    "Opened",
    "Used",
    "diskcache_queue",
    "huey",
    "litequeue",
    "persistqueue",
]

Used = tuple[Callable[[], object], Callable[[], object], Callable[[], object]]
"""A function that sends, receives and acks a message; cleanup, which is not timed; and close."""

Opened = Callable[[Any, Path, Durability], Used]


def _nothing() -> None:
    """Clean nothing up."""


def litequeue(module: Any, directory: Path, durability: Durability) -> Used:
    """Finished messages stay until `prune`."""
    queue = module.LiteQueue(directory / "queue.sqlite")
    queue.conn.execute(f"PRAGMA synchronous={durability}")

    def cycle() -> None:
        queue.put(EVENT)
        message = queue.pop()
        if hasattr(message, "claim_id"):  # not in litequeue 0.9
            queue.done(message.message_id, claim_id=message.claim_id)
        else:
            queue.done(message.message_id)

    return cycle, queue.prune, queue.close


def persistqueue(module: Any, directory: Path, durability: Durability) -> Used:
    """Acknowledged messages stay until `clear_acked_data`."""
    queue = module.SQLiteAckQueue(str(directory), multithreading=True)
    for connection in (queue._putter, queue._getter):
        connection.execute(f"PRAGMA synchronous={durability}")

    def cycle() -> None:
        queue.put(EVENT)
        queue.ack(id=queue.get(block=False, raw=True)["pqid"])

    return cycle, lambda: queue.clear_acked_data(max_delete=100_000, keep_latest=0), queue.close


def huey(module: Any, directory: Path, durability: Durability) -> Used:
    """Uses only the storage, which is faster than tasks."""
    storage = module.SqliteStorage("queue", str(directory / "queue.sqlite"), strict_fifo=True)
    storage.sql(f"pragma synchronous={durability}")
    data = EVENT.encode()

    def cycle() -> None:
        storage.enqueue(data)
        assert storage.dequeue() is not None

    return cycle, _nothing, storage.close


def diskcache_queue(module: Any, directory: Path, durability: Durability) -> Used:
    """Uses push and pull."""
    cache = module.Cache(str(directory), sqlite_synchronous=2 if durability == "full" else 1)

    def cycle() -> None:
        cache.push(EVENT)
        assert cache.pull()[1] == EVENT

    return cycle, _nothing, cache.close
