"""What the activity store keeps about calls, with and without the revision `activity.v1.1`."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, MetaData, create_engine, event, select, text
from sqlalchemy.orm import Session

from qstore import FormatError, InvalidInput, LocalQueueRepository, migrate, mount, open_engine
from qstore.activity import Attempt, EndedCall, revision
from qstore.common.clock import utc
from qstore.mounting import MountedStores
from tests.contract.activity import Watched
from tests.support.backends import Backend
from tests.support.situations import disposed

SENT_AT = 1_700_000_000.25
DATA = '{"text": "é\\u0000", "long": "%s"}' % ("x" * 5000)
ATTEMPT = Attempt("mails", 1, None, "send", 1, "succeeded", "w", 0.5, data=DATA, sent_at=SENT_AT)
CALL = EndedCall("mails", 1, "send", "g", "cancelled", DATA, 2, SENT_AT, keep=60, was_running=True)


def epoch(stored: Any) -> float | None:
    return stored and utc(stored).timestamp()


def statements_of(engine: Engine) -> list[str]:
    statements: list[str] = []
    event.listen(engine, "before_cursor_execute", lambda *it: statements.append(it[2]))
    return statements


@pytest.fixture
def stores(empty_engine: Engine) -> MountedStores:
    """A mount whose activity store lacks the revision."""
    stores = mount(MetaData(), queues=["mails"])
    migrate.upgrade(empty_engine, naming=stores.naming)
    migrate.downgrade(empty_engine, naming=stores.naming, to="activity.v1")
    return stores


def test_attempts_keep_the_arguments_and_the_time_of_the_send(shared_backend: Backend) -> None:
    watched = Watched(shared_backend)
    plain = replace(ATTEMPT, data=None, sent_at=float("inf"))
    watched.activity.record(ATTEMPT)
    watched.activity.record(plain)
    watched.activity.record_many([plain, ATTEMPT])
    rows = [(data, epoch(at)) for data, at in watched.rows("data, sent_at", "attempts", "ORDER BY id")]
    assert rows == [(DATA, SENT_AT), (None, None), (None, None), (DATA, SENT_AT)]


def test_an_ended_call_is_replaced_and_left_to_the_workers_of_tasks(shared_backend: Backend) -> None:
    watched = Watched(shared_backend)
    activity, now = watched.activity, watched.clock.now
    assert activity.has_calls() is True
    activity.note_ended([])
    activity.note_ended([replace(CALL, state="expired"), replace(CALL, message_id=2**62, sent_at=None, keep=120)])
    activity.note_ended([replace(CALL, attempts=1), CALL])
    columns = "message_id, kind, group_id, state, data, attempts, sent_at, finished_at, kept_until"
    assert [(*row[:6], *map(epoch, row[6:])) for row in watched.rows(columns, "calls", "ORDER BY message_id")] == [
        (1, "send", "g", "cancelled", DATA, 2, SENT_AT, now, now + 60),
        (2**62, "send", "g", "cancelled", DATA, 2, None, now, now + 120),
    ]
    watched.clock.advance(121)
    assert watched.prune() == [0]  # it cannot remember that the calls were cancelled
    with pytest.raises(InvalidInput, match="state"):
        activity.note_ended([replace(CALL, state="dead")])


def test_one_statement_finds_the_pauses_and_the_cancelled_calls_that_ran(empty_engine: Engine) -> None:
    stores = mount(metadata := MetaData(), queues=["mails", "other"])
    metadata.create_all(empty_engine)
    activity = stores.activity(empty_engine)
    stores.localqueue(empty_engine, name="other").pause("incident")
    activity.note_ended(replace(CALL, message_id=id) for id in (1, 2, 6, 7))
    others: list[dict[str, Any]] = [{"was_running": False}, {"state": "expired"}, {"queue": "other"}]
    activity.note_ended(replace(CALL, message_id=id, **other) for id, other in enumerate(others, 3))
    statements = statements_of(empty_engine)
    found = stores.activity(empty_engine).paused_and_cancelled(2, 6)
    assert len([each for each in statements if "SELECT" in each]) == 1
    assert found == (activity.paused(), {("mails", 2), ("other", 5), ("mails", 6)})
    assert found[0]["other"].reason == "incident"


def test_the_queue_of_a_file_finds_its_cancelled_calls_under_any_name(tmp_path: Path) -> None:
    with LocalQueueRepository.open(tmp_path) as queue:
        queue.activity.note_ended([CALL])
        assert queue.activity.paused_and_cancelled(1, 1) == ({}, {(queue.name, 1)})


def test_a_store_without_the_revision_works_and_keeps_a_transaction_usable(
    empty_engine: Engine, stores: MountedStores
) -> None:
    with Session(empty_engine) as session:
        activity, queue = stores.activity(session), stores.localqueue(session, name="mails")
        activity.record(ATTEMPT)
        activity.record_many([ATTEMPT])
        queue.pause()
        assert (activity.has_calls(), activity.prune(queue)) == (False, 0)
        assert activity.paused_and_cancelled(0, 9) == (activity.paused(), set())
        for call in (activity.require_calls, lambda: activity.note_ended([CALL])):
            with pytest.raises(FormatError, match=r"activity\.v1\.1.*--store activity.*alembic revision"):
                call()
        session.commit()
        assert len(session.scalars(select(stores.ActivityAttempt)).all()) == 2


def test_a_missing_revision_is_looked_for_once_a_minute_and_whenever_it_is_required(
    empty_engine: Engine, stores: MountedStores, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    monkeypatch.setattr(revision, "monotonic", lambda: now)
    waiting, asking = stores.activity(empty_engine), mount(MetaData(), stores="activity").activity(empty_engine)
    assert (waiting.has_calls(), asking.has_calls()) == (False, False)
    migrate.upgrade(empty_engine, naming=stores.naming)
    now = 59
    asking.require_calls()
    assert (waiting.has_calls(), asking.has_calls()) == (False, True)
    now = 60
    assert waiting.has_calls() is True
    waiting.note_ended([CALL])  # the first write on an engine inspects the store
    statements = statements_of(empty_engine)
    waiting.record(ATTEMPT)
    assert [each.split()[0] for each in statements if "activity" in each or "sqlite_master" in each] == ["INSERT"]
    with empty_engine.connect() as connection:
        assert connection.scalar(text("SELECT data FROM qstore_activity_attempts")) == DATA


def test_each_database_of_a_mount_has_its_own_revision(
    empty_engine: Engine, stores: MountedStores, tmp_path: Path
) -> None:
    with disposed(create_engine(f"sqlite:///{tmp_path}/newer.db")) as newer:
        migrate.upgrade(newer, naming=stores.naming)
        assert [stores.activity(each).has_calls() for each in (newer, empty_engine)] == [True, False]


def test_the_table_calls_of_another_program_is_not_taken_for_the_revision(tmp_path: Path) -> None:
    LocalQueueRepository.open(tmp_path).close()
    with disposed(open_engine(tmp_path / "localqueue.sqlite")) as engine:
        migrate.downgrade(engine, to="activity.v1")
        with engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE calls (number TEXT)")
    with LocalQueueRepository.open(tmp_path) as queue:
        queue.activity.record(ATTEMPT)
        assert not queue.activity.has_calls()
