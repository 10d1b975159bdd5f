"""Workers are killed while their tasks commit without `atomic`: no committed write is repeated or lost."""

import asyncio
import os
import time
from collections import defaultdict
from functools import partial
from math import inf
from pathlib import Path
from random import Random
from typing import Any

import pytest
from sqlalchemy import URL, MetaData, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

import qstore
from qstore.queues.reasons import COMMITS_STORED
from tests.support.application import SHORT_TEXT, message
from tests.support.databases import for_worker
from tests.support.marks import MYSQL, POSTGRESQL, exhaustive, on_mysql, on_postgresql
from tests.support.processes import Ready
from tests.support.seeds import seed_of
from tests.support.shop import Shop, async_engine, shop_on
from tests.support.systems import KILL, only_unix
from tests.worker.killed_workers import VISIBILITY, ProcessManager, managed

random = Random(seed_of(0))

pytestmark = [pytest.mark.slow, only_unix("SIGKILL")]

COMMITS = ["first", "second", "third"]
REST = "rest"
"""The part that a task leaves to the worker's commit."""

CALLS_FOR_EACH_KILL = 6


class Base(DeclarativeBase):
    pass


class Part(Base):
    __tablename__ = "committed_parts"

    id: Mapped[int] = mapped_column(primary_key=True)
    ref: Mapped[str] = mapped_column(SHORT_TEXT)
    name: Mapped[str] = mapped_column(SHORT_TEXT)


def new_tasks(metadata: MetaData) -> qstore.Tasks:
    return qstore.Tasks(metadata, prefix="parts_")


def write_parts(session: Session, log: str, has_rest: bool, crash: str | None = None) -> None:
    """After each commit, append a line to the file `log`, which outlasts the process.

    `crash`: the place at which the task kills its own process.
    """
    ref = message().ref
    for name in COMMITS:
        session.add(Part(ref=ref, name=name))
        session.flush()
        if crash == f"before {name}" and message().attempt == 1:
            os.kill(os.getpid(), KILL)
        session.commit()
        with Path(log).open("a", encoding="utf-8") as file:
            file.write(f"{ref} {name}\n")
        if crash == f"after {name}":
            os.kill(os.getpid(), KILL)
        time.sleep(random.uniform(0, 0.08))
    if has_rest:
        session.add(Part(ref=ref, name=REST))


async def write_parts_async(session: AsyncSession, log: str, has_rest: bool, crash: str | None = None) -> None:
    await session.run_sync(write_parts, log, has_rest, crash)


def work(concurrency: int, ready: Ready, url: URL, database: str, awaited: bool) -> None:
    """Run calls until the process is killed. A call that has committed nothing never runs out of attempts."""
    tasks = new_tasks(MetaData())
    tasks.task(name="write_parts")(write_parts_async if awaited else write_parts)
    engine: Any = async_engine(url, database) if awaited else create_engine(url)
    sessions: Any = (async_sessionmaker if awaited else sessionmaker)(for_worker(engine))
    worker: Any = tasks.worker(
        sessions, concurrency=concurrency, visibility=VISIBILITY, max_attempts=1000, retry_delay=0
    )
    ready()
    if awaited:
        asyncio.run(worker.run())
    else:
        worker.run()


def work_until_crash(shop: Shop) -> None:
    with managed(shop, 1, partial(work, 1)) as manager:
        [child] = manager.children
        child.process.join(60)
        assert child.process.exitcode == -KILL


def wait_for_ends(shop: Shop, tasks: qstore.Tasks, manager: ProcessManager) -> None:
    """Wait as long as calls end, because a busy machine needs minutes for all."""
    fewest = inf
    while left := tasks.find(shop.engine, state=["queued", "running"]):
        if len(left) < fewest:
            fewest = len(left)
            ends = time.monotonic() + 60
        assert time.monotonic() < ends, f"these calls have not ended: {left}"
        manager.replace_ended()
        time.sleep(0.05)


@pytest.fixture(
    params=[
        "sqlite",
        exhaustive("async sqlite"),
        exhaustive(POSTGRESQL),
        on_postgresql("async postgresql"),
        MYSQL,
        exhaustive(on_mysql("async mysql")),
    ]
)
def killed_shop(request, tmp_path):
    database = request.param.removeprefix("async ")
    with shop_on(database, tmp_path, "localqueue", awaited=database != request.param) as shop:
        yield shop


@pytest.mark.timeout(600)
@pytest.mark.parametrize("kills", [4, exhaustive(80)])
def test_no_committed_write_is_repeated_or_lost_although_workers_are_killed(killed_shop, kills, tmp_path):
    """Each call succeeds, or is dead because its commits are stored."""
    engine, metadata, log = killed_shop.engine, MetaData(), tmp_path / "commits.log"
    tasks = new_tasks(metadata)
    task = tasks.task(write_parts)
    Base.metadata.create_all(engine)
    metadata.create_all(engine)
    all_parts = {}

    def send(*, has_rest, crash=None):
        ref = task.send(engine, str(log), has_rest, crash).ref
        all_parts[ref] = [*COMMITS, REST] if has_rest else COMMITS
        return ref

    crashed = {}
    for crash in ("before first", "after first", "after third"):  # a random kill can miss these places
        crashed[crash] = send(has_rest=True, crash=crash)
        work_until_crash(killed_shop)
    with managed(killed_shop, 2, partial(work, 3)) as manager:
        for _ in range(kills):
            manager.replace_ended()
            for number in range(CALLS_FOR_EACH_KILL):
                send(has_rest=number % 2 == 0)
            manager.disturb(KILL)
        wait_for_ends(killed_shop, tasks, manager)

    stored = defaultdict(list)
    for ref, name in killed_shop.rows("SELECT ref, name FROM committed_parts ORDER BY id"):
        stored[ref].append(name)
    for ref, name in map(str.split, log.read_text(encoding="utf-8").splitlines()):
        assert name in stored[ref], f"the {name} commit of {ref} is lost"
    statuses = {status.ref: status for status in tasks.find(engine)}
    assert statuses.keys() == all_parts.keys()
    for ref, status in statuses.items():
        if status.state == "succeeded":
            assert stored[ref] == all_parts[ref], status
            continue
        assert status.state == "dead", status
        assert (status.error or "").endswith(COMMITS_STORED), status
        assert stored[ref], f"{ref} is dead without a commit: {status}"
        assert stored[ref] == COMMITS[: len(stored[ref])], status
    assert statuses[crashed["before first"]].attempts > 1
    assert stored[crashed["after first"]] == ["first"]
    assert stored[crashed["after third"]] == COMMITS
