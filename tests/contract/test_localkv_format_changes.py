"""A repository stays correct if the format of its store changes, or if it shares a mount with another format."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Event, Semaphore
from typing import Any

import pytest
from sqlalchemy import Engine, NullPool, create_engine, event
from sqlalchemy.orm import DeclarativeBase, Session

from qstore import FormatError, LocalKvRepository, StoreBusy, migrate, mount, open_engine
from qstore.models import KvEntryV2
from tests.contract.formats import V1, V2
from tests.support.backends import MOUNTED, Backend, MySQLServerBackend, ServerBackend, TursoBackend
from tests.support.databases import empty_database
from tests.support.marks import POSTGRESQL

WRITES: dict[str, Callable[[Any], object]] = {
    "put": lambda kv: kv.put("k", b"2"),
    "if_not_exists": lambda kv: kv.put("expired", b"2", if_not_exists=True),
    "if_value": lambda kv: kv.put("k", b"2", if_value=b"1"),
    "compare_and_set": lambda kv: kv.compare_and_set("new", None, b"2"),
    "put_many": lambda kv: kv.put_many({"k": b"2"}) is None,
    "increment": lambda kv: kv.increment("k") == 2,
    "increment of a new key": lambda kv: kv.increment("new", 2) == 2,
}
"""Each one returns True, and writes the value 2 to one key."""


def change_format(backend: Backend, to: str) -> None:
    """Run the migration on another engine, as another process does."""
    path = backend.path("localkv")
    if not backend.one_writer:
        assert isinstance(backend, (ServerBackend, MySQLServerBackend))
        engine = create_engine(backend.url, poolclass=NullPool)
    else:
        engine = open_engine(f"sqlite+turso:///{path}" if isinstance(backend, TursoBackend) else path)
    try:
        (migrate.upgrade if to == V2 else migrate.downgrade)(engine, naming=backend.naming, to=to)
    finally:
        engine.dispose()


def change_by_hand(backend: Backend, to: str) -> None:
    """The column gets a default, so the database would accept a write without a version."""
    change = "ADD COLUMN version VARCHAR(32) NOT NULL DEFAULT 'old'" if to == V2 else "DROP COLUMN version"
    backend.sql("localkv", f"ALTER TABLE {{kv}} {change}")
    backend.sql("localkv", "UPDATE {meta} SET value = ? WHERE key = 'format'", to)


@pytest.mark.parametrize("change", [pytest.param(change_format, marks=pytest.mark.slow), change_by_hand])
def test_first_write_after_a_change_has_the_new_format(
    backend: Backend, change: Callable[[Backend, str], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("qstore.localkv.sweep.PACE", 0)
    kv = backend.localkv()

    def refill() -> None:
        kv.delete("new")
        kv.put("k", b"1")
        kv.put("expired", b"1", ttl=0)

    for name, write in WRITES.items():
        refill()
        change(backend, V2)
        old = backend.sql("localkv", "SELECT version FROM {kv}")
        assert write(kv) is True, name
        [written] = backend.sql("localkv", "SELECT version FROM {kv} WHERE value = ?", b"2")
        assert written not in old, name

        refill()
        change(backend, V1)
        if backend.joins and isinstance(backend, ServerBackend):
            with pytest.raises(FormatError, match="roll back and repeat"):
                write(kv)
        assert write(kv) is True, name
        assert backend.sql("localkv", "SELECT count(*) FROM {kv} WHERE value = ?", b"2") == [(1,)], name


def test_versions_are_those_of_the_present_format_and_a_cursor_outlasts_a_change(backend: Backend) -> None:
    kv: Any = backend.localkv()
    kv.put_many({"k": b"1", "l": b"1"})
    cursor = kv.scan_prefix("", limit=1).next_cursor
    for _ in range(7):  # psycopg prepares a statement after five calls
        assert kv.get_entry("k").version is None
    change_format(backend, V2)
    assert kv.scan_prefix("", cursor=cursor).items == [("l", b"1")]
    for _ in range(7):
        assert kv.put("k", b"2", if_version=kv.get_entry("k").version)
    token = kv.get_entry("k").version
    change_format(backend, V1)
    assert kv.get_entry("k").version is None
    for _ in range(2):
        with pytest.raises(FormatError) as caught:
            kv.delete("k", if_version=token)
        assert caught.value.found == V1
    assert kv.get("k") == b"2"


def test_writers_lose_nothing_during_migrations(shared_backend: Backend) -> None:
    kv = shared_backend.localkv()
    done, written = Event(), Semaphore(0)

    def count() -> int:
        total = 0
        while not done.wait(0.002):
            with suppress(StoreBusy):
                kv.increment("count")
                total += 1
                written.release()
        return total

    with ThreadPoolExecutor(3) as threads:
        writers = [threads.submit(count) for _ in range(3)]
        try:
            for to in (V2, V1, V2):
                change_format(shared_backend, to)
                while written.acquire(blocking=False):
                    pass
                assert all(written.acquire(timeout=20) for _ in range(6))
        finally:
            done.set()
    assert kv.get("count") == b"%d" % sum(writer.result() for writer in writers)


@pytest.fixture(params=["sqlite", POSTGRESQL])
def engines(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[dict[str, Engine]]:
    """Return a mounted store in each format. On a server, they are two schemas of one database."""
    with empty_database(request.param, tmp_path / "1") as first, empty_database("sqlite", tmp_path / "2") as second:
        both = {V1: first, V2: second}
        if request.param == "postgresql":
            with first.begin() as connection:
                connection.exec_driver_sql("CREATE SCHEMA tenant")
            both[V2] = first.execution_options(schema_translate_map={None: "tenant"})
        for marker, engine in both.items():
            migrate.upgrade(engine, naming=MOUNTED, stores=["localkv"], formats=[marker])
        yield both


def test_one_mount_serves_both_formats_with_one_statement_for_each_write(engines: dict[str, Engine]) -> None:
    class Base(DeclarativeBase):
        pass

    stores = mount(Base)
    statements: list[str] = []

    def note(*given: Any) -> None:
        statements.append(given[2])

    for is_first in (True, False):
        for marker, engine in engines.items():
            statements.clear()
            event.listen(engine, "before_cursor_execute", note)
            with Session(engine) as session, session.begin():
                stores.localkv(session).put("k", b"")
                assert is_first or sum("localkv_" in each for each in statements) == 1
                entry = stores.localkv(session).get_entry("k")
                assert entry is not None
                assert (entry.version is not None) is (marker == V2)
            event.remove(engine, "before_cursor_execute", note)


@pytest.mark.postgresql
def test_snapshot_from_before_the_change_writes_a_version(engine: Engine) -> None:
    with engine.execution_options(isolation_level="REPEATABLE READ").begin() as early:
        early.exec_driver_sql("SELECT 1")
        with engine.begin() as other:
            other.exec_driver_sql("ALTER TABLE qstore_localkv_kv ADD COLUMN version TEXT NOT NULL DEFAULT 'old'")
            other.exec_driver_sql("UPDATE qstore_localkv_meta SET value = 'localkv.v2'")
        LocalKvRepository(early).put("k", b"")
        assert len(early.exec_driver_sql("SELECT version FROM qstore_localkv_kv").scalar_one()) == 32


@pytest.mark.parametrize("column", [None, "version TEXT"], ids=["without a marker", "with NULL"])
def test_versions_work_in_a_table_that_no_revision_has_made(tmp_path: Path, column: str | None) -> None:
    with empty_database("sqlite", tmp_path / "file") as engine, engine.begin() as connection:
        KvEntryV2.metadata.create_all(connection)
        kv: Any = LocalKvRepository(connection)
        kv.put_many({"k": b"1", "l": b"1"})
        if column is not None:
            connection.exec_driver_sql("ALTER TABLE kv DROP COLUMN version")
            connection.exec_driver_sql(f"ALTER TABLE kv ADD COLUMN {column}")
        token = kv.get_entry("k").version
        assert [kv.put("k", b"2", if_version=token) for _ in range(2)] == [True, False]
