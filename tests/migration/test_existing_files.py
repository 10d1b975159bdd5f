"""qstore opens and upgrades stores that another program created.

All rows stay, and the other program can continue. H21.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import insert
from sqlalchemy.orm import Session

from qstore import Event, FormatError, migrate
from qstore.models import KvEntry, KvMeta, TransportMessage
from tests.migration.native_metadata import METADATA
from tests.support.alembic_command import alembic
from tests.support.file_state import opened, schema, unchanged
from tests.support.opening import WAYS, Way, host_engine, open_store, qstore_engine
from tests.support.reference_files import (
    FILLING,
    IN_FILE,
    NOW,
    STORES,
    USING,
    crash,
    make,
    make_complete,
    rows,
    run,
    statements,
)

pytestmark = pytest.mark.slow


def by_the_command(path: Path, store: str) -> None:
    done = alembic("-x", f"url={path}", "upgrade", "heads", cwd=path.parent)
    assert done.returncode == 0, done.stderr


def by_upgrade_on_a_hosts_engine(path: Path, store: str) -> None:
    with host_engine(path) as engine:
        migrate.upgrade(engine, stores=[store])


UPGRADING: dict[str, Way] = {
    **{name: WAYS[name] for name in ("open", "upgrade")},
    "upgrade by a host": by_upgrade_on_a_hosts_engine,
    "alembic": by_the_command,
}


def stamped_revisions(path: Path) -> list[str]:
    with opened(path) as connection:
        return [
            row[0] for row in connection.execute("SELECT version_num FROM qstore_alembic_version ORDER BY 1").fetchall()
        ]


@pytest.mark.exhaustive_if(journal_mode="delete", store="transport")
@pytest.mark.parametrize("way", UPGRADING)
@pytest.mark.parametrize("journal_mode", ["delete", "wal"])
@pytest.mark.parametrize("store", STORES)
def test_file_of_reference_implementation_is_upgraded_with_all_rows(
    tmp_path: Path, store: str, journal_mode: str, way: str
) -> None:
    path = make(tmp_path / f"{store}.sqlite", store, journal_mode=journal_mode, filled=True)
    before = rows(path, store)
    UPGRADING[way](path, store)
    assert rows(path, store) == before
    assert stamped_revisions(path) == [*IN_FILE[store]]
    assert schema(path) == schema(make_complete(tmp_path / "complete", store))


@pytest.mark.parametrize("way", UPGRADING)
@pytest.mark.parametrize("store", STORES)
def test_committed_rows_in_the_wal_of_a_crashed_process_are_kept(tmp_path: Path, store: str, way: str) -> None:
    original = make(tmp_path / "reference", store, filled=True)
    path = crash(tmp_path / f"{store}.sqlite", *statements(store), filled=store)
    UPGRADING[way](path, store)
    assert rows(path, store) == rows(original, store)
    assert stamped_revisions(path) == [*IN_FILE[store]]


@pytest.mark.parametrize("way", UPGRADING)
@pytest.mark.parametrize("store", STORES)
def test_file_that_another_process_has_open_is_upgraded(tmp_path: Path, store: str, way: str) -> None:
    """The other process has written to the WAL, and uses its connection again after the upgrade."""
    path = make(tmp_path / f"{store}.sqlite", store, journal_mode="wal")
    with opened(path) as reference:
        for statement, values in FILLING[store]:
            reference.execute(statement, values).fetchall()
        assert Path(f"{path}-wal").stat().st_size > 0
        before = rows(path, store)
        UPGRADING[way](path, store)
        assert rows(path, store) == before
        answers = [reference.execute(statement, values).fetchall() for statement, values in USING[store]]
    assert (answers, rows(path, store)) == used_by_reference_only(tmp_path, store)


@pytest.mark.parametrize("store", STORES)
def test_reference_statements_return_the_same_results_after_an_upgrade(tmp_path: Path, store: str) -> None:
    path = make(tmp_path / f"{store}.sqlite", store, filled=True)
    open_store(path, store).close()
    with opened(path) as reference:
        for statement in statements(store):  # the reference implementation runs its DDL whenever it opens a file
            reference.execute(statement)
        answers = [reference.execute(statement, values).fetchall() for statement, values in USING[store]]
    assert (answers, rows(path, store)) == used_by_reference_only(tmp_path, store)


def used_by_reference_only(tmp_path: Path, store: str) -> tuple[list[Any], dict[str, list[Any]]]:
    path = make(tmp_path / "not upgraded", store, filled=True)
    with opened(path) as reference:
        answers = [reference.execute(statement, values).fetchall() for statement, values in USING[store]]
    return answers, rows(path, store)


def test_transport_delivers_messages_that_the_reference_implementation_wrote(tmp_path: Path) -> None:
    path = make(tmp_path / "transport.sqlite", "transport", filled=True)
    with open_store(path, "transport", clock=lambda: NOW + 31.0) as transport:
        lease = transport.claim("w2", 5)
        assert (lease.seq, lease.group_id, lease.event.id) == (1, "a", "1")
        assert transport.claim("w3", 5) is None
        transport.ack(lease)
        assert transport.publish("a", Event(kind="k")) == 3


def test_localkv_reads_values_that_the_reference_implementation_wrote(tmp_path: Path) -> None:
    path = make(tmp_path / "localkv.sqlite", "localkv", filled=True)
    with open_store(path, "localkv") as kv:
        assert kv.get("k") == b"\x00\xff"
        assert kv.get("expired") is None
        assert kv.get("ünï😀") == b"v" * 9000


def test_localqueue_delivers_messages_that_the_reference_implementation_wrote(tmp_path: Path) -> None:
    path = make(tmp_path / "localqueue.sqlite", "localqueue", filled=True)
    with open_store(path, "localqueue", clock=lambda: NOW + 0.5) as queue:
        [message] = queue.receive(10)
        assert (message.id, message.payload, message.attempt) == (2, "é😀", 1)
        queue.ack("1:9d3b1c54-0000-4000-8000-000000000000")
        assert queue.send({"a": 1}) == 3
        assert queue.purge() == 2


@pytest.mark.parametrize("way", UPGRADING)
@pytest.mark.parametrize("store", STORES)
def test_tables_created_by_create_all_are_recognized_and_completed(tmp_path: Path, store: str, way: str) -> None:
    path = tmp_path / f"{store}.sqlite"
    with host_engine(path) as engine:
        METADATA[store].create_all(engine)
    UPGRADING[way](path, store)
    complete = make_complete(tmp_path / "complete", store)
    assert rows(path, store) == rows(complete, store)  # includes the marker, which create_all does not write
    # SQLAlchemy writes INTEGER where the format has INT.
    assert repr(schema(path)) == repr(schema(complete)).replace("'INT'", "'INTEGER'")
    assert stamped_revisions(path) == [*IN_FILE[store]]


def test_rows_written_through_the_models_are_kept(tmp_path: Path) -> None:
    path = tmp_path / "localkv.sqlite"
    with host_engine(path) as engine:
        METADATA["localkv"].create_all(engine)
        with Session(engine) as session, session.begin():
            session.add(KvMeta(key="format", value="localkv.v1"))
            session.execute(insert(KvEntry).values(key="k", value=b"v"))
    with open_store(path, "localkv") as kv:
        assert kv.get("k") == b"v"


def test_the_trap_is_real_plain_alembic_cannot_upgrade_existing_tables(tmp_path: Path) -> None:
    """On a database without a version row, CREATE TABLE fails."""
    path = tmp_path / "transport.sqlite"
    with host_engine(path) as engine:
        METADATA["transport"].create_all(engine)
        table: Any = TransportMessage.__table__
        with pytest.raises(Exception, match="already exists"):
            table.create(engine)


@pytest.mark.parametrize("stamping", ["qstore", "host"])
def test_incomplete_tables_are_not_stamped(tmp_path: Path, stamping: str) -> None:
    path = make(tmp_path / "localqueue.sqlite", "localqueue", journal_mode="wal", filled=True)
    run(path, "DROP TABLE messages", journal_mode="wal")
    engine_of: Callable[[Path], Any] = qstore_engine if stamping == "qstore" else host_engine
    with unchanged(tmp_path), engine_of(path) as engine, pytest.raises(FormatError, match="stamp"):
        migrate.stamp(engine, stores=["localqueue"])


@pytest.mark.parametrize("store", STORES)
def test_stamp_completes_the_file_of_another_program(tmp_path: Path, store: str) -> None:
    path = make(tmp_path / f"{store}.sqlite", store, filled=True)
    before = rows(path, store)
    WAYS["stamp"](path, store)
    assert (rows(path, store), stamped_revisions(path)) == (before, [*IN_FILE[store]])
    assert schema(path) == schema(make_complete(tmp_path / "complete", store))


def test_second_upgrade_changes_nothing(tmp_path: Path) -> None:
    path = make(tmp_path / "localkv.sqlite", "localkv", filled=True)
    open_store(path, "localkv").close()
    with unchanged(tmp_path):
        for way in UPGRADING.values():
            way(path, "localkv")
        WAYS["stamp"](path, "localkv")
