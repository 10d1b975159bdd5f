"""`open_view`: what it shows, which targets it accepts, and that it never writes or blocks a writer."""

import asyncio
import os
import re
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import MetaData, create_engine, select, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import create_async_engine

from qstore import (
    FormatError,
    InvalidInput,
    InvalidType,
    LocalKvRepository,
    LocalQueueRepository,
    Naming,
    QstoreError,
    View,
    migrate,
    mount,
    open_view,
)
from tests.support import reference_files
from tests.support.backends import Backend, ManualClock
from tests.support.looking import fill

pytestmark = pytest.mark.slow

STORES = ("transport", "localkv", "localqueue")


def test_a_view_counts_the_rows_of_each_store_by_state(view: View) -> None:
    found = {each.store: each for each in view.summary()}
    assert tuple(found) == view.stores == STORES
    assert found["transport"].states == {"in flight": 1, "delayed": 1, "ready": 2, "waiting": 4}
    assert (found["transport"].rows, found["transport"].groups, found["transport"].oldest) == (8, 4, None)
    assert found["localqueue"].states == {"in flight": 1, "ready": 3}
    assert (found["localqueue"].rows, found["localqueue"].oldest) == (4, 10)
    assert found["localkv"].states == {"live": 2, "expired": 1}
    assert all(each.file > 0 for each in found.values())


def test_the_age_of_a_ready_message_begins_when_its_delay_ends(tmp_path: Path) -> None:
    clock = ManualClock()
    with LocalQueueRepository.open(tmp_path, clock=clock) as queue, open_view(tmp_path, clock=clock) as view:
        queue.send("later", delay=100)
        clock.advance(40)
        assert [(each.oldest, each.oldest_ready) for each in view.summary()] == [(40, None)]
        clock.advance(70)
        assert [(each.oldest, each.oldest_ready) for each in view.summary()] == [(110, 10)]


def test_a_view_prints_a_small_table_as_text_and_html(view: View) -> None:
    lines = str(view).splitlines()
    assert lines[0].startswith("View of ")
    assert lines[1].split()[:4] == ["store", "format", "rows", "ready"]
    assert [line.split()[0] for line in lines[2:]] == list(STORES)
    assert re.search(r"transport +transport\.v1\S* +8 +2 +4 +1 +1 +0 +n/a +\d", lines[2])
    assert re.search(r"localkv +localkv\.v1\S* +3 +1 +n/a +\d", lines[3])
    html = view._repr_html_()
    assert html.count("<tr>") == 4
    assert '<td style="text-align: right">10 s</td>' in html
    assert max(map(len, lines)) < 120 or "postgresql" in lines[0]


def test_a_view_of_one_file_has_one_store_and_an_engine_for_queries(tmp_path: Path) -> None:
    with LocalQueueRepository.open(tmp_path) as queue, open_view(tmp_path / "localqueue.sqlite") as view:
        queue.send("here")
        assert view.stores == ("localqueue",)
        with view.engine.connect() as connection:
            assert connection.scalars(select(view.models.QueueMessage.payload_data)).all() == ["here"]
        with pytest.raises(FormatError, match="no transport in this view"):
            view.peek("messages")


def test_a_view_of_several_files_has_an_engine_for_each(view: View) -> None:
    if len({*view.engines.values()}) == 1:
        assert view.engine is view.engines["transport"]
    else:
        with pytest.raises(InvalidInput, match="found 3"):
            _ = view.engine


@pytest.mark.parametrize("store", STORES)
def test_a_view_shows_a_file_that_only_the_reference_implementation_has_used(store: str, tmp_path: Path) -> None:
    path = tmp_path / "by-the-seed.sqlite"
    reference_files.make(path, store)
    before = path.read_bytes()
    with open_view(path) as view:
        [found] = view.summary()
        assert (found.store, found.revision) == (store, None)
        assert f"{store}.v1" in str(view)
    assert path.read_bytes() == before


