"""If one file of a data directory cannot be read, the commands and views show the stores in the other files."""

import json
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy.exc import OperationalError

from qstore import Event, FormatError, LocalKvRepository, LocalQueueRepository, TransportRepository, doctor, open_view
from tests.support.command import qstore
from tests.support.dashboard_pages import browsing

pytestmark = pytest.mark.slow


def replace(path: Path) -> None:
    path.write_bytes(b"not a database" * 100)


def damage(path: Path) -> None:
    """Overwrite the rows, but not the schema. Such a file can be opened."""
    size = path.stat().st_size
    with path.open("r+b") as file:
        file.seek(size // 2)
        file.write(b"\xff" * (size // 2))


def empty(path: Path) -> None:
    path.write_bytes(b"")


def use_for_another_program(path: Path) -> None:
    path.unlink()
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE kv (id INTEGER PRIMARY KEY, body TEXT)")


@pytest.fixture(params=[replace, damage, empty, use_for_another_program])
def directory(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """A data directory whose `localkv.sqlite` cannot be read."""
    with TransportRepository.open(tmp_path) as transport, LocalQueueRepository.open(tmp_path) as queue:
        transport.publish("order-17", Event(kind="placed"))
        queue.send("text")
    with LocalKvRepository.open(tmp_path) as kv:
        kv.put_many({f"key-{number}": b"v" * 100 for number in range(1000)})
    spoil: Callable[[Path], None] = request.param
    spoil(tmp_path / "localkv.sqlite")
    return tmp_path


def test_commands_show_the_other_stores_and_then_the_error(directory: Path) -> None:
    for command in (("stats",), ("watch", "--count", 1), ("explain",)):
        done = qstore(command[0], directory, *command[1:], cwd=directory)
        assert done.returncode == 2
        assert {"transport", "localqueue"} <= {line.split()[0].strip(":") for line in done.stdout.splitlines() if line}
        [line] = done.stderr.splitlines()
        assert line.startswith(f"qstore {command[0]}: {directory / 'localkv.sqlite'}: ")
    done = qstore("stats", directory, "--json", cwd=directory)
    found = json.loads(done.stdout)
    assert [(each["store"], each["rows"], each["error"] is None) for each in found] == [
        ("transport", 1, True),
        ("localkv", 0, False),
        ("localqueue", 1, True),
    ]
    assert qstore("explain", directory, "order-17", cwd=directory).returncode == 0


def test_a_view_shows_the_other_stores_and_the_error(directory: Path) -> None:
    with open_view(directory) as view:
        assert view.stores == ("transport", "localkv", "localqueue")
        assert [row["payload"] for row in view.peek("queue")] == ["text"]
        with pytest.raises((FormatError, OperationalError), match=r"localkv\.sqlite|no such (table: kv|column: key)"):
            view.peek("keys", 1000)
        for text in (str(view), view._repr_html_()):
            assert f"View of {directory}" in text
            assert "cannot be read" in text
            assert f"{directory / 'localkv.sqlite'}: " in text


def test_doctor_reports_the_problems_of_all_stores(directory: Path) -> None:
    (directory / "transport.sqlite").write_bytes(b"not a database" * 100)
    with LocalQueueRepository.open(directory) as queue:
        queue.dead_letter(queue.receive()[0], "no such order")
    kinds = {(each.subject.split()[0], each.kind) for each in doctor(directory)}
    assert {"cannot be read", "not whole"} & {kind for subject, kind in kinds if subject == "localkv"}
    assert {("transport", "cannot be read"), ("localqueue", "dead letters")} <= kinds


def test_the_dashboard_shows_the_other_stores(directory: Path) -> None:
    replace(directory / "transport.sqlite")
    with browsing(directory) as get:
        assert "text" in get("queue?name=localqueue").text
        assert "localqueue" in get("").text
