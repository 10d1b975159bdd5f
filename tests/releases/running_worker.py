"""A worker that runs until its input ends: `python -m tests.releases.running_worker opened|mounted URL [set up]`.

For each line of its input, it sends a message that fails once, and prints a line after the worker has handled it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from itertools import cycle
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import Any

from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import Session, sessionmaker

import qstore
from tests.support.host_revisions import Revisions

is_first = cycle([True, False])
outcomes: SimpleQueue[str] = SimpleQueue()
OPTIONS: dict[str, Any] = {"history": 3600, "on_event": lambda event: outcomes.put(event.name)}


def fail_once() -> None:
    if next(is_first):
        raise OSError("the first attempt")


def opened(url: str, *, set_up: bool) -> tuple[Any, Callable[[], object]]:
    queue = qstore.LocalQueueRepository.open(url)
    if set_up and not url.startswith("sqlite"):
        qstore.migrate.upgrade(create_engine(url), stores=["activity"])
    return qstore.Worker(queue, lambda _: fail_once(), retry_delay=0, **OPTIONS), lambda: queue.send("text")


def mounted(url: str, *, set_up: bool) -> tuple[Any, Callable[[], object]]:
    engine, tasks = create_engine(url), qstore.Tasks(metadata := MetaData(), queues=["default"])

    @tasks.task(retry_delay=0)
    def note(session: Session) -> None:
        session.connection()
        fail_once()

    if set_up:
        revisions = Revisions(Path("revisions").resolve(), metadata)
        revisions.autogenerate(engine)
        revisions.upgrade(engine)
    return tasks.worker(sessionmaker(engine), **OPTIONS), lambda: note.send(engine)


if __name__ == "__main__":
    way, url, *set_up = sys.argv[1:]
    worker, send = {"opened": opened, "mounted": mounted}[way](url, set_up=bool(set_up))
    (thread := Thread(target=worker.run, daemon=True)).start()
    for _ in sys.stdin:
        send()
        while outcomes.get(timeout=20) != "succeeded":
            pass
        print("handled", flush=True)
    worker.stop()
    thread.join()
