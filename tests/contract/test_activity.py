"""What workers write to the activity store, and the pause and the backlog of a queue."""

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import MetaData, create_engine, event, select, text
from sqlalchemy.orm import Session

from qstore import FormatError, InvalidInput, LocalQueueRepository, QstoreError, migrate, mount
from qstore.activity import Attempt, Pause, Presence, RunningMessage, Total
from tests.contract.activity import Watched
from tests.support import postgres
from tests.support.backends import Backend, backend_of, parameters
from tests.support.marks import POSTGRESQL

FAILURE = Attempt("mail", 7, None, None, 1, "failed", "w", 0.5, "KeyError: 'x'", "Traceback")


def _epoch(stored: datetime | str) -> float:
    time = datetime.fromisoformat(stored) if isinstance(stored, str) else stored
    return time.replace(tzinfo=time.tzinfo or UTC).timestamp()


def test_attempts_and_totals(shared_backend: Backend) -> None:
    watched = Watched(shared_backend)
    activity, now = watched.activity, watched.clock.now
    assert activity.exists()
    attempt = Attempt("q", 2**62, "é", "charge", 3, "dead-lettered", "w", 1.5, "Error: a\nb", "trace\nback")
    odd = replace(FAILURE, kind="a\0\ud800", error="e" * 9000, traceback=f"first{'é' * 20_000}last")
    activity.record(attempt)
    activity.record(odd)
    activity.record_many([attempt, odd])
    activity.record_many([])
    columns = "queue, message_id, group_id, kind, attempt, outcome, worker_id, duration, error, traceback"
    rows = watched.rows(columns, "attempts", "ORDER BY id")
    assert rows[:2] == rows[2:]
    assert rows[0] == ("q", 2**62, "é", "charge", 3, "dead-lettered", "w", 1.5, "Error: a", "trace\nback")
    *_, error, traceback = rows[1]
    assert (rows[1][3], traceback[:6], traceback[-5:]) == (r"a\x00\ud800", "firsté", "élast")
    assert (len(error.encode()) <= 2048, 16_000 < len(traceback.encode()) <= 16_384) == (True, True)
    assert [now - _epoch(at) for (at,) in watched.rows("started_at", "attempts", "ORDER BY id")] == [1.5, 0.5] * 2

    activity.note_backlog("q", 9)
    activity.add_totals([Total("q", "a", 1, 2, 3.0, 2.0), Total("q", None, 1), Total("q", "a", 1, 0, 0.5, 0.5)])
    activity.add_totals([Total("q", "a", 1, 1, 1.0, 1.0)])
    activity.note_backlog("q", 5)
    watched.clock.advance(60)
    activity.add_totals([Total("q", "a", 1, 0, 4.0, 4.0)])
    columns = "minute, kind, succeeded, failed, total_duration, longest_duration, backlog"
    rows = watched.rows(columns, "totals", "ORDER BY minute, kind")
    assert [(_epoch(minute) - now // 60 * 60, *rest) for minute, *rest in rows] == [
        (0, "", 1, 0, 0, 0, 5),
        (0, "a", 3, 3, 4.5, 2.0, None),
        (60, "a", 1, 0, 4.0, 4.0, None),
    ]


def test_only_the_last_worker_of_its_queues_stays_after_it_has_stopped(shared_backend: Backend) -> None:
    watched = Watched(shared_backend)
    activity, now = watched.activity, watched.clock.now
    activity.note_worker(Presence("a", ["q"], 10, "1.0", ["k"], ["nightly"], [RunningMessage("q", 4, "k", 2)]))
    [(started, seen, version, *lists)] = watched.rows(
        "started_at, seen_at, version, queues, kinds, schedules, messages", "workers"
    )
    assert (now - _epoch(started), now - _epoch(seen), version) == (10, 0, "1.0")
    message = {"queue": "q", "id": 4, "kind": "k", "started_at": datetime.fromtimestamp(now - 2, UTC).isoformat()}
    assert list(map(json.loads, lists)) == [["q"], ["k"], ["nightly"], [message]]

    def stopped() -> dict[str, bool]:
        return {id: at is not None for id, at in watched.rows("worker_id, stopped_at", "workers")}

    activity.note_worker(Presence("b", ["q"], 0, "1.0"))
    activity.note_worker(Presence("c", ["other"], 0, "1.0"))
    watched.clock.advance(1)
    activity.note_stopped("b")
    assert stopped() == {"a": False, "c": False}
    activity.note_stopped("a")
    assert stopped() == {"a": True, "c": False}
    assert watched.rows("messages", "workers") == [("[]",)] * 2
    activity.note_worker(Presence("a", ["q"], 0, "1.0"))
    assert stopped() == {"a": False, "c": False}


@pytest.mark.parametrize("store", ["transport", "localqueue"])
def test_pause_and_backlog(shared_backend: Backend, store: str) -> None:
    watched = Watched(shared_backend, store)
    queue, since = watched.queue, datetime.fromtimestamp(watched.clock.now, UTC)
    assert (watched.activity.paused(), queue.resume(), queue.count_ready()) == ({}, False, 0)
    queue.pause()
    watched.clock.advance(5)
    queue.pause("incident")
    queue.pause()
    assert watched.activity.paused() == {store: Pause(store, "incident", since)}

    for group in "abcc":
        watched.send(group)
    assert (queue.count_ready(), queue.count_ready(at_most=3)) == (4, 3)
    queue.nack(watched.take(), delay=60)
    watched.take()
    assert queue.count_ready() == 2
    watched.clock.advance(61)
    assert queue.count_ready() == 4
    assert (queue.resume(), watched.activity.paused()) == (True, {})

    queue.close()
    with pytest.raises(QstoreError, match="is closed"):
        watched.activity.exists()
    with pytest.raises(QstoreError, match="is closed"):
        queue.pause()


def test_the_pause_of_a_file_holds_for_any_name_of_its_queue(tmp_path: Path) -> None:
    with (
        LocalQueueRepository.open(tmp_path, name="mail") as named,
        LocalQueueRepository.open(tmp_path / "mail.localqueue.sqlite") as by_path,
    ):
        by_path.pause("first")
        named.pause("second")
        assert named.activity.paused()["mail"].reason == "second"
        assert list(by_path.activity.paused()) == [by_path.name]
        assert named.resume()
        assert by_path.activity.paused() == {}


@pytest.mark.parametrize("kind", parameters(["session", "async session", "postgres session", "asyncpg session"]))
def test_without_the_store_a_pause_names_the_command(kind: str, tmp_path: Path) -> None:
    with backend_of(kind, tmp_path) as backend:
        queue = backend.localqueue()
        with pytest.raises(FormatError, match="qstore migrate upgrade PLACE --store activity"):
            queue.pause()
        assert queue.resume() is False


@pytest.mark.parametrize("dialect", ["sqlite", POSTGRESQL])
def test_a_record_is_one_statement_in_the_transaction_of_its_queue(dialect: str, tmp_path: Path) -> None:
    url = postgres.emptied_database() if dialect == "postgresql" else None
    engine = create_engine(url.set(drivername="postgresql+psycopg") if url else f"sqlite:///{tmp_path}/app.db")
    stores = mount(MetaData(), prefix="shop_", queues=["mail"])
    queue = stores.localqueue(engine, name="mail")
    try:
        migrate.upgrade(engine, naming=stores.naming.for_queue("mail"), stores=["localqueue"])
        with Session(engine) as session:
            assert not queue.within(session).activity.exists()
            assert session.scalar(text("SELECT 1")) == 1
        migrate.upgrade(engine, naming=stores.naming)
        statements: list[str] = []
        event.listen(engine, "before_cursor_execute", lambda *given: statements.append(given[2].split()[0]))
        with Session(engine) as session:
            joined = queue.within(session)
            joined.send("m")
            statements.clear()
            joined.activity.record(FAILURE)
            assert statements == ["INSERT"]
            joined.pause()
            session.rollback()
            stores.activity(session).record(replace(FAILURE, message_id=8))
            session.commit()
            attempt = session.scalars(select(stores.ActivityAttempt)).one()
            assert (attempt.message_id, abs(_epoch(attempt.started_at) - queue.now()) < 3600) == (8, True)
        assert queue.activity.paused() == {}

        totals = [Total("mail", str(kind), 1) for kind in range(20)]
        with ThreadPoolExecutor(2) as threads:
            list(threads.map(queue.activity.add_totals, [totals, totals[::-1]] * 3))
        with Session(engine) as session:
            assert sum(session.scalars(select(stores.ActivityTotal.succeeded))) == 120
    finally:
        engine.dispose()
        if url:
            postgres.drop(url)


BAD_CALLS: list[tuple[str, Any]] = [
    ("attempt", lambda queue: queue.activity.record({})),
    ("outcome", lambda queue: queue.activity.record_many([FAILURE, replace(FAILURE, outcome="done")])),
    ("duration", lambda queue: queue.activity.record(replace(FAILURE, duration=float("nan")))),
    ("failed", lambda queue: queue.activity.add_totals([Total("q", None, failed=-1)])),
    ("count", lambda queue: queue.activity.note_backlog("q", -1)),
    ("queues", lambda queue: queue.activity.note_worker(Presence("w", "mail", 0, "1"))),
    ("queue", lambda queue: queue.activity.prune("mail")),
    ("history", lambda queue: queue.activity.prune(queue, history=-1)),
    ("reason", lambda queue: queue.pause(None)),
    ("at_most", lambda queue: queue.count_ready(at_most=0)),
]


def test_bad_arguments_are_refused(tmp_path: Path) -> None:
    watched = Watched(backend := Backend(tmp_path))
    for field, call in BAD_CALLS:
        with pytest.raises(InvalidInput, match=f"^{field}"):
            call(watched.queue)
    other = mount(MetaData()).localqueue(create_engine(f"sqlite:///{tmp_path}/other.db"))
    with pytest.raises(InvalidInput, match=r"Use queue\.activity"):
        watched.activity.prune(other)
    assert watched.attempts() == []
    backend.close()
