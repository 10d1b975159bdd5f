"""An application with one task for each scenario, and the ending that each call must have despite an outage."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

from sqlalchemy import Engine, String, insert, inspect, select
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

import qstore
from qstore import steps
from qstore.queues.reasons import COMMITS_STORED
from tests.outages.faults import Faults
from tests.outages.statements import OWN_TABLE, Kind, Outage, Plan, own_sql, part
from tests.support.backends import ManualClock
from tests.support.databases import empty_database
from tests.support.server_clocks import following

LEASE = 600
"""So long that no lease is renewed or expires, unless the test moves the clock."""
MOST_DRAINS = 10
FOR_EVER = 10**7
PRICE = 7
UNFINISHED = ("queued", "running")


class BankDown(Exception):
    """The exception that the tasks list in `retry_on`. It is never raised."""


class PaymentFailed(Exception):
    """An error that the application raises `from` that of the database."""


@dataclass
class Ending:
    """The final state and the effects of a call."""

    state: str
    rows: list[str]
    has_undone: bool = False
    has_fallen_back: bool = False
    has_stored_commits: bool = False
    """Whether the call is dead with the reason that a retry would repeat its commits."""
    key: bytes | None = None
    topic: list[int] = field(default_factory=list)
    error: str | None = field(default=None, compare=False)


def rows_of(*names: str) -> list[str]:
    """Return the rows that `Application.write` leaves if it takes effect once for each name."""
    return sorted([*names, *(f"{name}, flushed" for name in names)])


ENDINGS = {
    "atomic": Ending("succeeded", rows_of("order")),
    "sending": Ending("succeeded", rows_of("order")),
    "committing": Ending("succeeded", rows_of("order")),
    "committing_twice": Ending("succeeded", rows_of("order", "invoice", "end")),
    "ending_with_commit": Ending("succeeded", rows_of("order")),
    "stores": Ending("succeeded", rows_of("order"), key=b"x", topic=[PRICE]),
    "workflow": Ending("succeeded", rows_of("flight", "card", "hotel", "end")),
    "defaults": Ending("succeeded", rows_of("flight", "card")),
    "wrapping": Ending("succeeded", rows_of("card")),
    "undoing": Ending("dead", rows_of("undo"), has_undone=True),
}
"""By scenario, without an outage."""

EARLIER_COMMITS: dict[str, dict[str, list[str]]] = {
    "committing": {"order": [], "send": ["order"], "read": ["order"], "worker": ["order"]},
    "committing_twice": {
        "order": [],
        "invoice": ["order"],
        "end": ["order", "invoice"],
        "worker": ["order", "invoice"],
    },
    "ending_with_commit": {"order": []},
}
"""The scenarios that commit without `atomic`. For each part that an outage can end, the parts that have committed."""

ASYNC_SCENARIOS = ("atomic", "sending", "committing_twice", "ending_with_commit", "workflow", "defaults")


def possible_endings(scenario: str, outage: Outage) -> list[Ending]:
    """An outage changes nothing, unless it follows a committed write. Then the call is dead, and keeps its commits."""
    part_name = outage.place.part
    committed = EARLIER_COMMITS.get(scenario, {}).get(part_name)
    if committed is None:
        return [ENDINGS[scenario]]
    if outage.kind is Kind.UNANSWERED_COMMIT:
        if part_name == "worker":
            return [ENDINGS[scenario]]
        committed = [*committed, part_name]
    if not committed:
        return [ENDINGS[scenario]]
    dead = Ending("dead", rows_of(*committed), has_stored_commits=True)
    if part_name == "worker":  # only some of its statements belong to the task's last transaction
        return [ENDINGS[scenario], dead]
    if outage.kind is Kind.LOCK_TIMEOUT and not outage.place.is_own:  # qstore asks for SQLite's write lock again
        return [ENDINGS[scenario], dead]
    return [dead]


@dataclass
class Database:
    """A database that several tests use in turn, because creating the tables takes longer than a call."""

    engine: Engine
    """For the tests' own sends and checks, which meet no outage."""
    clock: ManualClock
    numbers: Iterator[int] = field(default_factory=count)
    """Each call has a number, which keeps its rows, its key and its topic apart from those of other calls."""


@contextmanager
def new_database(dialect: str, directory: Path) -> Iterator[Database]:
    clock = ManualClock()
    with ExitStack() as stack:
        engine = stack.enter_context(empty_database(dialect, directory / "app.sqlite"))
        if dialect != "sqlite":
            stack.enter_context(following(engine.url, clock))
        yield Database(engine, clock)