def test_an_application_database_is_recognized_with_any_prefix(tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.sqlite'}")
    migrate.upgrade(engine, naming=Naming("mine_"))
    with open_view(tmp_path / "shop.sqlite") as view:
        assert view.stores == STORES
        assert view.models.TransportMessage.__table__.name == "mine_transport_messages"
    migrate.upgrade(engine, naming=Naming("other_"))
    with open_view(tmp_path / "shop.sqlite") as view:
        assert view.queues == ("mine_transport", "mine_localqueue", "other_transport", "other_localqueue")
        with pytest.raises(InvalidInput, match=r"'mine_', 'other_'"):
            _ = view.models
    with open_view(engine, naming=Naming("other_")) as view:
        assert view.engine is engine
    engine.dispose()


def test_a_view_of_an_applications_connection_reads_in_its_transaction(tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.sqlite'}")
    stores = mount(MetaData())
    migrate.upgrade(engine, naming=stores.naming)
    with engine.connect() as connection:
        stores.localqueue(connection).send("not yet committed")
        assert open_view(connection).summary()[2].rows == 1
        assert connection.in_transaction()
        assert open_view(engine).summary()[2].rows == 0
    engine.dispose()


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (lambda path: None, "there is no store"),
        (lambda path: path.mkdir(), "there is no store"),
        (lambda path: path.write_bytes(b"not a database" * 100), "not a readable SQLite database"),
        (lambda path: path.write_bytes(b""), "no store"),
    ],
)
def test_a_target_without_a_store_is_named_in_the_error_and_not_changed(
    make: Callable[[Path], object], said: str, tmp_path: Path
) -> None:
    path = tmp_path / "other"
    make(path)
    before = path.read_bytes() if path.is_file() else None
    with pytest.raises(FormatError, match=said) as refused:
        open_view(path)
    assert str(path) in str(refused.value)
    assert before is None or path.read_bytes() == before
    assert [each.name for each in tmp_path.rglob("*")] == ([] if not path.exists() else ["other"])


def test_a_database_of_another_application_is_refused_and_not_changed(tmp_path: Path) -> None:
    path = tmp_path / "theirs.sqlite"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE messages (id INTEGER PRIMARY KEY, body TEXT)")
        connection.commit()
    before = path.read_bytes()
    with pytest.raises(FormatError, match="messages"):
        open_view(path)
    assert path.read_bytes() == before
    assert os.listdir(tmp_path) == ["theirs.sqlite"]


def test_a_view_changes_no_byte_and_leaves_no_file_behind(tmp_path: Path, clock: ManualClock) -> None:
    backend = Backend(tmp_path)
    fill(backend, clock)
    backend.close()
    before = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    with open_view(tmp_path) as view:
        str(view)
        view.peek("messages")
        view.explain("held")
        view.explain(key="zone")  # the key is expired, and the view does not delete it
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_the_engine_of_a_view_cannot_write(tmp_path: Path) -> None:
    LocalKvRepository.open(tmp_path).close()
    with (
        open_view(tmp_path / "localkv.sqlite") as view,
        view.engine.connect() as connection,
        pytest.raises(OperationalError, match="readonly"),
    ):
        connection.execute(text("INSERT INTO kv (key, value) VALUES ('a', 'b')"))


def test_a_view_works_while_another_connection_has_the_write_lock(tmp_path: Path, clock: ManualClock) -> None:
    backend = Backend(tmp_path)
    fill(backend, clock)
    with closing(sqlite3.connect(tmp_path / "transport.sqlite", isolation_level=None)) as writer:
        writer.execute("BEGIN IMMEDIATE")
        writer.execute("DELETE FROM messages")
        with open_view(tmp_path) as view:
            assert view.summary()[0].rows == 8
            assert len(view.peek("messages", 10)) == 8
        writer.execute("ROLLBACK")
    backend.close()


