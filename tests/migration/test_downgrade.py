"""A downgrade deletes rows only with `drop_data`, and leaves nothing else behind."""

from pathlib import Path

import pytest
from sqlalchemy import text

from qstore import FormatError, InvalidInput, LocalQueueRepository, migrate
from tests.support.backends import MOUNTED
from tests.support.file_state import dump, opened, schema, table_names, unchanged
from tests.support.opening import host_engine, open_store, qstore_engine
from tests.support.reference_files import NEWEST, STORES, make, make_complete, rows, run

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("store", STORES)
def test_downgrade_of_a_native_file_keeps_the_tables_and_rows_of_the_format(tmp_path: Path, store: str) -> None:
    path = make(tmp_path / f"{store}.sqlite", store, filled=True)
    before = dump(path)
    open_store(path, store).close()
    with qstore_engine(path) as engine:
        migrate.downgrade(engine)
        assert migrate.current(engine) == ()
    assert dump(path) == before


def test_downgrade_of_a_native_file_keeps_dead_letters(tmp_path: Path) -> None:
    path = tmp_path / "localqueue.sqlite"
    with LocalQueueRepository.open(path) as queue:
        queue.send("text")
        queue.dead_letter(queue.receive()[0])
    with qstore_engine(path) as engine:
        migrate.downgrade(engine)
        assert table_names(path) - {"sqlite_sequence"} == {"meta", "messages", "dead_letters"}
        migrate.upgrade(engine)
    with LocalQueueRepository.open(path) as queue:
        assert queue.redrive() == 1


def test_downgrade_of_mounted_stores_refuses_to_delete_dead_letters(tmp_path: Path) -> None:
    with host_engine(tmp_path / "host.db") as engine:
        migrate.upgrade(engine, naming=MOUNTED)
        queue = LocalQueueRepository(engine, naming=MOUNTED)
        queue.send("text")
        queue.dead_letter(queue.receive()[0])
        with pytest.raises(InvalidInput, match="1 row of dead_letters"):
            migrate.downgrade(engine, naming=MOUNTED)
        run(tmp_path / "host.db", "DROP TABLE qstore_localqueue_messages", "DROP TABLE qstore_localqueue_meta")
        with pytest.raises(InvalidInput, match="1 row of dead_letters"):
            migrate.downgrade(engine, naming=MOUNTED)


@pytest.mark.parametrize("store", STORES)
def test_downgrade_of_a_native_file_with_drop_data_drops_all_tables(tmp_path: Path, store: str) -> None:
    path = make(tmp_path / f"{store}.sqlite", store, filled=True)
    with qstore_engine(path) as engine:
        migrate.upgrade(engine)
        migrate.downgrade(engine, drop_data=True)
        assert migrate.current(engine) == ()
    assert table_names(path) == set()


@pytest.mark.parametrize("store", STORES)
def test_downgrade_of_mounted_stores_refuses_to_delete_rows_and_counts_them(tmp_path: Path, store: str) -> None:
    path = tmp_path / "host.db"
    row, count = ROWS[store]
    with host_engine(path) as engine:
        migrate.upgrade(engine, naming=MOUNTED)
        run(path, *[row] * 2)
        with unchanged(tmp_path), pytest.raises(InvalidInput, match=count) as refused:
            migrate.downgrade(engine, naming=MOUNTED)
        assert refused.value.field == "drop_data"
        assert migrate.check(engine, naming=MOUNTED) == ()
        migrate.downgrade(engine, naming=MOUNTED, drop_data=True)
    assert table_names(path) == set()


ROWS = {
    "transport": ("INSERT INTO qstore_transport_messages (group_id, event) VALUES ('g', 'e')", "2 rows of messages"),
    "localkv": ("INSERT INTO qstore_localkv_kv VALUES (hex(randomblob(9)), x'00', NULL)", "2 rows of kv"),
    "localqueue": (
        "INSERT INTO qstore_localqueue_messages VALUES (NULL, 'text', 'm', 0, 0, 0, NULL)",
        "2 rows of messages",
    ),
}


@pytest.mark.parametrize("drop_data", [False, True])
@pytest.mark.parametrize("store", STORES)
def test_upgrade_after_a_downgrade_creates_the_same_store(tmp_path: Path, store: str, drop_data: bool) -> None:
    path = tmp_path / f"{store}.sqlite"
    with qstore_engine(path) as engine:
        migrate.upgrade(engine)
        first = dump(path)
        for _ in range(2):
            migrate.downgrade(engine, stores=[store], drop_data=drop_data)
            assert migrate.current(engine) == ()
            migrate.upgrade(engine)
        assert migrate.check(engine) == ()
    assert sorted(dump(path)) == sorted(first)


def test_upgrade_and_downgrade_of_mounted_stores_keep_the_applications_tables(tmp_path: Path) -> None:
    path = run(tmp_path / "host.db", "CREATE TABLE orders (id INTEGER)", "INSERT INTO orders VALUES (1)")
    with host_engine(path) as engine:
        for _ in range(2):
            migrate.upgrade(engine, naming=MOUNTED)
            migrate.downgrade(engine, naming=MOUNTED)
            assert table_names(path) == {"orders"}
        with opened(path) as connection:
            assert connection.execute("SELECT * FROM orders").fetchall() == [(1,)]


