"""After an interrupted copy or import, the same call succeeds. It never mixes rows of two sources."""

import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from threading import Barrier, Thread
from typing import Any

import pytest
from sqlalchemy import Engine, event

from qstore import Event, InvalidInput, LocalKvRepository, LocalQueueRepository, QstoreError, StoreBusy
from qstore.backends.database.inspection import inspect_store
from qstore.transfer import copy, export, import_
from tests.support.filled_stores import fill, new_server, opened, rows
from tests.support.marks import exhaustive, on_postgresql
from tests.support.situations import ROOT

pytestmark = pytest.mark.slow


WAYS = (
    on_postgresql("directory to server"),
    on_postgresql("server to directory"),
    exhaustive(on_postgresql("file to server")),
    exhaustive("file to directory"),
)
each_way = pytest.mark.parametrize("way", WAYS)


def places(way: str, directory: Path) -> tuple[str, str, str]:
    """Return the data directory or server with the original rows, the source of the copy, and the target."""
    start, end = way.split(" to ")
    original = new_server() if start == "server" else f"{directory / 'source'}/"
    target = new_server() if end == "server" else f"{directory / 'target'}/"
    with opened(original) as stores:
        stores.transport.publish_many([(f"g{number % 130:05}", Event(kind="k"), number % 5) for number in range(260)])
        stores.transport.claim("w", 3600)
        stores.localkv.put_many({f"k{number:05}": b"v" for number in range(220)})
        stores.localqueue.send_many([str(number) for number in range(110)])
        assert len(stores.localqueue.receive(5)) == 5
    if start != "file":
        return original, original, target
    export(original, directory / "file")
    return original, str(directory / "file"), target


def transfer(source: str) -> Callable[..., dict[str, int]]:
    return import_ if source.endswith("file") else copy


@pytest.mark.exhaustive_if(way="directory to server")
@each_way
def test_exception_at_any_row_leaves_no_row_and_the_next_call_succeeds(way: str, tmp_path: Path) -> None:
    original, source, target = places(way, tmp_path)
    for stop, error in ((0, RuntimeError), (1, KeyboardInterrupt), (130, RuntimeError), (500, KeyboardInterrupt)):

        def track(lines: Iterable[Any], _total: int, stop: int = stop, error: Any = error) -> Iterable[Any]:
            for number, line in enumerate(lines):
                if number == stop:
                    raise error
                yield line

        with pytest.raises(error):
            transfer(source)(source, target, track=track)
        assert not any(rows(target).values())
    assert transfer(source)(source, target) == {"transport": 390, "localkv": 220, "localqueue": 110}
    assert rows(target) == rows(original)


KILLED = """
import os, signal, sys
from sqlalchemy import Engine, event
from qstore.transfer import copy, import_

source, target, moment, number = sys.argv[1:]

def count(calls=iter(range(10**9))):
    if next(calls) == int(number):
        os.kill(os.getpid(), signal.SIGKILL)

def before_commit(connection):
    url = connection.engine.url
    if "://" in target and url.get_backend_name() == "postgresql" or url.database.startswith(target):
        count()

def track(lines, total):
    if moment == "commit":
        event.listen(Engine, "commit", before_commit)
    for line in lines:
        if moment == "row":
            count()
        yield line

(import_ if source.endswith("file") else copy)(source, target, track=track)
"""


def killed(*arguments: object) -> bool:
    """Copy in another process. Return whether it was killed."""
    done = subprocess.run(
        [sys.executable, "-c", KILLED, *map(str, arguments)], cwd=ROOT, timeout=60, check=False, capture_output=True
    )
    assert done.returncode in (0, -9), done.stderr
    return done.returncode == -9


@pytest.mark.exhaustive_if(way="server to directory")
@pytest.mark.exhaustive_if(moment="row")
@each_way
@pytest.mark.parametrize(
    ("moment", "number"),
    [pytest.param("row", 300, marks=pytest.mark.slow), pytest.param("row", 719, marks=pytest.mark.slow), ("commit", 0)],
)
def test_call_succeeds_after_a_kill_before_the_first_commit(way: str, moment: str, number: int, tmp_path: Path) -> None:
    original, source, target = places(way, tmp_path)
    assert killed(source, target, moment, number)
    assert not any(rows(target).values())
    transfer(source)(source, target)
    assert rows(target) == rows(original)


