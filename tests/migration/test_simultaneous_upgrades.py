"""Processes and threads can create or upgrade one store at the same time."""

import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from qstore import NATIVE, migrate
from tests.migration.simultaneous import SimultaneousProcesses, start_processes
from tests.support.backends import MOUNTED
from tests.support.file_state import opened, schema
from tests.support.opening import REPOSITORIES, host_engine, open_store, qstore_engine
from tests.support.reference_files import FILLING, IN_FILE, STORES, make, make_complete, rows

pytestmark = pytest.mark.slow


ROUNDS = 2


@pytest.fixture(scope="module")
def processes() -> Iterator[SimultaneousProcesses]:
    with start_processes(12) as processes:
        yield processes


def open_it(path: Path, store: str) -> None:
    with open_store(path, store) as repository:
        use(repository, store)


def upgrade_it(path: Path, store: str) -> None:
    with qstore_engine(path) as engine:
        migrate.upgrade(engine, stores=[store])
        assert migrate.check(engine) == ()


def host_upgrades_native(path: Path, store: str) -> None:
    with host_engine(path) as engine:
        migrate.upgrade(engine, stores=[store])
        assert migrate.check(engine, stores=[store]) == ()


def host_upgrades(path: Path) -> None:
    with host_engine(path) as engine:
        migrate.upgrade(engine, naming=MOUNTED)
        assert migrate.check(engine, naming=MOUNTED) == ()
        for store in STORES:
            use(REPOSITORIES[store](engine, naming=MOUNTED), store)


def host_upgrades_within_its_transaction(path: Path) -> None:
    with host_engine(path) as engine, engine.connect() as connection:
        migrate.upgrade(connection, naming=MOUNTED)
        connection.commit()


def use(repository: Any, store: str) -> None:
    """Write to the store, to check that it is complete."""
    if store == "transport":
        repository.claim("w", 1)
    elif store == "localkv":
        repository.put("k", b"v")
    else:
        repository.purge()


def look_and_create(path: Path) -> None:
    """Create tables as plain Alembic does: read the schema, wait, then create.

    It takes the write lock only for the last step.
    """
    with opened(path) as connection:
        if not connection.execute("SELECT * FROM sqlite_master").fetchall():
            time.sleep(0.05)
            connection.execute("CREATE TABLE t (id INTEGER)")


@pytest.mark.parametrize(
    ("store", "operation"), [("transport", open_it), ("localkv", upgrade_it), ("localqueue", host_upgrades_native)]
)
def test_twelve_processes_can_create_one_store_at_once(
    tmp_path: Path, processes: SimultaneousProcesses, store: str, operation: Callable[[Path, str], None]
) -> None:
    complete = make_complete(tmp_path / "complete", store)
    for number in range(ROUNDS):
        path = tmp_path / f"{number}.sqlite"
        assert processes.run((operation, (path, store))) == []
        assert schema(path) == schema(complete)
        with opened(path) as connection:
            assert len(connection.execute("SELECT * FROM qstore_alembic_version").fetchall()) == len(IN_FILE[store])


@pytest.mark.parametrize("store", STORES)
def test_twelve_processes_can_upgrade_a_file_of_the_reference_implementation_at_once(
    tmp_path: Path, processes: SimultaneousProcesses, store: str
) -> None:
    for number, journal_mode in enumerate(["delete", "wal"]):
        path = make(tmp_path / f"{number}.sqlite", store, journal_mode=journal_mode, filled=True)
        before = rows(path, store)
        assert processes.run((upgrade_it, (path, store)), (host_upgrades_native, (path, store))) == []
        assert rows(path, store) == before


@pytest.mark.parametrize("store", STORES)
def test_twelve_processes_can_create_one_store_in_different_ways_at_once(
    tmp_path: Path, processes: SimultaneousProcesses, store: str
) -> None:
    for number in range(ROUNDS):
        path = tmp_path / f"{number}.sqlite"
        calls = [(operation, (path, store)) for operation in (open_it, upgrade_it, host_upgrades_native)]
        assert processes.run(*calls) == []
        assert schema(path) == schema(make_complete(tmp_path / f"complete {number}", store))


def test_twelve_processes_can_mount_all_stores_in_one_database_at_once(
    tmp_path: Path, processes: SimultaneousProcesses
) -> None:
    for number in range(ROUNDS):
        path = tmp_path / f"{number}.db"
        assert processes.run((host_upgrades, (path,)), (host_upgrades_within_its_transaction, (path,))) == []
        with host_engine(path) as engine:
            assert migrate.check(engine, naming=MOUNTED) == ()
            assert len(migrate.current(engine, naming=MOUNTED)) == 3


def test_the_trap_is_real_concurrent_creation_without_the_lock_fails(
    tmp_path: Path, processes: SimultaneousProcesses
) -> None:
    failed = [processes.run((look_and_create, (tmp_path / f"{number}.db",))) for number in range(3)]
    assert any("already exists" in each for round_ in failed for each in round_)


def test_eight_threads_can_open_new_stores_at_once(tmp_path: Path) -> None:
    """Alembic's `op` and `context` are global, so threads that used them would disturb each other."""
    for number in range(ROUNDS):
        directory = tmp_path / str(number)
        directory.mkdir()
        assert failures_of_threads(directory) == []
        for own in range(8):
            store = STORES[own % 3]
            assert schema(directory / f"own {own}") == schema(make_complete(directory / f"complete {own}", store))
        assert schema(directory / "shared") == schema(make_complete(directory / "complete", "localqueue"))


def failures_of_threads(directory: Path) -> list[BaseException]:
    together = threading.Barrier(8)
    failed: list[BaseException] = []

    def work(own: int) -> None:
        try:
            together.wait(30)
            open_it(directory / f"own {own}", STORES[own % 3])
            together.wait(30)
            open_it(directory / "shared", "localqueue")
        except BaseException as error:  # noqa: BLE001  the caller checks it
            failed.append(error)
            together.abort()

    threads = [threading.Thread(target=work, args=(own,)) for own in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    return failed


def test_upgrade_waits_for_another_writer(tmp_path: Path) -> None:
    path = make(tmp_path / "localkv.sqlite", "localkv", journal_mode="wal")
    with opened(path) as writer, qstore_engine(path) as engine:
        writer.execute("BEGIN IMMEDIATE")
        writer.execute(*FILLING["localkv"][0])
        upgrade = threading.Thread(target=migrate.upgrade, args=(engine,), kwargs={"naming": NATIVE})
        upgrade.start()
        upgrade.join(0.3)
        assert upgrade.is_alive()
        writer.execute("COMMIT")
        upgrade.join(30)
        assert not upgrade.is_alive()
        assert migrate.current(engine) == ("localkv.v1",)
    assert rows(path, "localkv")["kv"] == [("k", b"\x00\xff", None)]
