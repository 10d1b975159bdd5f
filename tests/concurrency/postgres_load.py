"""Workers that call random operations of one transport on PostgreSQL, and record them."""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from random import Random
from threading import Thread
from typing import Any, NamedTuple, Protocol

from sqlalchemy import URL, Engine, create_engine, make_url
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from qstore import AsyncTransportRepository, Lease, StaleLease, StoreBusy, TransportRepository
from tests.support import postgres
from tests.support.awaiting import EventLoop
from tests.support.backends import MOUNTED
from tests.support.postgres_checks import Note
from tests.support.processes import Ready

HELD = 5
"""The maximum number of leases that a worker has at the same time."""


class Notes(Protocol):
    """Collects the records of a worker."""

    def append(self, note: Note, /) -> object: ...

    def extend(self, notes: Iterable[Note], /) -> object: ...


class Plan(NamedTuple):
    """The settings of the workers."""

    claims: int
    seconds: float = 60
    """The maximum duration."""
    groups: int = 8
    publishing: float = 0.33
    """The share of operations that publish."""
    joining: float = 0
    """The share of operations in a transaction of the caller. Four in ten of these transactions are rolled back."""
    joined: int = 3
    """The maximum number of operations in such a transaction. Transactions with several operations may deadlock."""
    isolation: str | None = None
    """The isolation level of all statements. None is the default of the database."""
    batches: float = 0
    """The share of claims and acks that handle several messages."""
    pause: float = 0
    """The maximum pause between two operations."""
    killed: bool = False
    """Whether the test terminates sessions."""


class Worker:
    """Calls operations in one thread. Several workers may share a repository."""

    def __init__(self, name: str, transport: Any, engine: Engine, plan: Plan, notes: Notes | None = None) -> None:
        self.notes: Any = [] if notes is None else notes
        self.claims = 0
        self._name = name
        self._transport = transport
        self._engine = engine
        self._plan = plan
        self._random = Random(name)
        self._held: list[tuple[Lease[str], float]] = []
        self._published = 0

    def run(self) -> None:
        deadline = time.monotonic() + self._plan.seconds
        try:
            while self.claims < self._plan.claims and time.monotonic() < deadline:
                self._step()
                time.sleep(self._random.random() * self._plan.pause)
        except BaseException as error:
            self.notes.append(Note(f"failed: {error!r}"))
            raise
        finally:
            for lease, got in self._held:
                self._let_go(lease, got)

    def _step(self) -> None:
        random = self._random
        if random.random() < self._plan.joining:
            self._join()
        elif random.random() < self._plan.publishing:
            group, event = self._new()
            seq = self._own(lambda: self._transport.publish(group, event, random.randrange(5)))
            if seq is not None:
                self.notes.append(Note("published", event, group, seq, time.time()))
        elif random.random() < 0.05:
            new = [self._new() for _ in range(random.randrange(1, 5))]
            seqs = self._own(lambda: self._transport.publish_many(new))
            for (group, event), seq in zip(new, seqs or (), strict=False):
                self.notes.append(Note("published", event, group, seq, time.time()))
        elif self._held and random.random() < 0.5 + (len(self._held) >= HELD):
            self._settle(*self._held.pop(random.randrange(len(self._held))))
        else:
            visibility, floor = random.choice((0.02, 0.3, 1.0, 2.0)), random.choice((0, 0, 0, 1, 2, 4))
            if random.random() < self._plan.batches:
                most = random.choice((2, 5, 20))
                leases = self._own(lambda: self._transport.claim_many(self._name, most, visibility, floor)) or []
            else:
                lease = self._own(lambda: self._transport.claim(self._name, visibility, floor))
                leases = [] if lease is None else [lease]
            for lease in leases:
                self.claims += 1
                self._hold(lease)
            if len(leases) > 1 and random.random() < 0.8:
                self._ack_many()

    def _ack_many(self) -> None:
        """Ack all messages in one call. If one of the leases is stale, no message is removed."""
        held, self._held = self._held, []
        for lease, got in held:
            self._let_go(lease, got)
            self.notes.append(Note("acking", lease.event))
        began = time.time()
        try:
            if self._own(lambda: (self._transport.ack_many([lease for lease, _ in held]),)):
                ended = time.time()
                self.notes.extend(
                    Note("acked", lease.event, lease.group_id, lease.seq, began)
                    for lease, _ in held
                    if ended < lease.lock_expiry
                )
        except StaleLease:
            if time.time() < min(lease.lock_expiry for lease, _ in held):
                self.notes.append(Note("stale before it had expired"))

    def _settle(self, lease: Lease[str], got: float) -> None:
        self._let_go(lease, got)
        choice = self._random.random()
        began = time.time()
        try:
            if choice < 0.7:
                self.notes.append(Note("acking", lease.event))
                # If the lease has expired, another worker may have acked the message. Then this ack has no effect and
                # raises no error.
                if self._own(lambda: (self._transport.ack(lease),)) and time.time() < lease.lock_expiry:
                    self.notes.append(Note("acked", lease.event, lease.group_id, lease.seq, began))
            elif choice < 0.8:
                self._own(lambda: self._transport.nack(lease))
            elif choice < 0.9:
                self._own(lambda: self._transport.nack(lease, self._random.choice((0.01, 0.05))))
            elif (extended := self._own(lambda: self._transport.extend(lease, 0.3))) is not None:
                self._hold(extended)
        except StaleLease:
            if time.time() < lease.lock_expiry:
                self.notes.append(Note("stale before it had expired", lease.event, lease.group_id, lease.seq))

    def _join(self) -> None:
        """Call operations in a transaction of the caller.

        If there is a conflict, the caller rolls back and tries again later.
        """
        notes: list[Note] = []
        with suppress(StoreBusy, DBAPIError), Session(self._engine) as session:
            transport = TransportRepository(session, event_type=str, naming=MOUNTED)
            for _ in range(self._random.randrange(self._plan.joined) + 1):
                if self._random.random() < 0.5:
                    group, event = self._new()
                    seq = transport.publish(group, event)
                    notes.append(Note("published", event, group, seq, time.time()))
                elif (lease := transport.claim(self._name, 5.0)) is not None:
                    self.claims += 1
                    transport.ack(lease)
                    self.notes.append(Note("acking", lease.event))
                    notes.append(Note("acked", lease.event, lease.group_id, lease.seq, time.time()))
            if self._random.random() < 0.6:
                session.commit()
                self.notes.extend(notes)

    def _own(self, call: Callable[[], Any]) -> Any:
        """Call an operation in its own transaction.

        Return None if it found nothing, or if its session was terminated.
        """
        try:
            return call()
        except StoreBusy as error:
            self.notes.append(Note(f"surfaced: {error}"))
        except DBAPIError as error:
            if not (self._plan.killed and error.connection_invalidated):
                raise
        return None

    def _new(self) -> tuple[str, str]:
        self._published += 1
        group, event = f"g{self._random.randrange(self._plan.groups)}", f"{self._name} {self._published}"
        self.notes.append(Note("publishing", event, group))
        return group, event

    def _hold(self, lease: Lease[str]) -> None:
        got = time.time()
        self._held.append((lease, got))
        self.notes.append(Note("held", lease.event, lease.group_id, lease.seq, got, lease.lock_expiry))

    def _let_go(self, lease: Lease[str], got: float) -> None:
        until = min(time.time(), lease.lock_expiry)
        self.notes.append(Note("let go", lease.event, lease.group_id, lease.seq, got, until))


