"""Limits, `after=` and steps together, in three worker processes that are killed, frozen and stopped.

The seed decides the calls and the signals to the processes.
"""

import random
import signal
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, closing
from typing import Any

import pytest
from sqlalchemy import JSON, Double, MetaData, create_engine, event, inspect, select, text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from qstore import Limit, Tasks, steps
from qstore.tasks.running import waking
from tests.support.application import SHORT_TEXT
from tests.support.databases import empty_database, for_worker
from tests.support.marks import MYSQL, POSTGRESQL
from tests.support.processes import Child
from tests.support.seeds import seed_of
from tests.support.systems import FREEZE, KILL, only_unix

pytestmark = [pytest.mark.slow, only_unix("SIGSTOP")]

SEEDS = [seed_of(1)]
LEASE = 1.0
AT_ONCE, RATE, PERIOD = 2, 6, 0.5
DISTURBANCES = (KILL, FREEZE, signal.SIGTERM) * 2
CALLS_IN_A_ROUND = 10
PARTS = ("first", "second", "third", "last")


class Base(DeclarativeBase):
    pass


class Row(Base):
    """Each commit checks the lease. So the run of a row has held its lease from `began` until `written`."""

    __tablename__ = "app_rows"

    id: Mapped[int] = mapped_column(primary_key=True)
    number: Mapped[int]
    part: Mapped[str] = mapped_column(SHORT_TEXT)
    account: Mapped[int]
    began: Mapped[float] = mapped_column(Double)
    written: Mapped[float] = mapped_column(Double)
    seen: Mapped[list[Any] | None] = mapped_column(JSON)
    """What the earlier steps have returned."""
    starts: Mapped[list[Any] | None] = mapped_column(JSON)
    """The starts under the limit, with the store's time. A frozen process would note its own time too late."""


def application(early):
    """Return the registry, and a task for each queue. `early`: a file for the calls that have started too early."""
    tasks = Tasks(MetaData(), queues=["default"], ordered_queues=["orders"])
    limit = Limit(at_once=AT_ONCE, rate=RATE, period=PERIOD, by="account", name="shared")

    def process(session: Session, number: int, account: int, pause: float, behind: list[int]) -> None:
        began = time.monotonic()
        if set(behind) - set(session.scalars(select(Row.number).where(Row.part == "last"))):
            with early.open("a") as file:
                print(number, file=file)

        def write(part: str, seen: list[Any] | None = None) -> int:
            time.sleep(pause)
            # A call that goes on after its sleep has the time 0, because it is no start for the rate.
            starts = session.execute(
                text("SELECT s.key, token, started_at FROM qstore_activity_starts s WHERE started_at > 0")
            )
            times = {
                "began": began,
                "written": time.monotonic(),
                "starts": [[str(key), str(token), at] for key, token, at in starts],
            }
            session.add(row := Row(number=number, part=part, account=account, seen=seen, **times))
            session.flush()
            return row.id

        first = steps.run("first", write, "first")
        if number % 2:
            steps.sleep("rest", 0.2)
        second = steps.run("second", write, "second")
        answer = steps.wait("answer", f"go:{number}", 3600) if number % 3 == 0 else number
        third = steps.run("third", write, "third")
        write("last", [first, second, third, answer])

    options: Any = {"atomic": False, "limit": limit}
    plain = tasks.task(name="plain", **options)(process)
    return tasks, plain, tasks.task(name="ordered", queue="orders", group="account", **options)(process)


def work(ready, url, early):
    waking.SWEEP_INTERVAL = 1.0
    options = {"visibility": LEASE, "max_attempts": None, "retry_delay": lambda _: 0.01, "grace": 0.5}
    worker = application(early)[0].worker(sessionmaker(for_worker(create_engine(url))), concurrency=3, **options)
    signal.signal(signal.SIGTERM, lambda *_: worker.stop())
    ready()
    worker.run()


