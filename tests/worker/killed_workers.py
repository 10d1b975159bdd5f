"""Workers that are killed in every possible way, and a process manager that starts new ones."""

import asyncio
import logging
import os
import re
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from math import inf
from pathlib import Path
from random import Random
from typing import Any

from sqlalchemy import URL, MetaData, create_engine
from sqlalchemy.ext.asyncio import async_sessionmaker
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from qstore import AsyncWorker, Tasks, Worker, WorkerEvent
from tests.support.conditions import PATIENCE
from tests.support.databases import for_worker
from tests.support.processes import Child, Ready
from tests.support.seeds import seed_of
from tests.support.shop import STORES, Effect, Shop, async_engine, id_of
from tests.support.systems import FREEZE, KILL

random = Random(seed_of(0))

__all__ = ["KILLERS", "KINDS", "ProcessManager", "check"]

VISIBILITY = 1.0
MAX_ATTEMPTS = 7

SIGNALS = (KILL, signal.SIGTERM, signal.SIGINT, FREEZE)

OWN_TRANSACTIONS = ("commit", "commit and fail", "roll back") * 2
KINDS = (
    "quick",
    "quick",
    "quick",
    "quick",
    "quick",
    "slow",
    "slow",
    "exit",
    "fork",
    "memory",
    "block",
    *OWN_TRANSACTIONS,
)
"""What the handlers of healthy messages do. Some of them fail at the first attempt."""

KILLERS = ("killer",)
"""Messages that kill their process at each attempt."""


class Own(DeclarativeBase):
    pass


class Step(Own):
    """A commit of a handler with `atomic=False`."""

    __tablename__ = "steps"

    id: Mapped[int] = mapped_column(primary_key=True)
    message: Mapped[int]
    attempt: Mapped[int]


def handle(session: Session, lease: Any) -> None:
    """Do what the event says, and write an effect."""
    kind, is_first = lease.event.kind, lease.attempt == 1
    if kind == "killer":
        os.kill(os.getpid(), signal.SIGKILL)
    if kind == "slow":
        time.sleep(random.uniform(0, 0.2))
    if kind == "fork" and os.fork() == 0:
        if is_first:
            return  # the child also returns from the handler
        sys.exit(3)
    if kind == "roll back":
        session.add(Effect(message=-1))
        session.flush()
        session.rollback()
    session.add(Effect(message=id_of(lease)))
    session.flush()
    if kind in OWN_TRANSACTIONS:
        session.commit()
        time.sleep(random.uniform(0, 0.02))  # so that some workers are killed after the handler's commit
        session.add(Effect(message=-1))
        session.flush()
        session.rollback()
    if is_first and kind in ("exit", "commit and fail"):
        raise SystemExit(1)
    if is_first and kind == "memory":
        bytearray(1 << 60)
    if is_first and kind == "block":
        time.sleep(3600)


def work(ready: Ready, *place: Any) -> None:
    """Handle messages of all kinds."""
    limits = {"timeout": 0.7, "max_attempts": MAX_ATTEMPTS, "grace": 0.5}
    _run(ready, place, handle, handle_async, concurrency=3, history=3600, options_for=choose_options, **limits)


def choose_options(lease: Any) -> dict[str, Any]:
    options: dict[str, Any] = {}
    if lease.event.kind in OWN_TRANSACTIONS:  # only a handler that commits must choose
        options["atomic"] = True
    if lease.attempt > 3:  # on a busy machine, the waits for SQLite's write lock can exceed the timeout each time
        options["timeout"] = 30
    return options


def handle_with_real_commits(session: Session, lease: Any) -> None:
    """Commit rows that name the attempt, and write the effect last. Their ids show the order of the commits."""
    for _ in range(3):
        session.add(Step(message=id_of(lease), attempt=lease.attempt))
        session.commit()
        time.sleep(random.uniform(0, 0.03))
    if lease.attempt == 1 and lease.event.kind == "commit and fail":
        raise ConnectionError
    session.add(Effect(message=id_of(lease)))


async def handle_with_real_commits_async(session: Any, lease: Any) -> None:
    for _ in range(3):
        session.add(Step(message=id_of(lease), attempt=lease.attempt))
        await session.commit()
        await asyncio.sleep(random.uniform(0, 0.03))
    if lease.attempt == 1 and lease.event.kind == "commit and fail":
        raise ConnectionError
    session.add(Effect(message=id_of(lease)))


