"""What an idle worker costs, and that it still notices what happens."""

import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from threading import Event as Flag
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, event, make_url

from qstore.backends.database.watcher import Watcher
from tests.support import mysql, postgres
from tests.support.conditions import wait_until
from tests.support.idle_workers import create_queues, idle_worker, queue_on
from tests.support.marks import MYSQL, POSTGRESQL, exhaustive

pytestmark = pytest.mark.exhaustive_if(awaited="tasks", url="postgresql")


@pytest.fixture(params=["sqlite", POSTGRESQL, exhaustive(MYSQL)])
def url(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> URL:
    monkeypatch.setattr("qstore.backends.postgresql.listener.Listener.slow_poll", 0.01)
    monkeypatch.setattr("qstore.backends.sqlite.watcher.DataVersionWatcher.slow_poll", 0.01)
    if request.param == "sqlite":
        url = make_url(f"sqlite:///{tmp_path / 'app.sqlite'}")
    else:
        url = mysql.database() if request.param == "mysql" else postgres.database()
    create_queues(url)
    return url


@pytest.fixture
def statements() -> Iterator[list[tuple[object, str]]]:
    """The statements of all engines, each with its connection."""
    seen: list[tuple[object, str]] = []

    def note(connection: Any, _cursor: object, statement: str, *_: object) -> None:
        seen.append((connection.connection.dbapi_connection, statement))

    event.listen(Engine, "before_cursor_execute", note)
    yield seen
    event.remove(Engine, "before_cursor_execute", note)


@pytest.mark.timing
@pytest.mark.slow  # creates ten queues, and waits longer than a short claim would
def test_ten_idle_queues_need_one_statement_for_each_look_and_one_for_their_pauses(
    url: URL, awaited: bool, statements: list[tuple[object, str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    looks: list[int] = []
    look = Watcher._poll

    def count(watcher: Watcher, calls: Any) -> float:
        if len(calls) == 10:
            looks.append(len(statements))
        return look(watcher, calls)

    monkeypatch.setattr(Watcher, "_poll", count)
    monkeypatch.setattr("qstore.worker.store.consumer.LONGEST_UNWATCHED", 60)
    monkeypatch.setattr("qstore.worker.background.heartbeat.TOTALS_INTERVAL", 0.1)
    for name in ("PRESENCE_INTERVAL", "IDLE_PRUNING_INTERVAL"):
        monkeypatch.setattr(f"qstore.worker.background.heartbeat.{name}", 3600)
    with idle_worker(url, 10, awaited=awaited) as worker:
        wait_until(lambda: all(queue_state.consumer.is_idle for queue_state in worker._worker_loop.queues))
        activity = worker._worker_loop.queues[0].history.activity
        for _ in range(2):  # the first round writes the backlog of each queue
            polled_at = activity.polled_at
            wait_until(lambda: activity.polled_at > polled_at)  # noqa: B023  it is called at once
        wait_until(lambda: len(looks) > 1)
        began = time.monotonic()
        first, answered_at = len(looks) - 1, worker._worker_loop.queues[-1].consumer.answered_at
        time.sleep(1.2)
        wait_until(lambda: len(looks) > first + 5)
        last = len(looks) - 1
        seen = statements[looks[first] : looks[last]]
        assert list(Counter(each for each in seen if "activity_pauses" not in each[1]).values()) == [last - first]
        assert len(seen) - (last - first) <= time.monotonic() - began + 2
        assert worker._worker_loop.queues[-1].consumer.answered_at > answered_at
        if url.get_backend_name() == "postgresql":
            assert sum("pg_advisory_lock_shared" in statement for _, statement in statements) == 1


@pytest.mark.parametrize("url", ["sqlite", POSTGRESQL, exhaustive(MYSQL)], indirect=True)
def test_worker_claims_by_itself_while_the_watcher_gets_no_answer(
    url: URL, awaited: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers, handled = Flag(), list[Any]()
    monkeypatch.setattr(Watcher, "_poll", lambda *_: answers.wait() and 0.01)
    monkeypatch.setattr("qstore.worker.store.consumer.LONGEST_UNWATCHED", 0.05)
    monkeypatch.setattr("qstore.worker.dispatching.claiming.IDLE_WAIT", 3600)
    engine = create_engine(url)
    try:
        with idle_worker(url, 1, awaited=awaited, handled=handled):
            queue_on(engine, "q0").send("now")
            wait_until(lambda: handled)
    finally:
        answers.set()
        engine.dispose()
    assert [message.payload for message in handled] == ["now"]