def left_behind(engine):
    endings = ("_messages", "_dead_letters", "_parked", "_starts", "_steps")
    tables = [name for name in inspect(engine).get_table_names() if name.endswith(endings)]
    assert len(tables) == 7, tables
    with engine.connect() as connection:
        counts = {name: connection.scalar(text(f"SELECT count(*) FROM {name}")) for name in tables}
    return {name: count for name, count in counts.items() if count}


def disturb(engine, chance, early):
    """Send calls and disturb the workers in turns, and wait until nothing is left. Returns the number of calls."""
    tasks, plain, ordered = application(early)
    tasks.stores.naming.metadata.create_all(engine)
    calls, unsignalled = [], []

    def send_round(session):
        for number in range(len(calls), len(calls) + CALLS_IN_A_ROUND):
            task, behind = chance.choice((plain, plain, ordered)), []
            if task is plain and chance.random() < 0.4:
                behind = chance.sample(range(number), min(number, 3))
                task = plain.options(after=[calls[each] for each in behind])
            calls.append(task.send(session, number, chance.randrange(2), chance.uniform(0, 0.06), behind))
            unsignalled.append(number)

    def send_signals(session, count):
        chance.shuffle(unsignalled)
        for number in [unsignalled.pop() for _ in range(count)]:
            tasks.signal(session, f"go:{number}", number)

    with ExitStack() as stack:

        def start():
            child = stack.enter_context(closing(Child(work, engine.url, early)))
            child.wait_until_ready()
            child.go()
            return child

        workers = [start() for _ in range(3)]
        for disturbance in chance.sample(DISTURBANCES, len(DISTURBANCES)):
            with Session(engine) as session, session.begin():
                send_round(session)
                send_signals(session, CALLS_IN_A_ROUND - 2)
            time.sleep(chance.uniform(0.2, 0.6))
            victim = workers[index := chance.randrange(3)]
            victim.signal(disturbance)
            if disturbance == signal.SIGSTOP:
                time.sleep(LEASE * 1.5)
                victim.signal(signal.SIGCONT)
            else:
                victim.process.join(30)
                assert victim.process.exitcode == (0 if disturbance == signal.SIGTERM else -signal.SIGKILL)
                workers[index] = start()
        send_signals(engine, len(unsignalled))
        ends = time.monotonic() + 90
        while left := left_behind(engine):
            assert time.monotonic() < ends, left
            time.sleep(0.2)
        assert all(each.process.is_alive() for each in workers)
    return len(calls)


@pytest.mark.exhaustive_if(database="mysql")  # there, CI runs `task_stress.py`
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("database", ["sqlite", POSTGRESQL, MYSQL])
def test_limits_after_and_steps_hold_although_workers_are_killed_frozen_and_stopped(database, seed, tmp_path):
    (early := tmp_path / "early").touch()
    with empty_database(database, tmp_path / "app.sqlite") as engine:
        if database == "sqlite":  # nine threads sleep with the write lock, and SQLite does not queue its writers
            event.listen(engine, "connect", lambda driver, _: driver.execute("PRAGMA busy_timeout = 90000").close())
        Base.metadata.create_all(engine)
        count = disturb(engine, random.Random(seed), early)
        with Session(engine) as session:
            rows = session.scalars(select(Row).order_by(Row.written)).all()

    assert Counter((row.number, row.part) for row in rows) == {(n, part): 1 for n in range(count) for part in PARTS}
    for number in range(count):
        *kept, last = (row for row in rows if row.number == number)
        assert last.seen == [*(row.id for row in kept), number]

    assert early.read_text() == ""

    runs = {(row.account, row.began): row.written for row in rows}
    for account, moment in runs:
        assert sum(of == account and began <= moment <= until for (of, began), until in runs.items()) <= AT_ONCE

    starts = defaultdict(dict)
    for key, token, started_at in (each for row in rows for each in row.starts or ()):
        starts[key][token] = started_at
    assert len(starts) == 2
    for times in (sorted(each.values()) for each in starts.values()):
        assert min(later - first for first, later in zip(times, times[RATE:], strict=False)) >= PERIOD - 0.001