class Application(ABC):
    """The common parts of the sync and the async application."""

    def __init__(self, database: Database, faults: Faults) -> None:
        class Base(DeclarativeBase):
            pass

        class Row(Base):
            __tablename__ = OWN_TABLE
            id: Mapped[int] = mapped_column(primary_key=True)
            number: Mapped[int] = mapped_column(index=True)
            name: Mapped[str] = mapped_column(String(40))

        self.engine = database.engine
        self.clock = database.clock
        self.faults = faults
        self.metadata = Base.metadata
        host_clock = self.clock if self.engine.name == "sqlite" else None
        self.tasks = qstore.Tasks(Base, clock=host_clock, defaults={"keep_result": FOR_EVER})
        self.scenarios: dict[str, Any] = {}
        self._row = Row
        self._numbers = database.numbers
        self._undone: set[int] = set()
        self._fallen_back: set[int] = set()

    def run(self, scenario: str, plan: Plan) -> Ending:
        """Send a call, and let workers run until it has ended."""
        number = next(self._numbers)
        call = self.scenarios[scenario].send(self.engine, number)
        with self.faults.following(plan):
            status = self._work_until_ended(call, plan)
        ending = self._ending(number, status)
        if status.state in UNFINISHED:  # it would disturb the next call
            self.tasks.cancel(self.engine, call)
        return ending

    @abstractmethod
    def drain(self) -> None:
        """Let a new worker drain the queue, on an engine whose statements can fail."""

    def worker(self, sessions: Any) -> Any:
        return self.tasks.worker(sessions, retry_delay=0, visibility=LEASE, handle_signals=False)

    def write(self, session: Session, number: int, name: str) -> int:
        """Read, write, and leave a further write to the next flush."""
        self.read(session, number)
        session.execute(insert(self._row).values(number=number, name=name))
        session.add(self._row(number=number, name=f"{name}, flushed"))
        return number

    def read(self, session: Session, number: int) -> list[str]:
        with own_sql():
            return sorted(session.scalars(select(self._row.name).where(self._row.number == number)))

    def note_undo(self, number: int) -> None:
        self._undone.add(number)

    def note_fallback(self, number: int) -> None:
        self._fallen_back.add(number)

    def _work_until_ended(self, call: qstore.Sent, plan: Plan) -> qstore.CallStatus:
        drains = 0
        while True:
            self._drain_despite_outage(plan)
            drains += 1
            status = self.tasks.status(self.engine, call)
            assert status is not None
            if status.state not in UNFINISHED or drains == MOST_DRAINS:
                return status
            self.clock.advance(LEASE + 1)  # this also ends each sleep and backoff

    def _drain_despite_outage(self, plan: Plan) -> None:
        """`drain` may raise an outage that the worker's own statements meet."""
        had_failed = plan.failed_statement is not None
        try:
            self.drain()
        except Exception:
            if had_failed or plan.failed_statement is None:
                raise

    def _ending(self, number: int, status: qstore.CallStatus) -> Ending:
        with Session(self.engine) as session:
            rows = self.read(session, number)
        kv = self.tasks.stores.localkv(self.engine)
        entries = kv.topic(f"news {number}", int).subscribe(after=0, wait=0)
        return Ending(
            status.state,
            rows,
            has_undone=number in self._undone,
            has_fallen_back=number in self._fallen_back,
            has_stored_commits=status.state == "dead" and (status.error or "").endswith(COMMITS_STORED),
            key=kv.get(f"key {number}"),
            topic=[entry.value for entry in entries],
            error=status.error,
        )


