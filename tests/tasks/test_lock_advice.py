"""An atomic task that changes rows under a lock of the localkv gets a warning, because its commit follows the lock."""

import asyncio
from contextlib import contextmanager

import pytest
from sqlalchemy import event, insert, select, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from qstore import AsyncLocalKvRepository, LocalKvRepository
from qstore.worker.sessions import lock_advice
from tests.support.application import Note

pytestmark = pytest.mark.slow

CHANGES = {
    "pending": lambda session, note: session.add(Note(text=note)),
    "committed": lambda session, note: (session.add(Note(text=note)), session.commit()),
    "core": lambda session, note: session.execute(insert(Note).values(text=note)),
    "text": lambda session, note: session.execute(text("INSERT INTO notes (text) VALUES (:note)"), {"note": note}),
}

on_sqlite = pytest.mark.parametrize("app", ["sqlite"], indirect=True)


@pytest.fixture
def locks(tmp_path):
    with LocalKvRepository.open(tmp_path / "locks.sqlite") as locks:
        yield locks


@pytest.fixture
def warnings(caplog, monkeypatch):
    monkeypatch.setattr(lock_advice, "_warned_tasks", set())
    return lambda: [message for message in caplog.messages if "under the lock" in message]


@on_sqlite
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("runner", ["worker", "drain"])
def test_the_warning_names_the_lock_and_the_remedies_once(app, locks, warnings, change, runner):
    @app.task(name="deposit")
    def deposit(session: Session, note: str) -> None:
        with locks.lock("account:1"):
            CHANGES[change](session, note)

    with app.sessions.begin() as session:
        deposit.send_many(session, [{"note": "a"}, {"note": "b"}])
        if runner == "drain":
            app.tasks.drain(session)
    app.drain()
    assert app.notes() == ["a", "b"]
    [warning] = warnings()
    assert [word for word in ("deposit", "'account:1'", "atomic=False", "Limit") if word not in warning] == []


@on_sqlite
@pytest.mark.parametrize("name", ["after_flush", "do_orm_execute"])
def test_a_listener_of_the_session_can_take_a_lock(app, locks, warnings, name):
    def lock_briefly(*_):
        with locks.lock("cache"):
            pass

    @app.task(max_attempts=1)
    def deposit(session: Session) -> None:
        event.listen(session, name, lock_briefly)
        session.add(Note(text="a"))
        session.execute(select(Note))

    deposit.send(app.engine)
    app.drain()
    assert app.notes() == ["a"]


@on_sqlite
def test_an_async_task_gets_the_warning(app, tmp_path, warnings):
    app.is_async = True

    @app.tasks.task
    async def deposit(session: AsyncSession) -> None:
        async with AsyncLocalKvRepository.open(tmp_path / "locks.sqlite") as locks, locks.lock("account:1"):
            session.add(Note(text="a"))
            await asyncio.sleep(0)

    deposit.send(app.engine)
    assert app.drain() == 1
    assert len(warnings()) == 1


@on_sqlite
def test_correct_uses_of_a_lock_get_no_warning(app, locks, warnings):
    @contextmanager
    def around(_):
        with locks.lock("around the commit"):
            yield

    @app.task()
    def only_reads(session: Session) -> None:
        session.add(Note(text="before"))
        with locks.lock("report"):
            session.execute(select(Note))  # flushes the earlier change
            session.execute(text("SELECT 1"))
        session.add(Note(text="after"))

    @app.task(atomic=False)
    def commits(session: Session) -> None:
        with locks.lock("report"):
            session.add(Note(text="inside"))
            session.commit()

    for task in (only_reads, commits):
        task.send(app.engine)
    assert app.drain(around=around) == 2
    assert warnings() == []


@on_sqlite
def test_the_mutex_of_dogpile_gets_no_warning(app, locks, warnings):
    dogpile = pytest.importorskip("dogpile.cache", reason="the extra test-all contains it")
    region = dogpile.make_region().configure("qstore", arguments={"localkv": locks})

    @app.task()
    def compute(session: Session) -> None:
        region.get_or_create("price", lambda: session.add(Note(text="computed")))

    compute.send(app.engine)
    assert app.drain() == 1
    assert warnings() == []
