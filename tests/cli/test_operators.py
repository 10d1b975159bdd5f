"""An operator finds out why a queue is stuck, and frees it with the command that `explain` prints."""

import json
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from qstore import (
    Event,
    FormatError,
    InvalidInput,
    LocalQueueRepository,
    Naming,
    StoreBusy,
    TransportRepository,
    migrate,
    open_engine,
    open_view,
)
from qstore.cli import app
from tests.support import postgres
from tests.support.backends import MOUNTED
from tests.support.cli_runner import run, run_last_line

pytestmark = pytest.mark.slow


PLACES = ("directory", "application")


@pytest.fixture(params=PLACES)
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Return a data directory, or the database of an application, with both queues."""
    path: Path = tmp_path / ("my data" if request.param == "directory" else "app.sqlite")
    if request.param == "directory":
        TransportRepository.open(path).close()
        LocalQueueRepository.open(path).close()
    else:
        engine = open_engine(path)
        migrate.upgrade(engine, naming=MOUNTED)
        engine.dispose()
    return path


def use(place: Path, kind: Any) -> Any:
    """Open a repository on a place."""
    return kind.open(place) if place.is_dir() else kind(open_engine(place), naming=MOUNTED)


def test_message_of_a_worker_that_hangs_is_released(place: Path) -> None:
    transport, queue = use(place, TransportRepository), use(place, LocalQueueRepository)
    transport.publish_many([("order-17", Event(kind="placed")), ("order-17", Event(kind="paid"))])
    transport.claim("lost worker", 3600)
    queue.send("text")
    queue.receive(visibility_timeout=3600)
    why = run("explain", place)
    assert why.startswith("transport: Group 'order-17' has a message in flight")
    assert "If you release it while 'lost worker' still runs, the message may be handled twice." in why
    assert "\nlocalqueue: Message 1 cannot be received until" in why
    assert run_last_line(why) == "message 1 released\n"
    assert queue.receive()[0].attempt == 2
    assert run_last_line(run("explain", place, "order-17")) == "message 1 released\n"
    assert transport.claim("worker").attempt == 2


def test_delete_says_that_the_handler_of_the_message_still_runs(place: Path) -> None:
    transport, queue = use(place, TransportRepository), use(place, LocalQueueRepository)
    transport.publish_many([("order-17", Event(kind="placed"))] * 3)
    transport.claim("worker", 3600)
    assert run("delete", place, 3, "--store", "transport") == "message 3 deleted\n"
    said = run("delete", place, 1, "--store", "transport")
    assert "Its handler still runs, and the next message of its group can now run beside it" in said
    assert "qstore cancel" in said
    queue.send("text")
    queue.receive(visibility_timeout=3600)
    said = run("delete", place, 1, "--store", "localqueue", "--json")
    assert json.loads(said) == {"id": 1, "deleted": True, "in_flight": True}


def test_dead_letters_are_shown_with_their_reasons_and_returned_to_the_queue(place: Path) -> None:
    transport, queue = use(place, TransportRepository), use(place, LocalQueueRepository)
    transport.publish("order-17", Event(kind="placed"))
    transport.dead_letter(transport.claim("worker"), "KeyError: 'total'")
    queue.send_many(["a", "b"])
    for message in queue.receive(2):
        queue.dead_letter(message, "no [such] order")
    assert "2 messages are dead letters" in run("doctor", place, code=1)
    shown = run("dead-letters", place)
    assert "KeyError: 'total'" in shown
    assert "no [such] order" in shown
    rows = [json.loads(line) for line in run("dead-letters", place, "--json", "--store", "localqueue").splitlines()]
    assert [(row["id"], row["payload"], row["attempts"]) for row in rows] == [(1, "a", 1), (2, "b", 1)]
    assert run_last_line(run("explain", place, "--id", 2)) == "localqueue: 1 returned to the queue\n"
    assert [message.payload for message in queue.receive(10)] == ["b"]
    assert run("dead-letters", place, "--delete", "--yes") == "transport: 1 deleted\nlocalqueue: 1 deleted\n"
    assert "0 dead letters" in run("dead-letters", place)


def test_only_the_first_dead_letters_are_returned_or_deleted_with_a_limit(place: Path) -> None:
    queue = use(place, LocalQueueRepository)
    queue.send_many(["a", "b", "c", "d"])
    for message in queue.receive(4):
        queue.dead_letter(message, "no such order")
    assert run("dead-letters", place, "-n", 1).endswith("3 more. To show all, add -n 4\n")
    assert "localqueue: 1 returned to the queue" in run("dead-letters", place, "-n", 1, "--redrive")
    assert [message.payload for message in queue.receive(10)] == ["a"]
    assert "localqueue: 2 deleted" in run("dead-letters", place, "-n", 2, "--delete", "--yes")
    assert (
        run("dead-letters", place, "--redrive")
        == "transport: 0 returned to the queue\nlocalqueue: 1 returned to the queue\n"
    )


@pytest.mark.parametrize(("option", "method"), [("--redrive", "redrive"), ("--delete", "delete_dead_letters")])
def test_dead_letters_are_changed_in_batches(
    place: Path, monkeypatch: pytest.MonkeyPatch, option: str, method: str
) -> None:
    queue = use(place, LocalQueueRepository)
    queue.send_many(["text"] * 11)
    for message in queue.receive(11):
        queue.dead_letter(message)
    change, batches = getattr(LocalQueueRepository, method), []

    def record(self: LocalQueueRepository, ids: list[int]) -> Any:
        batches.append(ids)
        if len(batches) == 6:
            raise StoreBusy("locked")
        return change(self, ids)

    monkeypatch.setattr("qstore.calls.batches.BATCH", 2)
    monkeypatch.setattr(LocalQueueRepository, method, record)
    command = "dead-letters", place, option, "--yes", "--store", "localqueue"
    assert run(*command, "-n", 3).startswith("localqueue: 3 ")
    assert run(*command, 9, 5, 4).startswith("localqueue: 3 ")
    assert "Stopped after 2 of 5." in CliRunner().invoke(app, [str(each) for each in command]).output
    assert run(*command).startswith("localqueue: 3 ")
    assert batches == [[1, 2], [3], [4, 5], [9], [6, 7], [8, 10], [8, 10], [11]]


def test_command_asks_for_the_store_if_an_id_can_mean_two_messages(place: Path) -> None:
    use(place, LocalQueueRepository).send("text")
    with pytest.raises(AssertionError, match="expected transport or localqueue"):
        run("delete", place, 1)
    assert run("delete", place, 1, "--store", "localqueue") == "message 1 deleted\n"
    assert "there is no message 1" in run("delete", place, 1, "--store", "localqueue", code=1)


def test_explain_mentions_the_dead_letters_of_a_group_and_of_a_store(place: Path) -> None:
    transport, queue = use(place, TransportRepository), use(place, LocalQueueRepository)
    assert run("explain", place) == "no messages\n"
    transport.publish("order-17", Event(kind="placed"))
    transport.dead_letter(transport.claim("worker"), "no such order")
    queue.send("text")
    queue.dead_letter(queue.receive()[0], "no such picture")
    why = run("explain", place)
    assert "localqueue: 1 message is a dead letter. Look at the reason, correct the cause, and then return it" in why
    show, redrive = why.splitlines()[-2:]
    assert "no such picture" in run_last_line(show)
    assert run_last_line(redrive) == "localqueue: 1 returned to the queue\n"
    why = run("explain", place, "order-17")
    assert "1 message of this group is a dead letter" in why
    assert "reason: no such order" in run_last_line(why.splitlines()[-2])
    assert run_last_line(why) == "transport: 1 returned to the queue\n"
    assert "dead letter" not in run("explain", place, "order-17")


def test_printed_command_contains_at_most_20_ids(tmp_path: Path) -> None:
    with TransportRepository.open(tmp_path) as transport:
        transport.publish_many([("order-17", Event(kind="placed"))] * 21)
        for _ in range(21):
            transport.dead_letter(transport.claim("worker"), "no such order")  # type: ignore[arg-type]  # there is one
    why = run("explain", tmp_path, "order-17")
    assert "21 messages of this group are dead letters" in why
    assert "The commands are for the first 20." in why
    assert run_last_line(why) == "transport: 20 returned to the queue\n"


@pytest.mark.parametrize(("command", "done"), [("release", "returned to the queue"), ("delete", "deleted")])
def test_release_and_delete_say_that_a_message_is_a_dead_letter(place: Path, command: str, done: str) -> None:
    queue = use(place, LocalQueueRepository)
    queue.send("text")
    queue.dead_letter(queue.receive()[0], "no such order")
    said = run(command, place, 1, "--store", "localqueue", code=1)
    assert said.startswith("Message 1 is a dead letter")
    assert "after 1 attempt (no such order)" in said
    assert run_last_line(said) == f"localqueue: 1 {done}\n"


def test_dead_letters_with_an_id_shows_it_completely(place: Path) -> None:
    queue = use(place, LocalQueueRepository)
    queue.send("text " * 100)
    queue.dead_letter(queue.receive()[0], "no such order")
    shown = run("dead-letters", place, 1, "--store", "localqueue")
    assert "text " * 100 in shown
    assert "reason: no such order" in shown
    for options in ((), ("--redrive",), ("--delete",)):
        said = run("dead-letters", place, 99, "--store", "localqueue", *options, code=1)
        assert "1 of these ids is not in the dead letters" in said


def test_peek_returns_the_rows_after_an_id(place: Path) -> None:
    """So that a command can read a single dead letter."""
    queue = use(place, LocalQueueRepository)
    queue.send_many(["a", "b", "c", "d"])
    for message in queue.receive(3):
        queue.dead_letter(message)
    with open_view(place) as view:
        assert [row["id"] for row in view.peek("dead_queue", after=1)] == [2, 3]
        assert [row["id"] for row in view.peek("dead_queue", 1, after=1)] == [2]
        assert view.peek("dead_queue", after=3) == []
        assert [row["id"] for row in view.peek("queue", after=0)] == [4]
        with pytest.raises(InvalidInput, match="after"):
            view.peek("keys", after=1)
    assert json.loads(run("dead-letters", place, 2, "--store", "localqueue", "--json"))["payload"] == "b"


def test_commands_of_doctor_can_be_pasted(place: Path) -> None:
    transport, queue = use(place, TransportRepository), use(place, LocalQueueRepository)
    queue.send("text")
    queue.dead_letter(queue.receive()[0], "no such order")
    [command] = [line for line in run("doctor", place, code=1).splitlines() if line.startswith("qstore ")]
    assert "no such order" in run_last_line(command)
    queue.delete_dead_letters()
    transport.publish_many([("order-17", Event(kind="placed")), ("order-17", Event(kind="paid"))])
    transport.claim("lost worker", 86_400)
    [command] = [line for line in run("doctor", place, code=1).splitlines() if line.startswith("qstore ")]
    assert run_last_line(command) == "message 1 released\n"
    assert run("doctor", place).startswith("No problems found.\n")


@pytest.mark.postgresql
def test_command_for_a_server_does_not_contain_the_password() -> None:
    url = postgres.empty_database().set(password="s3cret").render_as_string(hide_password=False)
    with LocalQueueRepository.open(url) as queue:
        queue.send("text", delay=60)
    said = run("explain", url)
    assert "qstore release 'postgresql+psycopg://" in said
    assert "s3cret" not in said


def test_view_shows_dead_letters(tmp_path: Path) -> None:
    with LocalQueueRepository.open(tmp_path) as queue:
        queue.send_many([{"order": 17}, "waits"])
        queue.dead_letter(queue.receive()[0], "no such order")
    with open_view(tmp_path) as view:
        assert view.summary()[0].states == {"ready": 1, "dead": 1}
        [row] = view.peek("dead_queue")
        assert (row["id"], row["reason"], row["attempts"]) == (1, "no such order", 1)
        assert view.explain(id=1).state == "dead"


def test_frames_and_plots_show_dead_letters(tmp_path: Path) -> None:
    pytest.importorskip("pandas")
    pytest.importorskip("matplotlib")
    with LocalQueueRepository.open(tmp_path) as queue:
        queue.send_many([{"order": 17}, "waits"])
        queue.dead_letter(queue.receive()[0], "no such order")
    with open_view(tmp_path) as view:
        assert view.dead_queue(payload="json")["payload.order"].to_list() == [17]
        assert "1 ready, 1 dead" in str([each.get_text() for each in view.plot_depth().texts])


def test_view_of_a_file_without_a_table_of_dead_letters_shows_none(tmp_path: Path) -> None:
    with LocalQueueRepository.open(tmp_path) as queue:
        queue.send("text")
    engine = open_engine(tmp_path / "localqueue.sqlite")
    migrate.downgrade(engine)
    engine.dispose()
    with open_view(tmp_path) as view:
        assert view.peek("dead_queue") == []
        assert view.summary()[0].states == {"ready": 1}
        assert view.explain(id=5).state == "absent"


def test_text_of_messages_cannot_control_the_terminal(place: Path) -> None:
    """Nor can it look like another row of the table."""
    transport = use(place, TransportRepository)
    transport.publish_many([("order\n17", Event(kind="placed")), ("order\x1b[31m", Event(kind="placed"))])
    assert "order\\n17 " in run("peek", place)
    assert "order\\x1b[31m " in run("peek", place, "groups")
    transport.dead_letter(transport.claim("worker"), "no\nsuch \x1b[31morder")
    for shown in (run("dead-letters", place), run("explain", place, "--seq", 1)):
        assert "no\\nsuch \\x1b[31morder" in shown
    assert "reason: no\nsuch \\x1b[31morder\n" in run("dead-letters", place, 1, "--store", "transport")


def test_release_says_if_the_message_still_waits_for_another_one(place: Path) -> None:
    transport = use(place, TransportRepository)
    transport.publish_many([("order-17", Event(kind="placed")), ("order-17", Event(kind="paid"))])
    transport.claim("lost worker", 3600)
    said = run("release", place, 2, "--store", "transport")
    assert "Message 2 is behind message 1" in said
    assert run_last_line(said) == "message 1 released\n"


def test_peek_and_explain_answer_for_empty_stores(place: Path) -> None:
    assert run("peek", place, "queue") == "no rows\n"
    assert run("explain", place, "--json") == ""
    use(place, LocalQueueRepository).send("text")
    with pytest.raises(AssertionError, match="only keys"):
        run("peek", place, "queue", "--starting-with", "t")


def test_doctor_prints_the_command_that_repairs_one_of_two_prefixes(tmp_path: Path) -> None:
    path = tmp_path / "app.sqlite"
    engine = open_engine(path)
    for prefix in ("a_", "b_"):
        migrate.upgrade(engine, naming=Naming(prefix))
    with engine.begin() as connection:
        connection.exec_driver_sql("DROP TRIGGER b_transport_schedule_message_insert")
    engine.dispose()
    [command] = [line for line in run("doctor", path, "--prefix", "b_", code=1).splitlines() if line[:7] == "qstore "]
    assert "transport: created b_transport_schedule_message_insert" in run_last_line(command)
    assert run("doctor", path, "--prefix", "b_").startswith("No problems found.\n")


@pytest.mark.parametrize("command", ["check", "current", "stamp"])
def test_migrate_refuses_a_directory_without_stores(command: str, tmp_path: Path) -> None:
    for directory in (tmp_path, f"{tmp_path}/typo/"):
        with pytest.raises(AssertionError, match="there is no store"):
            run("migrate", command, directory)


@pytest.mark.postgresql
def test_error_names_the_schema_without_stores() -> None:
    with pytest.raises(FormatError, match="in the schema 'typo'"):
        open_view(postgres.database(), naming=Naming(schema="typo"))