def work_with_real_commits(ready: Ready, *place: Any) -> None:
    handlers = handle_with_real_commits, handle_with_real_commits_async
    _run(ready, place, *handlers, concurrency=3, atomic=False, max_attempts=None, grace=0.05, history=3600)


def work_until_deployment(log: Path, ready: Ready, *place: Any) -> None:
    """Handle messages, and log each delivery. The worker also logs which messages it returns when it stops."""
    logging.basicConfig(filename=log, format="%(message)s")

    def log_delivery(event: WorkerEvent) -> None:
        if event.name == "started":
            logging.getLogger(__name__).warning("delivery %d of message %d", event.message.attempt, event.message.seq)

    _run(ready, place, handle, handle_async, concurrency=3, visibility=30, grace=0.05, on_event=log_delivery)


def work_without_session(marks: Path, ready: Ready, url: URL, database: str, awaited: bool) -> None:
    """Run quick tasks, which are acked in batches. Each appends its number to a file."""
    tasks, file = marking_tasks(), os.open(marks, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    @tasks.task
    def mark(number: int) -> None:
        time.sleep(0.002)
        os.write(file, b"%d\n" % number)

    engine: Any = async_engine(url, database) if awaited else create_engine(url)
    sessions: Any = (async_sessionmaker if awaited else sessionmaker)(for_worker(engine))
    _run_until_signal(ready, tasks.worker(sessions, concurrency=3, visibility=VISIBILITY, max_attempts=None), engine)


def marking_tasks() -> Tasks:
    return Tasks(MetaData(), prefix="marks_")


def work_beside(ready: Ready, *place: Any) -> None:
    """Handle four messages at a time. One of them ends the process."""
    _run(ready, place, handle_beside, handle_beside_async, concurrency=4, max_attempts=2)


def _run(ready: Ready, place: tuple[URL, str, bool], handler: Any, async_handler: Any, **arguments: Any) -> None:
    """Run a worker until a signal ends it."""
    url, database, awaited = place
    defaults: dict[str, Any] = {"visibility": VISIBILITY, "retry_delay": lambda _attempt: 0.01}
    arguments = defaults | arguments
    if awaited:
        engine: Any = async_engine(url, database)
        session: Any = async_sessionmaker(for_worker(engine))
        worker: Any = AsyncWorker(STORES.transport(engine), async_handler, session=session, **arguments)
    else:
        engine = create_engine(url)
        worker = Worker(STORES.transport(engine), handler, session=sessionmaker(for_worker(engine)), **arguments)
    _run_until_signal(ready, worker, engine)


def _run_until_signal(ready: Ready, worker: Any, engine: Any) -> None:
    for number in (signal.SIGTERM, signal.SIGINT):  # the signal can come before the worker runs
        signal.signal(number, lambda *_: worker.stop())
    ready()
    if isinstance(worker, AsyncWorker):
        asyncio.run(_run_async(worker, engine))
    else:
        worker.run()
        os._exit(0)  # threads whose handlers block


async def handle_async(session: Any, lease: Any) -> None:
    """Do the same in an async worker."""
    if lease.event.kind == "block" and lease.attempt == 1:
        await asyncio.sleep(3600)
    await session.run_sync(handle, lease)


_running: set[int] = set()
"""The healthy messages that this process has begun to handle."""


def crash_beside_others(lease: Any) -> None:
    """End the process, for the first time while it handles three healthy messages. These are slow."""
    if lease.event.kind == "killer":
        while lease.attempt == 1 and len(_running) < 3:
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGKILL)
    _running.add(lease.seq)
    time.sleep(3600 if lease.attempt == 1 and lease.event.kind == "slow" else 0.2)


def handle_beside(session: Session, lease: Any) -> None:
    crash_beside_others(lease)
    session.add(Effect(message=lease.seq))


async def handle_beside_async(session: Any, lease: Any) -> None:
    await asyncio.to_thread(crash_beside_others, lease)
    session.add(Effect(message=lease.seq))


async def _run_async(worker: AsyncWorker, engine: Any) -> None:
    await worker.run()
    await engine.dispose()


