"""A program that uses one feature after another, and prints as JSON the listeners and threads that each feature adds.

Its argument is the URL of an empty database.
"""

import _thread
import json
import re
import sys
import threading
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from sqlalchemy import Engine, create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from tests.support.conditions import wait_until


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)


def record_threads() -> list[str]:
    """Return a list that gets the name of each thread at its start, so that no short-lived thread is missed."""
    names: list[str] = []
    start = threading.Thread.start
    start_unnamed = _thread.start_new_thread

    def record_and_start(thread: threading.Thread) -> None:
        names.append(re.sub(r"\d+", "N", thread.name))
        start(thread)

    def record_and_start_unnamed(*arguments: Any) -> int:
        names.append("unnamed")
        return start_unnamed(*arguments)

    patch.object(threading.Thread, "start", record_and_start).start()
    patch.object(_thread, "start_new_thread", record_and_start_unnamed).start()
    return names


def listeners_of(engine: Engine) -> set[tuple[str, object]]:
    """Return the event and the function of each listener on the application's objects, or on their classes."""
    listeners: set[tuple[str, object]] = set()
    targets: list[Any] = [Session(), Order.__mapper__, Order.__mapper__.class_manager, Base.metadata]
    targets += [engine, engine.pool, engine.dialect]
    for target in targets:
        for event in target.dispatch._event_names:
            listeners.update((event, function) for function in getattr(target.dispatch, event))
    return listeners


def use_features(engine: Engine, threads: list[str]) -> Iterator[str]:
    """Use each feature, and then yield the name of its row in the table."""
    import qstore

    yield "`import qstore`"

    stores = qstore.mount(Base)
    tasks = qstore.Tasks(Base)
    Base.metadata.create_all(engine)
    yield "`mount`"

    kv = stores.localkv(engine)
    kv.put("key", b"value")
    yield "a repository"

    with kv.lock("report", ttl=3600):
        wait_until(lambda: "qstore locks" in threads)
    yield "a lock"

    topic = kv.topic("news", str)
    topic.publish("hello")
    yield "a topic or Socket.IO manager"

    for _ in topic.subscribe(after=topic.last_id(), keep_alive=0.1):
        if threads:
            break
    yield "waiting for messages or entries"

    @tasks.task
    def stop(order_id: int) -> None:
        worker.stop()

    stop.send(engine, 1)
    yield "a task"

    worker = tasks.worker(sessionmaker(engine))
    worker.run()
    yield "a worker"

    tasks.on(Order, created=True)(stop)
    yield "[`tasks.on`](model-changes.md)"


def main(url: str) -> None:
    options = {"isolation_level": "READ COMMITTED"} if url.startswith(("mysql", "mariadb")) else {}
    engine = create_engine(url, **options)
    threads = record_threads()
    earlier = listeners_of(engine)
    rows = {}
    for feature in use_features(engine, threads):
        listeners = listeners_of(engine)
        rows[feature] = {"listeners": [event for event, _ in listeners - earlier], "threads": threads.copy()}
        earlier = listeners
        threads.clear()
    print(json.dumps(rows))


if __name__ == "__main__":
    main(sys.argv[1])
