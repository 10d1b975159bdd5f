"""The turso backend on one machine: its engine, and what it refuses.

`tests/concurrency` shares files between processes.
"""

import platform
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("turso", reason="the extra test-all contains it")

from sqlalchemy import Engine, MetaData, create_engine, event, select, text
from sqlalchemy.orm import Session

import qstore
from qstore import (
    BackendUnsupported,
    InvalidInput,
    LocalKvRepository,
    LocalQueueRepository,
    StoreBusy,
    TransportRepository,
    migrate,
    open_engine,
)
from qstore.backends.turso import connection as opened
from tests.integration import turso_forks
from tests.support.marks import exhaustive

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[3]
SCENARIO = """
import sys; from pathlib import Path; from tests.integration import turso_forks
getattr(turso_forks, sys.argv[1])(Path(sys.argv[2]), sys.argv[3])
"""


@pytest.fixture
def turso_engine(tmp_path: Path) -> Iterator[Engine]:
    """Open an engine of qstore with turso on a new file."""
    engine = open_engine(f"sqlite+turso:///{tmp_path}/localqueue.sqlite")
    migrate.upgrade(engine)
    yield engine
    engine.dispose()


def test_turso_creates_its_shared_index_and_qstore_a_lock_file(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path, backend="turso") as kv:
        kv.put("k", b"v")
        assert {path.name for path in tmp_path.iterdir()} >= {"localkv.sqlite-tshm", "localkv.sqlite.lock"}


def test_a_turso_version_without_the_shared_index_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(opened, "FEATURES", "multi_process_wal")
    with pytest.raises(BackendUnsupported, match="-tshm"):
        LocalKvRepository.open(tmp_path, backend="turso")
    monkeypatch.undo()
    LocalKvRepository.open(tmp_path, backend="turso").close()


@pytest.mark.parametrize("end", [exhaustive("_exit"), "exit", "close"])
def test_a_forked_child_gets_an_error_and_does_no_harm(tmp_path: Path, end: str) -> None:
    _run(turso_forks.a_child_is_refused.__name__, tmp_path, end)


@pytest.mark.parametrize("end", [exhaustive("_exit"), "exit"])
def test_a_running_forked_child_does_not_block_other_processes(tmp_path: Path, end: str) -> None:
    _run(turso_forks.a_child_that_lives_on_keeps_nobody_out.__name__, tmp_path, end)


def test_a_forked_child_can_open_a_file_that_its_parent_has_closed(tmp_path: Path) -> None:
    _run(turso_forks.a_child_of_a_process_that_has_closed_it_opens_it.__name__, tmp_path, "_exit")


def _run(scenario: str, directory: Path, end: str) -> None:
    """Run a scenario in a new process, which has no other threads and may be aborted."""
    result = subprocess.run(
        [sys.executable, "-c", SCENARIO, scenario, str(directory), end],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, "")


def test_a_mapped_class_returns_bytes_unchanged(tmp_path: Path) -> None:
    """The dialect of pyturso cannot bind bytes."""
    with LocalKvRepository.open(tmp_path, backend="turso") as kv:
        kv.put("k", b"\0\xff")
        with qstore.open_engine(f"sqlite+turso:///{tmp_path}/localkv.sqlite").connect() as reading:
            engine = reading.engine
            entry = qstore.models.KvEntry
            assert reading.execute(select(entry.key).where(entry.value == b"\0\xff")).scalars().all() == ["k"]
        engine.dispose()


def test_without_the_extra_the_error_names_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "turso", None)
    for call in (
        lambda: LocalKvRepository.open(tmp_path, backend="turso"),
        lambda: open_engine(f"sqlite+turso:///{tmp_path}/localkv.sqlite"),
    ):
        with pytest.raises(BackendUnsupported, match=r"qstore\[turso\]"):
            call()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("system", "library"), [("win32", "glibc"), ("linux", "")])
def test_turso_is_refused_on_unsupported_platforms(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, system: str, library: str
) -> None:
    monkeypatch.setattr(sys, "platform", system)
    monkeypatch.setattr(platform, "libc_ver", lambda: (library, ""))
    with pytest.raises(BackendUnsupported, match="SQLite"):
        open_engine(f"sqlite+turso:///{tmp_path}/localkv.sqlite")