def test_a_view_works_in_a_running_event_loop_and_refuses_an_async_engine(
    tmp_path: Path,
) -> None:
    """The error for an async engine says what to pass instead."""
    LocalQueueRepository.open(tmp_path).close()
    path = tmp_path / "localqueue.sqlite"

    async def cell() -> None:
        with open_view(path) as view:
            assert view.summary()[0].rows == 0
            assert view.peek("queue") == []
        engine = create_async_engine(f"sqlite+aiosqlite:///{path}")
        with pytest.raises(InvalidType, match=r"AsyncEngine.*pass the path or URL of the database$"):
            open_view(engine)  # type: ignore[arg-type]  # wrong on purpose
        await engine.dispose()

    asyncio.run(cell())


UNPRIVILEGED = """
import os, sys, tempfile
import qstore.explore  # the other user may be unable to read Python's own modules
if os.geteuid() == 0:
    os.setuid(65534)
for arguments in ({}, {"immutable": True}):
    try:
        with qstore.open_view(sys.argv[1], **arguments) as view:
            print(view.summary()[0].rows, view.explain(key="a"))
    except qstore.FormatError as error:
        print(error)
"""

ENGINE = """
import sqlalchemy
engine = sqlalchemy.create_engine("sqlite:///" + sys.argv[1])
"""


def test_a_read_only_file_in_a_read_only_directory_is_refused_or_read_as_immutable(
    read_only_file: Path,
) -> None:
    """With `immutable=True`, SQLite needs no `-wal` and `-shm` files."""
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", UNPRIVILEGED, str(read_only_file)],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    refused, read = done.stdout.splitlines()
    assert str(read_only_file) in refused
    assert "directory must exist and be writable for the -wal and -shm files" in refused
    assert "open_view(path, immutable=True)" in refused
    assert read == "1 Key 'a' is live, 1 byte, and never expires."
    assert os.listdir(read_only_file.parent) == ["localkv.sqlite"]


def test_an_engine_on_a_file_in_a_read_only_directory_is_read_as_immutable(read_only_file: Path) -> None:
    program = UNPRIVILEGED.replace("if os.geteuid", ENGINE + "if os.geteuid").replace("view(sys.argv[1]", "view(engine")
    command = [sys.executable, "-W", "error", "-c", program, str(read_only_file)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.splitlines()[-1] == "1 Key 'a' is live, 1 byte, and never expires."
    assert os.listdir(read_only_file.parent) == ["localkv.sqlite"]


def test_immutable_view_has_the_rows_of_the_write_ahead_log(tmp_path: Path) -> None:
    """SQLite's option `immutable` ignores the log."""
    with LocalKvRepository.open(tmp_path) as kv:
        kv.put("a", b"1")
        with open_view(tmp_path, immutable=True) as view:
            assert view.summary()[0].rows == 1


def test_open_view_imports_no_optional_library_and_no_alembic(tmp_path: Path) -> None:
    LocalQueueRepository.open(tmp_path).close()
    script = (
        "import sys, qstore\n"
        f"with qstore.open_view({str(tmp_path)!r}) as view: str(view); view.explain(id=1)\n"
        "print(*sorted({'pandas', 'polars', 'numpy', 'matplotlib', 'alembic', 'rich', 'typer'} & set(sys.modules)))"
    )
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", script], capture_output=True, text=True, timeout=60, check=True
    )
    assert done.stdout.strip() == ""


def test_a_closed_view_says_that_it_is_closed(tmp_path: Path) -> None:
    LocalQueueRepository.open(tmp_path).close()
    view = open_view(tmp_path)
    view.close()
    for read in (view.summary, view.queue, lambda: view.explain(id=1)):
        with pytest.raises(QstoreError, match="this view is closed"):
            read()
    assert "this view is closed" in str(view)


def test_a_view_shows_an_error_if_its_file_was_deleted(tmp_path: Path) -> None:
    LocalKvRepository.open(tmp_path).close()
    with open_view(tmp_path) as view:
        (tmp_path / "localkv.sqlite").unlink()
        assert "there is no store" in str(view)
        assert "there is no store" in view._repr_html_()