@pytest.mark.exhaustive_if(way="server to directory")
@pytest.mark.parametrize(
    ("way", "number"), [on_postgresql(pytest.param("server to directory", 1)), ("file to directory", 2)]
)
def test_call_succeeds_after_a_kill_between_the_commits_of_two_files(way: str, number: int, tmp_path: Path) -> None:
    original, source, target = places(way, tmp_path)
    assert killed(source, target, "commit", number)
    assert len({store for (store, _), found in rows(target).items() if found}) == number
    transfer(source)(source, target)
    assert rows(target) == rows(original)
    with opened(target) as stores:
        assert stores.transport.publish("new", Event(kind="k")) == 261
        assert stores.localqueue.send("new") == 111


@pytest.mark.postgresql
def test_all_stores_on_a_server_are_committed_together(tmp_path: Path) -> None:
    _, source, target = places("directory to server", tmp_path)
    assert not killed(source, target, "commit", 1)
    assert rows(target) == rows(source)


def test_rows_that_were_written_after_a_kill_are_not_replaced(tmp_path: Path) -> None:
    _, source, target = places("file to directory", tmp_path)
    assert killed(source, target, "commit", 2)
    with opened(target) as stores:
        for changed in ("a key", "a message"):
            stores.localkv.put("k00001", b"new") if changed == "a key" else stores.localqueue.send("new")
            before = rows(target)
            with pytest.raises(InvalidInput):
                import_(source, target)
            assert rows(target) == before


@pytest.mark.parametrize("target", ["directory", on_postgresql("server")])
def test_of_two_copies_at_once_one_succeeds_and_the_other_changes_nothing(target: str, tmp_path: Path) -> None:
    there = new_server() if target == "server" else f"{tmp_path / 'target'}/"
    for name in ("one", "two"):
        with LocalKvRepository.open(tmp_path / name) as kv:
            kv.put_many({f"{name}{number:05}": b"v" for number in range(500)})
    both, ended = Barrier(2), dict[str, object]()

    def run(name: str) -> None:
        both.wait()
        try:
            ended[name] = copy(tmp_path / name, there)
        except QstoreError as error:
            ended[name] = error

    threads = [Thread(target=run, args=(name,)) for name in ("one", "two")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    [winner] = [name for name, result in ended.items() if result == {"localkv": 500}]
    [loser] = [result for name, result in ended.items() if name != winner]
    assert isinstance(loser, (InvalidInput, StoreBusy))
    assert rows(there)["localkv", "kv"] == rows(str(tmp_path / winner))["localkv", "kv"]


def test_a_copy_accepts_a_store_that_is_created_while_it_searches_the_target(tmp_path, monkeypatch):
    with LocalKvRepository.open(tmp_path / "source") as kv:
        kv.put("a", b"1")
    target = tmp_path / "target"
    target.mkdir()
    with closing(sqlite3.connect(target / "localkv.sqlite")) as empty_file:
        empty_file.execute("PRAGMA journal_mode = WAL")

    def create_after_the_inspection(connection, naming, store):
        state = inspect_store(connection, naming, store)
        if store == "localkv" and not state.exists:
            LocalKvRepository.open(target).close()
        return state

    monkeypatch.setattr("qstore.discovery.search.inspect_store", create_after_the_inspection)
    assert copy(tmp_path / "source", target) == {"localkv": 1}


@pytest.mark.parametrize("target", ["directory", on_postgresql("server")])
def test_no_other_process_can_write_to_the_target_during_a_copy(target: str, tmp_path: Path) -> None:
    fill(str(tmp_path / "source"))
    there = new_server() if target == "server" else f"{tmp_path / 'target'}/"
    with opened(there) as stores:
        writers = [Thread(target=stores.localkv.put, args=("theirs", b"v"))]

        def track(lines: Iterable[Any], _total: int) -> Iterable[Any]:
            writers[0].start()
            writers[0].join(0.3)
            assert writers[0].is_alive()
            return lines

        copy(tmp_path / "source", there, track=track)
        writers[0].join()
        assert stores.localkv.get("theirs") == b"v"
        stores.localkv.delete("theirs")
    assert rows(there) == rows(str(tmp_path / "source"))


@pytest.mark.postgresql
def test_copy_is_refused_if_a_message_is_sent_after_the_rows_were_compared(tmp_path: Path) -> None:
    server = new_server()
    with LocalQueueRepository.open(tmp_path / "source") as queue:
        queue.send("first")

        def send(_connection: object, _cursor: object, statement: str, *_: object) -> None:
            if statement.startswith("SELECT setval"):
                queue.send("late")

        event.listen(Engine, "before_cursor_execute", send)
        try:
            with pytest.raises(InvalidInput, match="the processes that write"):
                copy(tmp_path / "source", server)
        finally:
            event.remove(Engine, "before_cursor_execute", send)
    assert not any(rows(server).values())
