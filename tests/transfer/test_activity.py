"""Attempts, totals and pauses move with their queues."""

import json
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from qstore import InvalidInput, LocalQueueRepository
from qstore.transfer import copy, export, import_
from tests.support.filled_stores import new_server
from tests.transfer.activity_rows import read, table_of

pytestmark = pytest.mark.slow


START = datetime(2026, 3, 29, 1, 2, 3, 456789, UTC)
MINUTE = START.replace(second=0, microsecond=0)
COUNTS = {"mails": 1, "reports": 1}


def add(place: Any, queue: str, name: str, **values: Any) -> None:
    with table_of(place, queue, name) as (connection, table):
        connection.execute(table.insert().values(values if name == "workers" else {"queue": queue, **values}))


def fail(place: Any, queue: str, second: int) -> None:
    row = {"message_id": 1, "attempt": second, "outcome": "dead-lettered", "duration": 0.1, "error": "KeyError"}
    add(place, queue, "attempts", started_at=START + timedelta(seconds=second), traceback=f"{queue}\né {second}", **row)


def total(place: Any, queue: str, failed: int, kind: str = "") -> None:
    counts = {"succeeded": 0, "failed": failed, "total_duration": 0.0, "longest_duration": 0.0}
    add(place, queue, "totals", minute=MINUTE, kind=kind, **counts)


def appear(place: Any, queue: str) -> None:
    lists = dict.fromkeys(("queues", "schedules", "messages"), "[]")
    add(place, queue, "workers", worker_id="w", started_at=START, seen_at=START, version="1", **lists)


@pytest.fixture
def source(tmp_path: Path) -> Path:
    """A data directory whose two queues have a dead letter each. Their attempts alternate, and have the same ids."""
    place = tmp_path / "source"
    for name, seconds in (("mails", (1, 3)), ("reports", (2, 4))):
        with LocalQueueRepository.open(place, name=name) as queue:
            queue.send("bad")
            queue.dead_letter(queue.receive()[0], "KeyError")
        for second in seconds:
            fail(place, name, second)
        total(place, name, 2)
    add(place, "mails", "pauses", reason="incident", paused_at=START)
    return place


def attempts(*rows: tuple[int, str, int]) -> list[tuple[Any, ...]]:
    return [(id_, queue, START + timedelta(seconds=second), f"{queue}\né {second}") for id_, queue, second in rows]


def attempts_at(place: Any, queue: str) -> list[tuple[Any, ...]]:
    return read(place, queue, "attempts", "id", "queue", "started_at", "traceback")


@pytest.mark.exhaustive_if(way="copy")
@pytest.mark.postgresql
@pytest.mark.parametrize("way", ["copy", pytest.param("export", marks=pytest.mark.slow)])
def test_rows_are_merged_and_split_by_queue(way: str, source: Any, tmp_path: Path) -> None:
    merged = attempts((1, "mails", 1), (2, "reports", 2), (3, "mails", 3), (4, "reports", 4))
    server, file, directory = new_server(), tmp_path / "one.db", tmp_path / "back"
    for target in (server, file, directory):
        if way == "copy":
            assert copy(source, target) == COUNTS
        else:
            assert export(source, tmp_path / "all", overwrite=True) == import_(tmp_path / "all", target) == COUNTS
        assert read(target, "mails", "pauses", "queue", "reason", "paused_at") == [("mails", "incident", START)]
        assert ("reports", MINUTE, 2) in read(target, "reports", "totals", "queue", "minute", "failed")
        source = target
    assert attempts_at(server, "mails") == attempts_at(file, "mails") == merged
    assert (attempts_at(directory, "mails"), attempts_at(directory, "reports")) == (merged[::2], merged[1::2])
    assert read(directory, "reports", "pauses", "queue") == []
    for target in (server, file, directory):
        fail(target, "reports", 5)
        assert attempts_at(target, "reports")[-1:] == attempts((5, "reports", 5))


@pytest.mark.postgresql
def test_queues_move_one_by_one_with_their_own_rows(source: Path, tmp_path: Path) -> None:
    shared, server = tmp_path / "shared.db", new_server()
    copy(source, shared)
    export(shared, tmp_path / "all")
    assert import_(tmp_path / "all", server, queue="reports") == {"reports": 1}
    assert attempts_at(server, "reports") == attempts((2, "reports", 2), (4, "reports", 4))
    assert read(server, "reports", "pauses", "queue") == []
    assert copy(shared, server, queue="mails") == {"mails": 1}
    assert attempts_at(server, "mails")[2:] == attempts((5, "mails", 1), (6, "mails", 3))


def test_rows_get_the_name_that_the_queue_has_in_the_target(source: Path, tmp_path: Path) -> None:
    copy(source, tmp_path / "one.sqlite", queue="mails")
    assert read(tmp_path / "one.sqlite", "localqueue", "pauses", "queue") == [("localqueue",)]


def test_activity_in_the_target_stays_and_is_not_doubled(source: Path, tmp_path: Path) -> None:
    target = tmp_path / "target"
    for name in COUNTS:
        LocalQueueRepository.open(target, name=name).close()
    appear(target, "mails")
    total(target, "mails", 0)
    total(target, "reports", 7)
    fail(target, "mails", 1)
    add(target, "mails", "pauses", reason="moving", paused_at=START)
    assert copy(source, target) == COUNTS
    assert attempts_at(target, "mails") == attempts((1, "mails", 1), (2, "mails", 3))
    assert [read(target, name, "totals", "failed") for name in COUNTS] == [[(2,)], [(7,)]]
    assert read(target, "mails", "pauses", "reason") == [("moving",)]


def test_an_idle_worker_may_write_during_a_copy(source: Path, tmp_path: Path) -> None:
    def track(lines: Iterable[Any], number: int) -> Iterable[Any]:
        assert number == 9
        appear(source, "mails")
        total(source, "mails", 0, "later")
        return lines

    assert copy(source, tmp_path / "target", track=track) == COUNTS
    assert read(tmp_path / "target", "mails", "workers", "worker_id") == []


def test_presence_alone_keeps_the_layout_of_earlier_releases(tmp_path: Path) -> None:
    LocalQueueRepository.open(tmp_path / "data").close()
    appear(tmp_path / "data", "localqueue")
    assert export(tmp_path / "data", tmp_path / "all") == {"localqueue": 0}
    assert (tmp_path / "all").read_text() == '{"qstore_export":1,"stores":{"localqueue":{"rows":0,"last_id":0}}}\n'


@pytest.mark.parametrize("damage", [{"started_at": "noon"}, {"id": None}, {"attempt": "1"}, {"message_id": 2**70}])
def test_damaged_attempt_is_refused(damage: dict[str, Any], source: Path, tmp_path: Path) -> None:
    export(source, tmp_path / "all")
    lines = [json.loads(text) for text in (tmp_path / "all").read_text().splitlines()]
    next(line for line in lines if line.get("table") == "activity_attempts")["row"].update(damage)
    (tmp_path / "all").write_text("\n".join(map(json.dumps, lines)))
    with pytest.raises(InvalidInput, match=r"cannot store .* mails activity_attempts"):
        import_(tmp_path / "all", tmp_path / "target")
    assert attempts_at(tmp_path / "target", "reports") == []