class ProcessManager:
    """Keeps some workers running."""

    def __init__(self, shop: Shop, count: int, worker: Callable[..., None]) -> None:
        self._arguments = worker, shop.engine.url, shop.database, shop.awaited
        self.children = [self._start() for _ in range(count)]

    def _start(self) -> Child:
        child = Child(*self._arguments)
        child.wait_until_ready()
        child.go()
        return child

    def disturb(self, number: signal.Signals) -> None:
        """Send a signal to a running worker, and wait until it has ended. SIGSTOP stops it beyond its leases."""
        self.replace_ended()
        time.sleep(random.uniform(0, 0.1))
        child = random.choice(self.children)
        for _ in range(random.choice((1, 1, 1, 2))):  # the second signal ends a worker at once
            child.signal(number)
        if number == signal.SIGSTOP:
            time.sleep(VISIBILITY * 1.2)
            child.signal(signal.SIGCONT)
        else:
            child.process.join(30)
            assert not child.process.is_alive()

    def replace_ended(self) -> None:
        for child in [child for child in self.children if not child.process.is_alive()]:
            self.children.remove(child)
            child.close()
            self.children.append(self._start())

    def stop(self) -> None:
        """Stop all workers in an orderly way."""
        self.replace_ended()
        for child in self.children:
            child.signal(signal.SIGTERM)
        for child in self.children:
            child.process.join(30)
            assert child.process.exitcode == 0

    def close(self) -> None:
        for child in self.children:
            child.close()


@contextmanager
def managed(shop: Shop, count: int, worker: Callable[..., None] = work) -> Iterator[ProcessManager]:
    """Run workers, and stop them at the end."""
    manager = ProcessManager(shop, count, worker)
    try:
        yield manager
    finally:
        manager.close()


def wait_until_empty(shop: Shop, manager: ProcessManager) -> None:
    """Wait as long as messages end, however slowly, and keep the workers running."""
    fewest = inf
    while left := shop.waiting():
        if left < fewest:
            fewest = left
            deadline = time.monotonic() + PATIENCE
        assert time.monotonic() < deadline, f"the workers finished no message in {PATIENCE} seconds; {left} are left"
        manager.replace_ended()
        time.sleep(0.05)


def check(shop: Shop, kinds: dict[int, str], *, signals: int = 0) -> None:
    """Check that each message has had its effect once, and that the killers are dead letters.

    A healthy message can also be one, if `signals` signals were enough to end its worker at each attempt.
    """
    effects, dead = shop.effects(), {seq for (seq,) in shop.rows("SELECT seq FROM qstore_transport_dead_letters")}
    killers = {seq for seq, kind in kinds.items() if kind in KILLERS}
    assert sorted([*effects, *dead]) == sorted(kinds)
    assert dead == killers or (dead > killers and signals >= MAX_ATTEMPTS)
    letters = shop.dead_letters()
    assert all(attempts >= MAX_ATTEMPTS and "crashes" in reason for attempts, reason in letters)


def check_attempts(shop: Shop) -> None:
    """Check that each success and each dead letter has one row, and that the activity store has failed no message."""
    rows = shop.rows("SELECT message_id, outcome, error FROM qstore_activity_attempts ORDER BY message_id")
    dead = shop.rows("SELECT seq FROM qstore_transport_dead_letters ORDER BY seq")
    assert [id for id, outcome, _ in rows if outcome == "succeeded"] == shop.effects()
    assert [(id,) for id, outcome, _ in rows if outcome == "dead-lettered"] == dead
    assert not [error for _, _, error in rows if re.search("activity|NotRecorded", error or "")]


def check_deliveries(log: Path, messages: Iterable[int]) -> None:
    """Check that each message was delivered once, and once more each time that a stopping worker returned it."""
    text = log.read_text()
    returned = Counter(re.findall(r"^message (\d+) .* did not end within the grace period", text, re.MULTILINE))
    delivered = Counter(re.findall(r"^delivery (\d+) of message (\d+)$", text, re.MULTILINE))
    allowed = Counter((str(1 + times), str(seq)) for seq in messages for times in range(1 + returned[str(seq)]))
    repeated = delivered - allowed
    assert not repeated, f"{len(repeated)} deliveries of messages that no worker had returned: {repeated}"