def test_an_unknown_backend_and_a_backend_for_a_server_url_are_refused() -> None:
    wrong: Any = "duckdb"
    with pytest.raises(InvalidInput, match="backend"):
        LocalKvRepository.open("data", backend=wrong)
    with pytest.raises(InvalidInput, match="backend"):
        LocalKvRepository.open("postgresql+psycopg://localhost/db", backend="turso")


def test_the_dialect_of_pyturso_is_refused(tmp_path: Path) -> None:
    try:
        engine = create_engine(f"sqlite+turso:///{tmp_path}/localkv.sqlite")
    except ImportError as error:
        # pyturso's dialect does not support the oldest supported SQLAlchemy, so there is nothing to refuse.
        pytest.skip(f"the dialect of pyturso cannot be imported: {error}")
    with pytest.raises(BackendUnsupported, match="qstore_turso"):
        LocalKvRepository(engine)
    engine.dispose()


def test_application_tables_and_stores_share_one_transaction(tmp_path: Path) -> None:
    engine = create_engine(f"sqlite+qstore_turso:///{tmp_path}/host.sqlite")
    stores = qstore.mount(MetaData())
    migrate.upgrade(engine, naming=stores.naming)
    with Session(engine) as session:
        session.execute(text("CREATE TABLE orders (name TEXT)"))
        session.commit()
        session.execute(text("INSERT INTO orders VALUES ('a')"))
        stores.localqueue(session).send("a")
        session.rollback()
        session.execute(text("INSERT INTO orders VALUES ('b')"))
        stores.localqueue(session).send("b")
        session.commit()
        assert session.execute(text("SELECT name FROM orders")).scalars().all() == ["b"]
    assert [message.payload for message in stores.localqueue(engine).receive(5)] == ["b"]
    engine.dispose()


def test_an_engine_in_autocommit_mode_commits_each_statement(turso_engine: Engine) -> None:
    with turso_engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.execute(text("CREATE TABLE other (x)"))
        connection.execute(text("INSERT INTO other VALUES (1)"))
        connection.rollback()
        assert connection.execute(text("SELECT x FROM other")).all() == [(1,)]


def test_event_listeners_see_the_statements(turso_engine: Engine) -> None:
    heard: list[str] = []
    event.listen(turso_engine, "before_cursor_execute", lambda *it: heard.append(it[2]))
    queue = LocalQueueRepository(turso_engine)
    queue.send("a")
    assert [message.payload for message in queue.receive()] == ["a"]
    assert any("INSERT INTO messages" in sql for sql in heard)


def test_a_read_only_engine_never_writes(turso_engine: Engine) -> None:
    LocalQueueRepository(turso_engine).send("a")
    engine = open_engine(turso_engine.url, read_only=True)
    with pytest.raises(BackendUnsupported, match="read-only"):
        LocalQueueRepository(engine).send("b")
    with engine.connect() as connection:
        assert connection.execute(text("SELECT count(*) FROM messages")).scalar() == 1
    engine.dispose()
    assert LocalQueueRepository(turso_engine).send("c") == 2


def test_a_full_store_raises_store_full(tmp_path: Path) -> None:
    with LocalKvRepository.open(tmp_path, backend="turso") as kv:
        engine = open_engine(f"sqlite+turso:///{tmp_path}/localkv.sqlite")
        with engine.connect() as connection:
            connection.execute(text("PRAGMA max_page_count = 10"))
        with pytest.raises(qstore.StoreFull):
            kv.put("k", bytes(200_000))
        engine.dispose()
        assert kv.get("k") is None


def test_a_lock_of_another_process_raises_store_busy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from tests.support import turso

    with TransportRepository.open(tmp_path / "transport.sqlite", backend="turso", event_type=str) as transport:
        engine: Any = transport._engine
        event.listen(engine.pool, "connect", lambda driver, _: driver.execute("PRAGMA busy_timeout = 50"))
        engine.pool.dispose()
        with turso.locked(tmp_path / "transport.sqlite"), pytest.raises(StoreBusy):
            transport.publish("g", "a")
        assert transport.publish("g", "b") == 1