class SyncApplication(Application):
    def __init__(self, database: Database, faults: Faults, stack: ExitStack) -> None:
        super().__init__(database, faults)
        failing_engine = faults.engine(self.engine.url)
        stack.callback(failing_engine.dispose)
        self._sessions = sessionmaker(failing_engine)
        self._kv = self.tasks.stores.localkv(failing_engine)
        stack.callback(self._kv.close)
        self._caches = self._open_caches(stack)
        stack.callback(self._caches.close)
        self._define_tasks()
        self._define_workflows()

    def drain(self) -> None:
        self.worker(self._sessions).drain()

    def _open_caches(self, stack: ExitStack) -> qstore.LocalKvRepository:
        """A cache commits by itself. So on SQLite, it needs another file than the task's transaction."""
        url = self.engine.url
        if self.engine.name == "sqlite":
            url = url.set(database=f"{url.database}-caches")
        engine = self.faults.engine(url)
        stack.callback(engine.dispose)
        if url != self.engine.url:
            self.metadata.create_all(engine)
        return self.tasks.stores.localkv(engine)

    def _define_tasks(self) -> None:
        @self.tasks.task(name="child")
        def child() -> None:
            pass

        @self.tasks.task(name="atomic", retry_on=BankDown)
        def atomic(session: Session, number: int) -> None:
            with part("order"):
                self.write(session, number, "order")

        @self.tasks.task(name="sending", retry_on=BankDown)
        def sending(session: Session, number: int) -> None:
            with part("send"):
                child.send(session)
            with part("order"):
                self.write(session, number, "order")

        @self.tasks.task(name="committing")
        def committing(session: Session, number: int) -> None:
            with part("order"):
                self.write(session, number, "order")
                session.commit()
            with part("send"):
                child.send(session)
            with part("read"):
                self.read(session, number)

        @self.tasks.task(name="committing_twice")
        def committing_twice(session: Session, number: int) -> None:
            for name in ("order", "invoice"):
                with part(name):
                    self.write(session, number, name)
                    session.commit()
            with part("end"):
                self.write(session, number, "end")

        @self.tasks.task(name="ending_with_commit")
        def ending_with_commit(session: Session, number: int) -> None:
            """The call is complete after its commit, so an outage of its ack must not make it dead."""
            with part("order"):
                self.write(session, number, "order")
                session.commit()

        @self.tasks.task(name="stores", retry_on=BankDown)
        def stores(session: Session, number: int) -> None:
            with part("cache"):
                prices = self._caches.cache("prices", int, ttl=FOR_EVER)
                price = prices.get_or_compute(str(number), lambda: PRICE, wait=0.01)
            with part("key"):
                kv = self._kv.within(session)
                kv.put(f"key {number}", (kv.get(f"key {number}") or b"") + b"x")
            news = self._kv.topic(f"news {number}", int, ttl=FOR_EVER)
            news.within(session).publish(price)  # its statements run with the worker's commit
            with part("order"):
                self.write(session, number, "order")

        self._child = child
        self.scenarios.update(atomic=atomic, sending=sending, committing=committing, stores=stores)
        self.scenarios.update(committing_twice=committing_twice, ending_with_commit=ending_with_commit)

    def _define_workflows(self) -> None:
        def undo(number: int) -> None:
            self.note_undo(number)
            with part("undo"):
                self.write(qstore.current_session(), number, "undo")

        def send_child(session: Session) -> qstore.Sent:
            with part("send"):
                return self._child.send(session)

        def pay(session: Session, number: int) -> None:
            try:
                self.write(session, number, "card")
            except SQLAlchemyError as error:
                raise PaymentFailed from error

        def refuse() -> None:
            raise qstore.Reject("no room")

        @self.tasks.task(name="workflow", atomic=False, retry_on=BankDown, limit=qstore.Limit(at_once=2))
        def workflow(session: Session, number: int) -> None:
            with part("flight"):
                steps.options(undo=undo).run("flight", self.write, session, number, "flight")
            with part("card"):
                try:
                    steps.options(max_attempts=2).run("card", self.write, session, number, "card")
                except Exception:  # noqa: BLE001  as applications do
                    steps.run("invoice", self.note_fallback, number)
            with part("sleep"):
                steps.sleep("rest", 60)
            with part("wait"):
                steps.wait_for("child ended", steps.run("child", send_child, session))
            with part("hotel"):
                self.read(session, number)
                steps.run("hotel", self.write, session, number, "hotel")
            with part("end"):
                self.write(session, number, "end")

        @self.tasks.task(name="defaults", atomic=False)
        def defaults(session: Session, number: int) -> None:
            """A workflow without any option for retries."""
            with part("flight"):
                steps.options(undo=undo).run("flight", self.write, session, number, "flight")
            with part("card"):
                try:
                    steps.run("card", self.write, session, number, "card")
                    steps.run("receipt", lambda: None)  # its checkpoint has a transaction of its own
                    steps.run("child", send_child, session)
                except Exception:  # noqa: BLE001  as applications do
                    steps.run("invoice", self.note_fallback, number)

        @self.tasks.task(name="wrapping", atomic=False, retry_on=BankDown)
        def wrapping(session: Session, number: int) -> None:
            with part("flight"):
                steps.options(undo=undo).run("flight", lambda: number)
            with part("card"):
                steps.run("card", pay, session, number)

        @self.tasks.task(name="undoing", atomic=False, retry_on=BankDown)
        def undoing(number: int) -> None:
            """A workflow that really fails. Its undo must take effect once."""
            with part("flight"):
                steps.options(undo=undo).run("flight", lambda: number)
            with part("hotel"):
                steps.run("hotel", refuse)

        self.scenarios.update(workflow=workflow, defaults=defaults, wrapping=wrapping, undoing=undoing)


