"""After a bad night, an operator asks the command line what happened, and pauses a queue."""

import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from time import time
from typing import Any

import pytest
from typer.testing import CliRunner

from qstore import Event, LocalQueueRepository, ReceivedMessage, TransportRepository, Worker
from qstore.activity.records import Attempt, Presence, RunningMessage, Total
from qstore.cli import app
from tests.support.backends import ManualClock
from tests.support.cli_runner import run, run_last_line

pytestmark = pytest.mark.slow


HOUR = 3600
TRACEBACK = "Traceback (most recent call last):\n  in charge\nKeyError: '[red]\x1b[31m'\n"


def rows(*arguments: object) -> list[Any]:
    return [json.loads(line) for line in run(*arguments, "--json").splitlines()]


@pytest.fixture
def queue(tmp_path: Path, clock: ManualClock) -> Iterator[LocalQueueRepository]:
    """Return a queue whose clock is at a full hour, five to six hours ago."""
    clock.advance(time() // HOUR * HOUR - 5 * HOUR - clock())
    with LocalQueueRepository.open(tmp_path, durability="normal", clock=clock) as queue:
        yield queue


def test_history_lists_attempts(queue: LocalQueueRepository, tmp_path: Path, clock: ManualClock) -> None:
    assert run_last_line(run("history", tmp_path)).startswith("No totals match")
    error = "KeyError: '[red]\x1b[31m' " + "x" * 80
    for attempt in (1, 2):
        queue.activity.record(Attempt(queue.name, 7, None, "charge", attempt, "failed", "w", 2.0, error, TRACEBACK))
        clock.advance(2 * HOUR)
    queue.activity.record(Attempt(queue.name, 8, None, "mail", 1, "succeeded", "w", 0.25))

    def chosen(*options: object) -> list[tuple[int, int]]:
        return [(each["message_id"], each["attempt"]) for each in rows("history", tmp_path, *options)]

    assert chosen() == [(8, 1), (7, 2), (7, 1)]
    assert chosen("--kind", "mail") == chosen(8, "--store", "localqueue") == [(8, 1)]
    assert chosen("--failed", "--since", "4h30m") == [(7, 2)]
    assert chosen("--error", "KeyError", "--since", "2001-01-31 22:00") == [(7, 2), (7, 1)]
    assert "There are earlier attempts" in run("history", tmp_path, "-n", 2)
    assert "qstore explain" in run("history", tmp_path, 9, code=1)
    first, second = run_last_line(run("history", tmp_path)).split("localqueue 7 (charge), attempt 2: failed\n")
    assert first.endswith("    in charge\n  KeyError: '[red]\\x1b[31m'\n")
    assert second.endswith("the same traceback as above\n")
    narrow = CliRunner().invoke(app, ["history", str(tmp_path)], env={"COLUMNS": "80"}).output.splitlines()
    assert narrow[3].startswith("  error: KeyError: '[red]\\x1b[31m' x")
    assert max(map(len, narrow[:-1])) == 80


def test_history_of_a_store_covers_all_of_its_queues(tmp_path: Path, clock: ManualClock) -> None:
    for kind, name in ((LocalQueueRepository, "a"), (LocalQueueRepository, "b"), (TransportRepository, "c")):
        with kind.open(tmp_path, name=name, durability="normal", clock=clock) as queue:
            queue.activity.record(Attempt(name, 1, None, "mail", 1, "failed", "w", 2.0))
            queue.activity.add_totals([Total(name, "mail", 3, 1, 2.0, 1.5)])
        clock.advance(1)
    history = "history", tmp_path, "--store", "localqueue"
    assert [each["queue"] for each in rows(*history)] == ["b", "a"]
    assert [each["queue"] for each in rows(*history, "--totals", "--since", "1971-01-01")] == ["a", "b"]


def test_history_adds_up_each_hour(queue: LocalQueueRepository, tmp_path: Path, clock: ManualClock) -> None:
    for backlog in (50, 40, 900):
        queue.activity.add_totals([Total(queue.name, "mail", 3, 1, 2.0, 1.5), Total(queue.name, None, 4, 0, 2.0, 0.5)])
        queue.activity.note_backlog(queue.name, backlog)
        clock.advance(HOUR * 0.75)
    names = "succeeded", "failed", "longest_duration", "backlog"
    hours = rows("history", tmp_path, "--totals")
    assert [[hour[name] for name in names] for hour in hours] == [[14, 2, 1.5, 40], [7, 1, 1.5, 900]]
    last = run("history", tmp_path, "--totals", "--kind", "mail").splitlines()[-1]
    assert last.split()[2:] == ["3", "1", "500", "ms", "1.5", "s", "900"]
    assert rows("history", tmp_path, "--totals", "--kind", "typo") == []
    for options in (("--totals", "--failed"), ("--since", "2030-13-01"), ("--totals", "--since", "9999-12-31T23-10")):
        with pytest.raises(AssertionError, match="InvalidInput"):
            run("history", tmp_path, *options)


def test_workers_are_alive_lost_or_stopped(queue: LocalQueueRepository, tmp_path: Path, clock: ManualClock) -> None:
    for name in ("killed", "ended"):
        queue.activity.note_worker(Presence(name, [queue.name], 60, "1.0"))
    queue.activity.note_stopped("ended")
    shown = run("workers", tmp_path).splitlines()
    assert [line.split()[:2] for line in shown if line.startswith("killed")] == [["killed", "lost"]]
    assert shown[-2].startswith("No worker is alive.")
    clock.advance(time() - clock())
    running = [RunningMessage(queue.name, 7, "charge", 2 * HOUR)]
    queue.activity.note_worker(Presence("new\x1b", [queue.name], 3 * HOUR, "1.0", messages=running))
    shown = run("workers", tmp_path).splitlines()
    assert shown[1].split()[:2] == ["new\\x1b", "alive"]
    assert "localqueue 7 charge (2 h " in shown[1]
    assert rows("workers", tmp_path)[0]["messages"][0]["id"] == 7


def test_one_queue_is_paused_and_resumed(queue: LocalQueueRepository, tmp_path: Path) -> None:
    TransportRepository.open(tmp_path, durability="normal").close()
    with pytest.raises(AssertionError, match="pass --all"):
        run("pause", tmp_path)
    run("pause", tmp_path, "--queue", "localqueue", "--reason", "[red]down\n")
    assert queue.activity.paused()["localqueue"].reason == "[red]down\n"
    assert [each["pause"] and each["pause"]["reason"] for each in rows("stats", tmp_path)[0]] == [None, "[red]down\n"]
    assert "UTC ([red]down\\n)" in run("watch", tmp_path, "--count", 1)
    assert run_last_line(run("stats", tmp_path)) == "localqueue: resumed\n"
    assert run("resume", tmp_path, "--store", "localqueue") == "localqueue: was not paused\n"
    assert [each["queue"] for each in rows("pause", tmp_path, "--all")] == ["transport", "localqueue"]
    assert [each["resumed"] for each in rows("resume", tmp_path, "--all")] == [True, True]


def test_commands_say_how_to_add_the_activity_store(tmp_path: Path) -> None:
    path = tmp_path / "app.sqlite"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE orders (id)")
    run("migrate", "upgrade", path, "--prefix", "qstore_", "--store", "localqueue")
    with pytest.raises(AssertionError, match="found: no activity store"):
        run("pause", path)
    assert run("workers", path) == run("history", path)
    run_last_line(run("history", path))
    assert run("pause", path).startswith("localqueue: paused since ")


def test_complete_dead_letter_shows_its_traceback(tmp_path: Path) -> None:
    def deliver_by_smtp(_message: ReceivedMessage) -> None:
        raise RuntimeError("mail failed")

    with LocalQueueRepository.open(tmp_path, durability="normal") as queue:
        queue.send("text")
        Worker(queue, deliver_by_smtp, max_attempts=1).drain()
    assert "in deliver_by_smtp" in run("dead-letters", tmp_path, 1)
    assert "in deliver_by_smtp" in rows("dead-letters", tmp_path, 1)[0]["traceback"]


def refuse(message: object) -> None:
    raise ConnectionRefusedError("the mail server is down")


@pytest.mark.parametrize("store", ["localqueue", "transport"])
def test_all_commands_know_a_named_queue_that_was_opened_by_its_path(store: str, tmp_path: Path) -> None:
    kind: Any = LocalQueueRepository if store == "localqueue" else TransportRepository
    with kind.open(tmp_path, name="mails", durability="normal") as queue:
        queue.send("hello") if store == "localqueue" else queue.publish("g", Event(kind="mail"))
    with kind.open(tmp_path / f"mails.{store}.sqlite", durability="normal") as queue:
        Worker(queue, refuse, retry_delay=600).drain()
        queue.pause("maintenance")
    explained = run("explain", tmp_path, "--id" if store == "localqueue" else "--seq", 1)
    for shown in (explained, CliRunner().invoke(app, ["doctor", str(tmp_path)]).output):
        assert "maintenance" in shown
        assert "ConnectionRefusedError" in shown


def test_totals_name_the_backlog_that_no_worker_records(tmp_path: Path) -> None:
    with LocalQueueRepository.open(tmp_path, durability="normal") as queue:
        queue.send("one")
        Worker(queue, lambda message: None).drain()
        assert "No worker" not in run("history", tmp_path, "--totals")
        queue.send_many(range(500))
        assert "The backlog of localqueue is 500 now. No worker is alive" in run("history", tmp_path, "--totals")
        assert all("hour" in each for each in rows("history", tmp_path, "--totals"))


def test_history_leaves_out_what_it_does_not_know_of_a_crash(
    queue: LocalQueueRepository, tmp_path: Path, clock: ManualClock
) -> None:
    queue.send("export")
    queue.receive(visibility_timeout=30)
    clock.advance(60)
    Worker(queue, lambda message: None).drain()
    listed, shown = run("history", tmp_path), run("history", tmp_path, 1)
    assert "failed" in listed
    assert "0 ms" not in listed + shown
    assert "  noticed " in shown
    assert "None" not in shown
