"""`explain` and `doctor` say why a queue does not move: a pause, no worker, an unknown kind, or failures."""

import json
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import MetaData, create_engine, delete, insert

from qstore import Event, LocalQueueRepository, TransportRepository, doctor, migrate, models, mount, open_view
from qstore.explore import Finding
from qstore.explore.explain.explanation import Explanation
from qstore.explore.rows import message_kinds
from tests.support import postgres
from tests.support.cli_runner import run, run_last_line
from tests.support.findings import by_hand, kinds
from tests.support.marks import on_postgresql

pytestmark = pytest.mark.slow


DAY = 86_400


def ago(seconds: float) -> datetime:
    return datetime.fromtimestamp(time.time() - seconds, UTC)


class Queue:
    """One queue of either kind, whose activity store the test fills."""

    def __init__(self, kind: str, where: str, directory: Path, closing: ExitStack) -> None:
        self.is_ordered = kind == "transport"
        self.has_neighbour = where != "file"
        self.models: Any = models
        if where == "file":
            self.place = str(directory)
            self.repository: Any = (TransportRepository if self.is_ordered else LocalQueueRepository).open(directory)
            closing.callback(self.repository.close)
            self.engine = create_engine(f"sqlite:///{directory / kind}.sqlite")
        else:
            self.place = f"sqlite:///{directory}/app.sqlite"
            if where == "postgres":
                url = postgres.database()
                closing.callback(postgres.drop, url)
                self.place = url.render_as_string(hide_password=False)
            self.engine = create_engine(self.place)
            names: Any = {"ordered_queues" if self.is_ordered else "queues": ["mails", "other"]}
            self.models = mount(MetaData(), **names)
            migrate.upgrade(self.engine, naming=self.models.naming)
            self.repository = getattr(self.models, kind)(self.engine, name="mails")
        closing.callback(self.engine.dispose)
        self.name = self.repository.name
        self.table = self.models.naming.for_queue("mails").of(kind)["messages"] if where != "file" else "messages"

    def send(self, kind: str = "mail") -> None:
        if self.is_ordered:
            self.repository.publish("g", Event(kind=kind))
        else:
            self.repository.send({"data": {}, "kind": kind})

    def take(self, seconds: float = 30) -> Any:
        if self.is_ordered:
            return self.repository.claim("w1", seconds)
        return self.repository.receive(visibility_timeout=seconds)[0]

    def ready_for(self, seconds: float) -> None:
        since = time.time() - seconds
        values = f"locked_by = 'w1', lock_expiry = {since}" if self.is_ordered else f"visible_at = {int(since * 1000)}"
        with self.engine.begin() as connection:
            connection.exec_driver_sql(f"UPDATE {self.table} SET {values}")
        if self.is_ordered:  # PostgreSQL has the end of each lease also in the table of the groups
            run("repair", self.place, "--queue", self.name)

    def add(self, model: Any, **values: Any) -> None:
        with self.engine.begin() as connection:
            connection.execute(insert(model).values(values))

    def worker(self, id: str, seen: float, kinds: list[str] | None = None, queue: str = "", **more: Any) -> None:
        model = self.models.ActivityWorker
        with self.engine.begin() as connection:
            connection.execute(delete(model).where(model.worker_id == id))
        message = {"queue": self.name, "id": 1, "kind": None, "started_at": ago(seen).isoformat()}
        lists = {"queues": [queue or self.name], "schedules": [], "messages": [message]}
        texts = {name: json.dumps(each) for name, each in (lists | ({"kinds": kinds} if kinds else {})).items()}
        self.add(model, worker_id=id, started_at=ago(seen), seen_at=ago(seen), version="1", **texts, **more)

    def attempt(self, number: int, outcome: str, error: str | None = None, queue: str = "") -> None:
        about = {"queue": queue or self.name, "message_id": 1, "worker_id": "w1", "started_at": ago(300), "duration": 0}
        self.add(self.models.ActivityAttempt, attempt=number, outcome=outcome, error=error, **about)

    def explain(self) -> Explanation:
        with open_view(self.engine, queue=self.name) as view:
            return view.explain(seq=1) if self.is_ordered else view.explain(id=1)

    def findings(self) -> dict[str, Finding]:
        return {each.kind: each for each in doctor(self.engine, queue=self.name) if each.subject.startswith(self.name)}


CASES = [
    ("localqueue", "file"),
    ("transport", "mounted"),
    on_postgresql(("localqueue", "postgres")),
    on_postgresql(("transport", "postgres")),
]


@pytest.fixture(params=CASES, ids="-".join)
def queue(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Queue]:
    with ExitStack() as closing:
        kind, where = request.param
        yield Queue(kind, where, tmp_path, closing)


