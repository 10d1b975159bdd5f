"""Opens and uses other queues and key-value stores as their documentation recommends, with our durability.

The functions get the module as `Any`, because it may not be installed where the types are checked.
"""

import sqlite3
from collections.abc import Callable
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import Any

from qstore.backends.sqlite.file import Durability
from tests.benchmarks.raw import EVENT, connected

__all__ = [
    "Opened",
    "Used",
    "diskcache",
    "diskcache_queue",
    "dramatiq",
    "huey",
    "kombu",
    "litequeue",
    "persistqueue",
    "sqlitedict",
]

Used = tuple[Callable[[], object], Callable[[], object], Callable[[], object]]
"""A function that sends, receives and acks a message, or puts a value; cleanup, which is not timed; and close."""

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


def dramatiq(module: Any, directory: Path, durability: Durability) -> Used:
    """Uses the broker and the consumer without workers and middleware. Acknowledged messages stay for 30 days."""
    message = import_module("dramatiq").Message
    broker = module.SQLiteBroker(url=str(directory / "queue.sqlite"), middleware=[])
    broker.declare_queue("queue")
    consumer = broker.consume("queue")
    for database in (broker.db, consumer.db):
        database.conn.execute(f"PRAGMA synchronous={durability}")

    def cycle() -> None:
        broker.enqueue(message(queue_name="queue", actor_name="actor", args=(EVENT,), kwargs={}, options={}))
        consumer.ack(next(consumer))

    def close() -> None:
        for database in (broker.db, consumer.db):
            database.conn.close()

    return cycle, _nothing, close


def kombu(module: Any, directory: Path, durability: Durability) -> Used:
    """Uses the SQLAlchemy transport on a file in WAL mode. Received messages stay until a purge."""
    path = directory / "queue.sqlite"
    connected(path).close()

    def creator() -> sqlite3.Connection:
        connection = sqlite3.connect(path, check_same_thread=False)
        connection.execute(f"PRAGMA synchronous={durability}")
        return connection

    broker = module.Connection(f"sqla+sqlite:///{path}", transport_options={"creator": creator})
    queue = broker.SimpleQueue("queue")

    def cycle() -> None:
        queue.put(EVENT)
        queue.get_nowait().ack()

    def close() -> None:
        channel = queue.channel
        queue.close()
        channel.session.close()
        engine, _ = channel._engines.pop(channel.connection.client.hostname)
        engine.dispose()
        broker.release()

    return cycle, queue.clear, close


def diskcache_queue(module: Any, directory: Path, durability: Durability) -> Used:
    """Uses push and pull."""
    cache = _cache(module, directory, durability)

    def cycle() -> None:
        cache.push(EVENT)
        assert cache.pull()[1] == EVENT

    return cycle, _nothing, cache.close


def diskcache(module: Any, directory: Path, durability: Durability) -> Used:
    """Puts a value."""
    cache = _cache(module, directory, durability)
    numbers = count()
    return lambda: cache.set(f"k{next(numbers) % 20:08}", b"%012d" % next(numbers)), _nothing, cache.close


def sqlitedict(module: Any, directory: Path, durability: Durability) -> Used:
    """Puts a value and waits for the commit."""
    kept = module.SqliteDict(str(directory / "dict.sqlite"), journal_mode="WAL")
    kept.conn.execute(f"PRAGMA synchronous={durability}")
    numbers = count()

    def put() -> None:
        kept[f"k{next(numbers) % 20:08}"] = b"%012d" % next(numbers)
        kept.commit(blocking=True)

    return put, _nothing, kept.close


def _cache(module: Any, directory: Path, durability: Durability) -> Any:
    return module.Cache(str(directory), sqlite_synchronous=2 if durability == "full" else 1)
