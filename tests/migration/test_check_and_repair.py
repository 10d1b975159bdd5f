"""What `migrate.check` finds wrong with the side tables, and how `migrate.repair` and `migrate.upgrade` correct it."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import text

from qstore import NATIVE, FormatError, Naming, TransportRepository, migrate
from tests.migration.used_files import WITH_SIDE_TABLES, filled
from tests.support.awaiting import EventLoop
from tests.support.backends import MOUNTED
from tests.support.file_state import dump, unchanged
from tests.support.opening import host_engine, qstore_engine
from tests.support.reference_files import run

DAMAGE = {
    "transport": (
        "DELETE FROM group_schedule WHERE group_id = 'a'",
        "UPDATE group_schedule SET head_seq = head_seq + 1 WHERE group_id = 'a'",
        "UPDATE group_schedule SET priority = 4 WHERE group_id = 'a'",
        "UPDATE group_schedule SET locked_until = 9e10 WHERE group_id = 'a'",
        "INSERT INTO group_schedule (group_id, head_seq, locked_count) VALUES ('x', 9, 0)",
        "DELETE FROM group_schedule WHERE id = 0",
        "UPDATE group_schedule SET last_claimed_at = -1.0 WHERE id = 0",
    ),
    "localqueue": (
        "INSERT INTO redeliveries SELECT id, enqueued_at FROM messages",
        "UPDATE redelivery_watermark SET visible_at = 9000000000000",
        "DELETE FROM redelivery_watermark",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize(("store", "wrong"), [(store, wrong) for store in WITH_SIDE_TABLES for wrong in DAMAGE[store]])
def test_check_finds_a_wrong_side_table_and_repair_rebuilds_it(tmp_path: Path, store: str, wrong: str) -> None:
    path = filled(tmp_path / f"{store}.sqlite", store)
    with qstore_engine(path) as engine:
        migrate.upgrade(engine)
        migrate.repair(engine)  # adds the groups that the other program has left out
    run(path, wrong, journal_mode="wal")
    with qstore_engine(path) as engine:
        [sentence] = migrate.check(engine)
        assert sentence.startswith(f"{store}: ")
        assert ("groups" if store == "transport" else "messages") in sentence
        assert "migrate.repair" in sentence
        [done] = migrate.repair(engine)
        assert done.startswith(f"{store}: rebuilt the side tables")
        assert migrate.check(engine) == ()
        with unchanged(tmp_path):
            assert migrate.repair(engine) == ()


def test_check_counts_the_groups_that_differ(tmp_path: Path) -> None:
    path = filled(tmp_path / "transport.sqlite", "transport")
    with qstore_engine(path) as engine:
        migrate.upgrade(engine)
        run(path, "DELETE FROM group_schedule WHERE group_id IN ('g1', 'g2', 'g3')", journal_mode="wal")
        [sentence] = migrate.check(engine)
    assert " 3 groups" in sentence


@pytest.mark.slow
@pytest.mark.parametrize("naming", [NATIVE, MOUNTED], ids=["native", "mounted"])
@pytest.mark.parametrize(
    ("store", "kind", "part"),
    [
        ("transport", "TRIGGER", "schedule_message_insert"),
        ("transport", "INDEX", "idx_messages_group"),
        ("localqueue", "TRIGGER", "redeliveries_update"),
        ("localqueue", "INDEX", "idx_messages_again"),
        ("localqueue", "TABLE", "redelivery_watermark"),
    ],
)
@pytest.mark.parametrize("act", [migrate.upgrade, migrate.repair])
def test_upgrade_and_repair_create_what_is_missing_and_fill_the_side_tables(
    tmp_path: Path, naming: Naming, store: str, kind: str, part: str, act: Callable[..., Any]
) -> None:
    path = tmp_path / f"{store}.sqlite"
    with host_engine(path) as engine:
        migrate.upgrade(engine, naming=naming, stores=[store])
        run(path, naming.of(store).render(f"DROP {kind} {{{part}}}"))
        if store == "transport":  # without a row in group_schedule
            with engine.begin() as connection:
                TransportRepository(connection, naming=naming, event_type=str).publish("g", "e")
        [sentence] = migrate.check(engine, naming=naming, stores=[store])
        assert naming.name(store, part) in sentence
        done = act(engine, naming=naming, stores=[store])
        assert migrate.check(engine, naming=naming, stores=[store]) == ()
        if store == "transport":
            assert TransportRepository(engine, naming=naming, event_type=str).claim("w", 1) is not None
    assert done is None or naming.name(store, part) in done[0]


def test_repair_refuses_a_side_table_of_another_application_and_changes_nothing(tmp_path: Path) -> None:
    path = filled(tmp_path / "localqueue.sqlite", "localqueue")
    with qstore_engine(path) as engine:
        migrate.upgrade(engine)
        run(path, "DROP TABLE redeliveries", "CREATE TABLE redeliveries (precious TEXT)", journal_mode="wal")
        before = dump(path)
        with pytest.raises(FormatError, match="precious"):
            migrate.repair(engine)
    assert dump(path) == before


def test_repair_can_be_awaited(tmp_path: Path) -> None:
    path = filled(tmp_path / "transport.sqlite", "transport")
    with closing(EventLoop()) as loop, qstore_engine(path) as engine:
        loop.run(migrate.upgrade_async(engine))
        run(path, "DELETE FROM group_schedule", journal_mode="wal")
        loop.run(migrate.repair_async(engine))
        assert loop.run(migrate.check_async(engine)) == ()


def test_repair_in_a_callers_transaction_is_rolled_back_with_it(tmp_path: Path) -> None:
    path = tmp_path / "host.db"
    with host_engine(path) as engine:
        migrate.upgrade(engine, naming=MOUNTED)
        run(path, "DELETE FROM qstore_transport_group_schedule")
        with engine.connect() as connection:
            connection.execute(text("SELECT 1"))
            migrate.repair(connection, naming=MOUNTED)
            assert migrate.check(connection, naming=MOUNTED) == ()
            connection.rollback()
        assert migrate.check(engine, naming=MOUNTED) != ()