def test_why_a_ready_message_waits(queue: Queue) -> None:
    queue.send()
    if queue.has_neighbour:
        queue.worker("elsewhere", 0, ["report"], queue="other")
    queue.ready_for(3000)
    has_ready_call = queue.has_neighbour and not queue.is_ordered
    assert list(queue.findings()) == (["no worker"] if has_ready_call else [])
    queue.ready_for(2 * DAY)
    assert "ready for 2 d 0 h, and no worker has been seen" in queue.findings()["no worker"].sentence

    queue.worker("w1", 2 * DAY)
    assert "no worker for 2 d 0 h (the last one was 'w1')" in queue.findings()["no worker"].sentence
    assert "no worker for 2 d 0 h" in queue.explain().sentence

    queue.worker("w2", 0, ["report"])
    unknown = queue.findings()["unknown kind"].sentence
    assert re.search("no worker knows (this kind of waiting messages|the task of some queued calls): 'mail'", unknown)
    assert re.search("No worker knows this (kind|task), 'mail'", queue.explain().sentence)

    queue.worker("w3", 0, ["mail"])
    assert {kind: each.severity for kind, each in queue.findings().items()} == {"backlog": "hint"}
    assert "priorities=, higher queues can take all threads" in str(queue.findings()["backlog"])
    assert queue.explain().sentence.endswith("2 workers of this queue are alive.")

    queue.add(queue.models.ActivityPause, queue=queue.name, reason="incident\x1b", paused_at=ago(7200))
    [paused], explained = queue.findings().values(), queue.explain()
    for said in (str(paused), explained.sentence):
        assert "paused since 20" in said
        assert "for 2 h 0 min (incident" in said
        assert "\x1b" not in said
    assert (paused.severity, explained.state) == ("problem", "ready")
    assert paused.command == explained.command
    assert paused.command.startswith("resume PLACE --")
    assert json.loads(json.dumps(explained.data))["pause_reason"] == "incident\x1b"


def test_who_has_a_message_and_what_became_of_it(queue: Queue) -> None:
    queue.send()
    queue.send()
    message = queue.take(DAY)
    queue.worker("w1", 0)
    assert "'w1' is alive" in queue.explain().sentence
    queue.worker("w1", 0, stopped_at=ago(0))
    assert queue.explain().data["worker_is_alive"] is False
    queue.worker("w1", 600)
    assert "'w1' seems to be gone (last seen 10 min" in queue.explain().sentence
    if queue.is_ordered:
        assert "'w1' seems to be gone" in queue.findings()["blocked"].sentence

    for number in (1, 2, 3):
        queue.attempt(number, "failed", f"KeyError: {number}")
    if queue.has_neighbour:
        queue.attempt(9, "failed", "of another queue", queue="other")
    queue.repository.nack(message, delay=3000)
    failing = queue.findings()["failing"]
    assert failing.severity == "hint"
    for said in (failing.sentence, queue.explain().sentence):
        assert "failed 3 times, the last time with KeyError: 3, next attempt in " in said

    queue.repository.delete(1)
    queue.attempt(4, "succeeded")
    assert set(queue.findings()) == {"failures", "killed worker"}
    explained = queue.explain()
    assert (explained.state, "succeeded 5 min" in explained.sentence) == ("absent", True)


@pytest.mark.parametrize("where", ["file", on_postgresql("postgres")])
def test_the_transport_has_no_worker_unless_another_program_claims(where: str, tmp_path: Path) -> None:
    with ExitStack() as closing:
        queue = Queue("transport", where, tmp_path, closing)
        queue.send()
        queue.worker("w1", 2 * DAY, stopped_at=ago(2 * DAY))
        assert "are ready, and this queue has had no worker for 2 d" in queue.findings()["no worker"].sentence
        queue.repository.nack(queue.take())  # a loop that no activity store knows
        assert queue.findings() == {}


def test_kinds_are_read_from_both_ends_of_the_queue_and_from_any_payload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(message_kinds, "SAMPLE", 3)
    with ExitStack() as closing:
        queue = Queue("localqueue", "file", tmp_path, closing)
        large = {"kind": "large", "data": "x" * 10_000}
        queue.repository.send_many([large, '{"kind": "text"}', [1], {"kind": "unread"}, {"kind": 1}, {}, {"kind": "z"}])
        queue.worker("w1", 0, ["mail"])
        assert "these kinds of waiting messages: 'large', 'z';" in queue.findings()["unknown kind"].sentence
        queue.worker("takes any", 0)
        assert queue.findings() == {}


def hints(place: object) -> list[Finding]:
    return [each for each in doctor(str(place)) if each.kind == "no activity store"]


def test_without_an_activity_store_a_mount_gets_one_hint_and_old_messages_are_reported(tmp_path: Path) -> None:
    path, stores = tmp_path / "app.sqlite", mount(MetaData())
    by_hand(path, "PRAGMA journal_mode = wal")
    engine = create_engine(f"sqlite:///{path}")
    migrate.upgrade(engine, naming=stores.naming)
    [hint] = hints(path)
    assert 'stores=["transport", "localkv", "localqueue", "activity"] to mount' in hint.sentence
    assert run("doctor", path).startswith("No problems found.\n")
    stores.localqueue(engine, clock=lambda: time.time() - 2 * DAY).send("text")
    engine.dispose()
    assert "ready for 2 d 0 h, so no worker runs" in kinds(path)["no worker"]


@pytest.mark.parametrize("where", ["file", on_postgresql("postgres")])
def test_the_command_of_the_hint_adds_the_activity_store(where: str, tmp_path: Path) -> None:
    with ExitStack() as closing:
        place = str(tmp_path)
        if where == "postgres":
            closing.callback(postgres.drop, url := postgres.database())
            place = url.render_as_string(hide_password=False)
        LocalQueueRepository.open(place, name="mails").close()
        if where == "file":
            [path] = tmp_path.glob("*.sqlite")
            drops = [f"DROP TABLE {table}" for table in ("attempts", "totals", "workers", "pauses", "calls")]
            by_hand(path, drops[0])
            assert ("not whole" in kinds(place), hints(place)) == (True, [])
            by_hand(path, *drops[1:], "DELETE FROM qstore_alembic_version WHERE version_num = 'activity.v1.1'")
        [hint] = hints(place)
        run_last_line(f"qstore {hint.command.replace('PLACE', place)}")
        assert hints(place) == []