def run_workers(ready: Ready, url: str, name: str, threads: int, plan: Plan) -> list[Note]:
    """Run workers on two sync engines and an async one. Return their records."""
    with ExitStack() as stack:
        engines = [create_engine(url, **engine_arguments(plan, "psycopg")) for _ in range(2)]
        for engine in engines:
            stack.callback(engine.dispose)
        transports: list[Any] = [TransportRepository(each, event_type=str, naming=MOUNTED) for each in engines]
        transports.append(stack.enter_context(through_asyncpg(make_url(url), plan)))
        workers = [Worker(f"{name}.{n}", transports[n % 3], engines[n % 2], plan) for n in range(threads)]
        running = [Thread(target=worker.run) for worker in workers]
        ready()
        for thread in running:
            thread.start()
        for thread in running:
            thread.join(100)
        return [note for worker in workers for note in worker.notes]


@contextmanager
def through_asyncpg(url: URL, plan: Plan) -> Iterator[Any]:
    """Open a transport on an async engine. Its methods block until they are done."""
    loop = EventLoop()
    engine = create_async_engine(url.set(drivername="postgresql+asyncpg"), **engine_arguments(plan, "asyncpg"))
    try:
        yield loop.sync(AsyncTransportRepository(engine, event_type=str, naming=MOUNTED))
    finally:
        loop.run(engine.dispose())
        loop.close()


def engine_arguments(plan: Plan, driver: str) -> dict[str, Any]:
    """Set the isolation level for the transactions of the caller, and for statements that commit by themselves."""
    if plan.isolation is None:
        return {}
    level = plan.isolation.lower()
    if driver == "asyncpg":
        connect_args: dict[str, Any] = {"server_settings": {"default_transaction_isolation": level}}
    else:
        connect_args = {"options": f"-c default_transaction_isolation={level.replace(' ', chr(92) + ' ')}"}
    return {"isolation_level": plan.isolation, "connect_args": connect_args}


def end_a_session(url: URL, random: Random) -> bool:
    """Terminate a random session, as a failing server or network does. Return whether there was one."""
    with postgres.connect(url) as connection:
        mine = "datname = current_database() AND pid <> pg_backend_pid() AND backend_type = 'client backend'"
        pids = [pid for (pid,) in connection.execute(f"SELECT pid FROM pg_stat_activity WHERE {mine}".encode())]
        if pids:
            connection.execute("SELECT pg_terminate_backend(%s)", (random.choice(pids),))
    return bool(pids)