class AsyncApplication(Application):
    def __init__(self, database: Database, faults: Faults, stack: ExitStack) -> None:
        super().__init__(database, faults)
        self._runner = stack.enter_context(asyncio.Runner())
        failing_engine = faults.async_engine(self.engine.url)
        stack.callback(lambda: self._runner.run(failing_engine.dispose()))
        self._sessions = async_sessionmaker(failing_engine, expire_on_commit=False)
        self._define_tasks()

    def drain(self) -> None:
        self._runner.run(self.worker(self._sessions).drain())

    def _define_tasks(self) -> None:
        async def write(session: AsyncSession, number: int, name: str) -> int:
            return await session.run_sync(self.write, number, name)

        async def send_child(session: AsyncSession) -> qstore.Sent:
            with part("send"):
                return await child.send(session)

        async def fall_back(number: int) -> None:
            self.note_fallback(number)

        @self.tasks.task(name="child")
        async def child() -> None:
            pass

        @self.tasks.task(name="atomic", retry_on=BankDown)
        async def atomic(session: AsyncSession, number: int) -> None:
            with part("order"):
                await write(session, number, "order")

        @self.tasks.task(name="sending", retry_on=BankDown)
        async def sending(session: AsyncSession, number: int) -> None:
            await send_child(session)
            with part("order"):
                await write(session, number, "order")

        @self.tasks.task(name="committing_twice")
        async def committing_twice(session: AsyncSession, number: int) -> None:
            for name in ("order", "invoice"):
                with part(name):
                    await write(session, number, name)
                    await session.commit()
            with part("end"):
                await write(session, number, "end")

        @self.tasks.task(name="ending_with_commit")
        async def ending_with_commit(session: AsyncSession, number: int) -> None:
            with part("order"):
                await write(session, number, "order")
                await session.commit()

        @self.tasks.task(name="workflow", atomic=False, retry_on=BankDown, limit=qstore.Limit(at_once=2))
        async def workflow(session: AsyncSession, number: int) -> None:
            with part("flight"):
                await steps.options(undo=self.note_undo).run_async("flight", write, session, number, "flight")
            with part("card"):
                try:
                    await steps.options(max_attempts=2).run_async("card", write, session, number, "card")
                except Exception:  # noqa: BLE001  as applications do
                    await steps.run_async("invoice", fall_back, number)
            with part("sleep"):
                await steps.sleep_async("rest", 60)
            with part("wait"):
                await steps.wait_for_async("child ended", await steps.run_async("child", send_child, session))
            with part("hotel"):
                await session.run_sync(self.read, number)
                await steps.run_async("hotel", write, session, number, "hotel")
            with part("end"):
                await write(session, number, "end")

        @self.tasks.task(name="defaults", atomic=False)
        async def defaults(session: AsyncSession, number: int) -> None:
            with part("flight"):
                await steps.options(undo=self.note_undo).run_async("flight", write, session, number, "flight")
            with part("card"):
                try:
                    await steps.run_async("card", write, session, number, "card")
                    await steps.run_async("receipt", asyncio.sleep, 0)
                    await steps.run_async("child", send_child, session)
                except Exception:  # noqa: BLE001  as applications do
                    await steps.run_async("invoice", fall_back, number)

        self.scenarios.update(atomic=atomic, sending=sending, workflow=workflow, defaults=defaults)
        self.scenarios.update(committing_twice=committing_twice, ending_with_commit=ending_with_commit)


@contextmanager
def application(database: Database, directory: Path, *, is_async: bool) -> Iterator[Application]:
    """Create the application with new engines for its workers."""
    create = AsyncApplication if is_async else SyncApplication
    with ExitStack() as stack:
        app = create(database, Faults(database.engine.url, directory), stack)
        if not inspect(database.engine).has_table(OWN_TABLE):
            app.metadata.create_all(database.engine)
        yield app
