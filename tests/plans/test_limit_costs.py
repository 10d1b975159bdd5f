"""Counts the statements of a call in a backlog under a concurrency limit that is reached.

COMMIT counts as a statement. What depends on the machine's speed is left out: the threads that a timer wakes, and on
SQLite the probes of the worker's gaps. So is BEGIN, because a busy worker sends it directly to the driver.
"""

import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, event
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

import qstore
from qstore.worker.store import gaps
from tests.support.conditions import wait_until
from tests.support.databases import empty_database
from tests.support.marks import on_postgresql

pytestmark = pytest.mark.slow


CALLS = 100

AT_ONCE = 2

COUNTED_THREADS = {"postgresql": ("qstore-worker", "Dummy"), "sqlite": ("qstore-worker",)}
"""`Dummy` is the watcher. On PostgreSQL, notifications wake it. On SQLite, it polls each 10 ms."""


def is_in_gap() -> bool:
    """Whether this thread is pausing for other writers. The longer a backlog takes, the more gaps it has."""
    return any(frame.f_globals is vars(gaps) for frame, _ in traceback.walk_stack(None))


@contextmanager
def recording(database: str) -> Iterator[list[str]]:
    """Yield a list that gets the first word of each statement of a worker."""
    statements = []

    def record(statement: str) -> None:
        first_word = statement.split(maxsplit=1)[0]
        is_counted_thread = threading.current_thread().name.startswith(COUNTED_THREADS[database])
        if is_counted_thread and first_word != "BEGIN" and not is_in_gap():
            statements.append(first_word)

    def on_statement(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        record(statement)

    def on_commit(connection: Any) -> None:
        is_autocommit = getattr(connection.connection.dbapi_connection, "autocommit", False) is True
        if not is_autocommit:
            record("COMMIT")

    listeners: dict[str, Any] = {"before_cursor_execute": on_statement, "commit": on_commit}
    for name, listener in listeners.items():
        event.listen(Engine, name, listener)
    try:
        yield statements
    finally:
        for name, listener in listeners.items():
            event.remove(Engine, name, listener)


def statements_of_backlog(engine: Engine, queue: str) -> list[str]:
    """Park a backlog behind two running calls, and return the statements with which a worker then runs all calls."""

    class Base(DeclarativeBase):
        pass

    class Row(Base):
        __tablename__ = "rows"
        id: Mapped[int] = mapped_column(primary_key=True)

    tasks = qstore.Tasks(Base, ordered_queues=["ordered"])
    may_end = threading.Event()
    events = []

    options: dict[str, Any] = {"group": "number"} if queue == "ordered" else {}

    @tasks.task(queue=queue, limit=qstore.Limit(at_once=AT_ONCE), **options)
    def add_row(session: Session, number: int) -> None:
        may_end.wait()
        session.add(Row())

    def count_parked() -> int:
        with engine.connect() as connection:
            return int(connection.exec_driver_sql("SELECT count(*) FROM qstore_activity_parked").scalar_one())

    Base.metadata.create_all(engine)
    add_row.send_many(engine, [{"number": number} for number in range(CALLS)])
    worker = tasks.worker(
        sessionmaker(engine), queues=[queue], concurrency=4, on_event=lambda report: events.append(report.name)
    )
    thread = threading.Thread(target=worker.run)
    with recording(engine.dialect.name) as statements:
        thread.start()
        try:
            wait_until(lambda: count_parked() == CALLS - AT_ONCE)
            statements.clear()
            may_end.set()
            wait_until(lambda: events.count("succeeded") == CALLS)
            return statements.copy()
        finally:
            may_end.set()
            worker.stop()
            thread.join()


@pytest.mark.parametrize(
    ("database", "queue", "most_statements", "most_commits"),
    [
        on_postgresql(pytest.param("postgresql", "default", 16, 2.5)),
        on_postgresql(pytest.param("postgresql", "ordered", 16, 2.5)),
        ("sqlite", "default", 24, 4.6),
        ("sqlite", "ordered", 26, 4.6),
    ],
)
def test_a_call_under_a_limit_that_is_reached_takes_few_statements(
    tmp_path: Path, database: str, queue: str, most_statements: int, most_commits: float
) -> None:
    """On PostgreSQL, the claim, the freeing of the slot and the wake-up are single statements without a COMMIT."""
    with empty_database(database, tmp_path / "app.sqlite") as engine:
        statements = statements_of_backlog(engine, queue)

    assert most_statements / 2 < len(statements) / CALLS <= most_statements
    assert statements.count("COMMIT") / CALLS <= most_commits
