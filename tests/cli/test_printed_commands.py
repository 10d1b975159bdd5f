"""Each command that `doctor` and `explain` print corrects the problem, on files, in applications and on a server."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy.exc import IntegrityError
from typer.testing import CliRunner

from qstore import Event, LocalKvRepository, LocalQueueRepository, StoreBusy, doctor
from qstore.cli import app
from tests.support import postgres
from tests.support.backends import BACKENDS, Backend, backend_of, parameters
from tests.support.cli_runner import run, run_last_line

pytestmark = [
    pytest.mark.exhaustive_if(stores="host"),
    pytest.mark.slow,
]  # each test creates stores and runs several commands


@pytest.fixture(params=parameters(("opened", "host", "postgres")))
def stores(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Backend]:
    """Return stores with messages in two groups of the transport, and an empty localqueue."""
    # In the databases of other tests, `doctor` would use a clock that the tests have replaced.
    urls = [postgres.database()] if request.param == "postgres" else []
    kind: Any = BACKENDS[request.param]
    backend: Backend = kind(tmp_path, *urls)
    backend.transport().publish_many([(group, Event(kind="k")) for group in "aab"])
    backend.localqueue()
    yield backend
    backend.close()
    for url in urls:
        postgres.drop(url)


def place_of(stores: Any) -> str:
    """Return the argument with which the command finds the stores."""
    if not stores.one_writer:
        return str(stores.url.render_as_string(hide_password=False))
    return str(stores.directory if stores.naming.native else stores.path("transport"))


def problems(stores: Backend) -> dict[str, str]:
    """Return the problems that `doctor` finds in the stores, without those of the server."""
    found = doctor(place_of(stores))
    return {each.kind: each.sentence for each in found if each.severity == "problem" and each.kind != "durability"}


def run_commands(output: str) -> None:
    for line in output.splitlines():
        if line.startswith("qstore "):
            run_last_line(line)


def error_of(*arguments: str) -> str:
    """Run a command that fails, and return the error."""
    return str(CliRunner().invoke(app, arguments).exception)


def delivered(stores: Backend) -> list[int]:
    """Claim and ack all messages."""
    transport, seqs = stores.transport(), list[int]()
    while lease := transport.claim("w"):
        seqs.append(lease.seq)
        transport.ack(lease)
    return sorted(seqs)


@pytest.mark.parametrize("command", ["doctor", "explain"])
def test_groups_that_a_program_left_out_are_repaired(command: str, stores: Backend) -> None:
    stores.sql("transport", "DELETE FROM {groups}")
    assert "no row in the groups table" in problems(stores)["orphaned"]
    run_commands(run(command, place_of(stores), code=1 if command == "doctor" else 0))
    assert problems(stores) == {}
    assert delivered(stores) == [1, 2, 3]


def test_sequences_that_a_restore_has_left_out_are_repaired(stores: Backend) -> None:
    """Logical replication does not copy them, either. Then PostgreSQL generates ids that are in use."""
    if stores.one_writer:
        pytest.skip("SQLite continues after the highest id")
    stores.localqueue().send_many(["a", "b"])
    for store, key in (("transport", "seq"), ("localqueue", "id")):
        stores.sql(store, f"SELECT setval(pg_get_serial_sequence('{{messages}}', '{key}'), 1, false)")
    with pytest.raises(IntegrityError):
        stores.transport().publish("a", Event(kind="k"))
    assert "up to 2, so new messages are refused" in problems(stores)["used ids"]
    run_commands(run("doctor", place_of(stores), code=1))
    assert problems(stores) == {}
    assert stores.transport().publish("a", Event(kind="k")) == 4
    assert stores.localqueue().send("c") == 3


def test_missing_table_is_reported_and_created_again(stores: Backend) -> None:
    stores.sql("transport", "DROP TABLE {groups}")
    assert "To check all stores, run: qstore doctor " in error_of("stats", place_of(stores))
    assert "are missing" in problems(stores)["not whole"]
    run_commands(run("doctor", place_of(stores), code=1))
    assert problems(stores) == {}
    assert delivered(stores) == [1, 2, 3]


def test_missing_store_of_an_application_is_reported_and_created_again(stores: Backend) -> None:
    if stores.naming.native:
        pytest.skip("a file of its own is missing with its store")
    stores.sql("localqueue", "DROP TABLE {messages}")
    assert "are missing" in problems(stores)["not whole"]
    run_commands(run("doctor", place_of(stores), code=1))
    assert problems(stores) == {}
    assert stores.localqueue().send("text")


def test_message_without_an_expiry_is_released_although_its_group_has_others(tmp_path: Path) -> None:
    with backend_of("opened", tmp_path) as stores:
        stores.transport().publish_many([("a", Event(kind="k")), ("a", Event(kind="k"))])
        stores.localqueue()
        stores.sql("transport", "UPDATE {messages} SET locked_by = 'gone' WHERE seq = 1")
        assert "1 message is locked without an expiry" in problems(stores)["stuck"]
        run_commands(run("doctor", place_of(stores), code=1))
        assert problems(stores) == {}
        assert delivered(stores) == [1, 2]


@pytest.mark.postgresql
def test_command_for_a_server_has_no_password_and_uses_the_environment_variable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    url = postgres.empty_database().set(username=None, password=None)
    place = url.update_query_dict({"user": "postgres", "password": "s3cret"}).render_as_string(hide_password=False)
    with LocalQueueRepository.open(place) as queue:
        queue.send("text", delay=60)
    assert "s3cret" not in run("explain", place)
    monkeypatch.setenv("DATABASE_URL", place)
    assert run("explain", place).splitlines()[-1] == 'qstore release "$DATABASE_URL" 1 --store localqueue'


def test_release_says_that_a_place_has_only_keys(tmp_path: Path) -> None:
    LocalKvRepository.open(tmp_path).close()
    assert "found only localkv" in error_of("release", str(tmp_path), "1")


def test_error_of_a_locked_store_names_the_command_that_finds_the_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def send(*_: object, **__: object) -> None:
        raise StoreBusy("another connection holds the write lock")

    LocalQueueRepository.open(tmp_path).close()
    monkeypatch.setattr(LocalQueueRepository, "send", send)
    said = error_of("send", str(tmp_path), "text")
    assert said.endswith(f"To find the process that holds the lock, run: qstore doctor {tmp_path}")
