"""The side tables: added to files that other programs created, removed by a downgrade, and correct in between."""

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from qstore import Event, FormatError, LocalQueueRepository, TransportRepository, migrate, open_view
from qstore.formats import FORMATS
from tests.migration.used_files import WITH_SIDE_TABLES, drained, drained_by_reference, filled
from tests.support.backends import MOUNTED
from tests.support.file_state import dump, schema, table_names, unchanged
from tests.support.opening import WAYS, host_engine, open_store, qstore_engine
from tests.support.reference import ReferenceLocalQueue, ReferenceTransport
from tests.support.reference_files import IN_FILE, SIDE_TABLES, make_complete, rows, run

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("way", ["open", "open existing", "upgrade"])
@pytest.mark.parametrize("store", WITH_SIDE_TABLES)
def test_file_of_another_program_gets_side_tables_and_keeps_its_rows(tmp_path: Path, store: str, way: str) -> None:
    path = filled(tmp_path / "in use.sqlite", store)
    before = rows(path, store)
    WAYS[way](path, store)
    assert rows(path, store) == before
    assert schema(path) == schema(make_complete(tmp_path / "complete", store))
    with qstore_engine(path) as engine:
        assert migrate.current(engine) == IN_FILE[store]
        assert migrate.check(engine) == ()
    expected = drained_by_reference(filled(tmp_path / "reference.sqlite", store), store)
    assert drained(path, store) == expected
    assert len(expected) > 200


@pytest.mark.parametrize("store", WITH_SIDE_TABLES)
def test_read_only_view_adds_no_side_tables(tmp_path: Path, store: str) -> None:
    filled(tmp_path / f"{store}.sqlite", store)
    with unchanged(tmp_path), open_view(tmp_path) as view:
        [summary] = view.summary()
        assert summary.rows > 200


@pytest.mark.parametrize("store", WITH_SIDE_TABLES)
def test_downgrade_leaves_the_file_as_the_other_program_created_it(tmp_path: Path, store: str) -> None:
    path = filled(tmp_path / f"{store}.sqlite", store)
    before = dump(path)
    for _ in range(2):
        with qstore_engine(path) as engine:
            migrate.upgrade(engine)
            assert set(SIDE_TABLES[store]) <= table_names(path)
            migrate.downgrade(engine)
            assert migrate.current(engine) == ()
        assert dump(path) == before


@pytest.mark.parametrize("store", WITH_SIDE_TABLES)
def test_upgrade_refuses_a_side_table_of_another_application_and_changes_nothing(tmp_path: Path, store: str) -> None:
    path = filled(tmp_path / f"{store}.sqlite", store)
    run(path, f"CREATE TABLE {SIDE_TABLES[store][0]} (precious TEXT)", journal_mode="wal")
    for way in ("open", "upgrade"):
        with unchanged(tmp_path), pytest.raises(FormatError, match="precious"):
            WAYS[way](path, store)


@pytest.mark.parametrize(
    "other",
    [
        "CREATE INDEX idx_group_schedule ON groups (priority)",
        "CREATE TRIGGER schedule_group_insert AFTER INSERT ON messages BEGIN SELECT 1; END",
    ],
)
def test_upgrade_replaces_an_index_or_trigger_that_belongs_to_another_table(tmp_path: Path, other: str) -> None:
    path = filled(tmp_path / "transport.sqlite", "transport")
    run(path, other, journal_mode="wal")
    with qstore_engine(path) as engine:
        migrate.upgrade(engine)
        assert migrate.check(engine) == ()
    assert schema(path) == schema(make_complete(tmp_path / "complete", "transport"))