def test_downgrade_of_one_mounted_store_keeps_the_others(tmp_path: Path) -> None:
    path = tmp_path / "host.db"
    with host_engine(path) as engine:
        migrate.upgrade(engine, naming=MOUNTED)
        migrate.downgrade(engine, naming=MOUNTED, stores=["localkv"])
        assert migrate.current(engine, naming=MOUNTED) == (NEWEST["localqueue"], NEWEST["transport"])
        assert migrate.check(engine, naming=MOUNTED, stores=["localqueue", "transport"]) == ()
    assert [name for name in table_names(path) if "localkv" in name] == []


def test_rows_in_one_store_prevent_the_downgrade_of_all(tmp_path: Path) -> None:
    path = tmp_path / "host.db"
    with host_engine(path) as engine:
        migrate.upgrade(engine, naming=MOUNTED)
        with engine.begin() as connection:
            connection.execute(text("INSERT INTO qstore_localqueue_messages VALUES (1, 'text', 'm', 0, 0, 0, NULL)"))
        with unchanged(tmp_path), pytest.raises(InvalidInput, match="1 row of messages"):
            migrate.downgrade(engine, naming=MOUNTED)
        assert migrate.check(engine, naming=MOUNTED) == ()


def test_downgrade_in_a_callers_transaction_is_rolled_back_with_it(tmp_path: Path) -> None:
    path = tmp_path / "host.db"
    with host_engine(path) as engine:
        migrate.upgrade(engine, naming=MOUNTED)
        before = dump(path)
        with engine.connect() as connection:
            migrate.downgrade(connection, naming=MOUNTED)
            assert migrate.current(connection, naming=MOUNTED) == ()
            connection.rollback()
    assert dump(path) == before


def test_refused_downgrade_keeps_earlier_writes_of_the_caller(tmp_path: Path) -> None:
    path = run(tmp_path / "host.db", "CREATE TABLE orders (id INTEGER)")
    with host_engine(path) as engine:
        migrate.upgrade(engine, naming=MOUNTED)
        with engine.connect() as connection:
            connection.execute(text("INSERT INTO orders VALUES (1)"))
            connection.execute(text("INSERT INTO qstore_localkv_kv VALUES ('k', x'00', NULL)"))
            with pytest.raises(InvalidInput):
                migrate.downgrade(connection, naming=MOUNTED)
            connection.commit()
        assert migrate.check(engine, naming=MOUNTED) == ()
    with opened(path) as plain:
        assert plain.execute("SELECT * FROM orders").fetchall() == [(1,)]


@pytest.mark.parametrize("drop_data", [False, True])
def test_downgrade_of_a_missing_store_does_nothing(tmp_path: Path, drop_data: bool) -> None:
    path = run(tmp_path / "host.db", "CREATE TABLE orders (id INTEGER)")
    with host_engine(path) as engine:
        migrate.downgrade(engine, naming=MOUNTED, drop_data=drop_data)
        assert migrate.current(engine, naming=MOUNTED) == ()
    assert table_names(path) == {"orders"}


@pytest.mark.parametrize("store", STORES)
def test_downgrade_does_not_drop_a_store_without_a_recorded_revision(tmp_path: Path, store: str) -> None:
    """Another program created the file, and qstore has not upgraded it."""
    path = make(tmp_path / f"{store}.sqlite", store, filled=True)
    before = rows(path, store)
    with host_engine(path) as engine:
        migrate.downgrade(engine, stores=[store])
    assert rows(path, store) == before


def test_downgrade_does_not_drop_another_applications_table_with_the_same_name(tmp_path: Path) -> None:
    """The version table lists the store, but the columns of the table are different."""
    path = tmp_path / "host.db"
    with host_engine(path) as engine:
        migrate.upgrade(engine, naming=MOUNTED, stores=["localkv"])
        run(path, "DROP TABLE qstore_localkv_kv", "CREATE TABLE qstore_localkv_kv (precious TEXT)")
        with unchanged(tmp_path), pytest.raises(FormatError, match="precious"):
            migrate.downgrade(engine, naming=MOUNTED, stores=["localkv"], drop_data=True)


def test_store_with_a_missing_table_can_be_downgraded(tmp_path: Path) -> None:
    path = tmp_path / "host.db"
    with host_engine(path) as engine:
        migrate.upgrade(engine, naming=MOUNTED)
        run(path, "DROP TABLE qstore_transport_groups")
        migrate.downgrade(engine, naming=MOUNTED)
    assert table_names(path) == set()


def test_ids_restart_only_if_the_downgrade_dropped_the_tables(tmp_path: Path) -> None:
    path = make(tmp_path / "localqueue.sqlite", "localqueue", filled=True)
    with qstore_engine(path) as engine:
        migrate.upgrade(engine)
        migrate.downgrade(engine, drop_data=True)
        migrate.upgrade(engine, stores=["localqueue"])
    assert schema(path) == schema(make_complete(tmp_path / "complete", "localqueue"))
    with open_store(path, "localqueue") as queue:
        assert queue.send("m") == 1