def test_upgrade_logs_that_it_fills_the_side_tables(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = filled(tmp_path / "transport.sqlite", "transport")
    with caplog.at_level(logging.INFO, "qstore.migrate"), qstore_engine(path) as engine:
        migrate.upgrade(engine)
    [line] = [record.getMessage() for record in caplog.records if record.name == "qstore.migrate"]
    assert str(path) in line


def test_claims_of_an_open_store_fail_after_a_downgrade_until_the_next_upgrade(tmp_path: Path) -> None:
    path = tmp_path / "transport.sqlite"
    with open_store(path, "transport", event_type=str) as transport, qstore_engine(path) as engine:
        for number in range(3):
            transport.publish_many([(f"g{each}", f"{number}") for each in range(3)])
            lease = transport.claim("w", 60)
            assert lease is not None
            migrate.downgrade(engine)
            with pytest.raises(FormatError, match=r"migrate\.upgrade"):
                transport.claim("w", 60)
            transport.ack(lease)
            migrate.upgrade(engine)
        assert migrate.check(engine) == ()
        left = 0
        while (lease := transport.claim("w", 60)) is not None:
            transport.ack(lease)
            left += 1
    assert left == 9 - 3


REFERENCES: dict[str, Callable[[Path], Any]] = {"transport": ReferenceTransport, "localqueue": ReferenceLocalQueue}


@pytest.mark.parametrize("store", WITH_SIDE_TABLES)
def test_reference_statements_work_on_a_file_with_side_tables(tmp_path: Path, store: str) -> None:
    path = tmp_path / f"{store}.sqlite"
    open_store(path, store).close()
    with REFERENCES[store](path) as reference:
        for statement in reference.DDL:
            reference.connection.execute(statement)
        if store == "transport":
            reference.publish("g", '"e"')
            lease = reference.claim("w", 5)
            assert lease.group_id == "g"
            reference.nack(lease)
        else:
            reference.send("m")
            [message] = reference.receive()
            reference.nack(message.receipt_handle)
    with qstore_engine(path) as engine:
        assert migrate.check(engine) == ()
    assert len(drained(path, store)) == 1


def test_mounted_stores_without_side_tables_get_them_with_the_next_upgrade(tmp_path: Path) -> None:
    path = tmp_path / "host.db"
    with host_engine(path) as engine:
        migrate.upgrade(engine, naming=MOUNTED)
        TransportRepository(engine, naming=MOUNTED, event_type=str).publish("g", "e")
        LocalQueueRepository(engine, naming=MOUNTED).send("m")
        for store in WITH_SIDE_TABLES:
            run(path, *FORMATS[store].schemas["sqlite"].drop_extras(MOUNTED.of(store)))
        assert len(migrate.check(engine, naming=MOUNTED)) == 2
        migrate.upgrade(engine, naming=MOUNTED)
        assert migrate.check(engine, naming=MOUNTED) == ()
        assert TransportRepository(engine, naming=MOUNTED, event_type=str).claim("w", 5) is not None
        assert len(LocalQueueRepository(engine, naming=MOUNTED).receive()) == 1


def test_ids_of_dead_letters_are_not_used_again_after_a_repair(tmp_path: Path) -> None:
    path = tmp_path / "localqueue.sqlite"
    with LocalQueueRepository.open(path) as queue:
        queue.send_many(["a", "b"])
        for message in queue.receive(2):
            queue.dead_letter(message)
    run(path, "DELETE FROM sqlite_sequence", "DROP INDEX idx_messages_fresh")  # as if a migration had rebuilt the table
    with LocalQueueRepository.open(path) as queue:
        assert queue.send("c") == 3
        assert queue.redrive() == 2


def test_purge_removes_the_redeliveries(tmp_path: Path) -> None:
    with open_store(tmp_path / "localqueue.sqlite", "localqueue") as queue:
        queue.send_many(["m"] * 3)
        queue.receive(3, visibility_timeout=0)
        queue.receive(1)
        assert queue.purge() == 3
    assert len(dump_of(tmp_path / "localqueue.sqlite", "redeliveries")) == 0


def test_redeliveries_whose_messages_another_program_deleted_are_removed_by_the_next_receive(tmp_path: Path) -> None:
    path = tmp_path / "localqueue.sqlite"
    clock = iter(range(1000, 2000))
    with open_store(path, "localqueue", clock=lambda: float(next(clock))) as queue:
        queue.send_many([str(number) for number in range(500)])
        assert len(queue.receive(500, visibility_timeout=0)) == 500
        queue.receive(1, visibility_timeout=500)
        assert len(dump_of(path, "redeliveries")) == 499
        run(path, "DELETE FROM messages WHERE id <> 400", journal_mode="wal")
        assert [message.id for message in queue.receive(10)] == [400]
    assert dump_of(path, "redeliveries") == []


def dump_of(path: Path, table: str) -> list[str]:
    """The rows of a table, as INSERT statements."""
    return [line for line in dump(path) if line.startswith(f'INSERT INTO "{table}"')]


def test_seqs_of_dead_letters_are_not_used_again_after_a_repair(tmp_path: Path) -> None:
    path = tmp_path / "transport.sqlite"
    with TransportRepository.open(path) as transport:
        transport.publish_many([("a", Event(kind="a")), ("b", Event(kind="b"))])
        for lease in transport.claim_many("w", 2):
            transport.dead_letter(lease)
    run(path, "DELETE FROM sqlite_sequence", "DROP INDEX idx_messages_group")  # as if a migration had rebuilt the table
    with TransportRepository.open(path) as transport:
        assert transport.publish("a", Event(kind="c")) == 3
        assert transport.redrive() == 2
        assert [lease.event.kind for lease in transport.claim_many("w", 5)] == ["a", "b"]


def test_message_is_still_delivered_after_another_program_has_emptied_the_side_table(tmp_path: Path) -> None:
    path = tmp_path / "transport.sqlite"
    for attempt in (1, 2):
        with TransportRepository.open(path) as transport:
            if attempt == 1:
                transport.publish("a", Event(kind="a"))
            [lease] = transport.claim_many("w", 5)
            assert lease.attempt == attempt
            transport.nack(lease)
    run(path, "DELETE FROM group_schedule")
    with TransportRepository.open(path) as transport:
        [lease] = transport.claim_many("w", 5)
        assert lease.attempt == 1, "the attempts are lost"
