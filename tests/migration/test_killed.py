"""If a process is killed during a migration, the database is as before it or as after it. H20."""

import os
import re
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, event

from qstore import migrate
from tests.support.backends import MOUNTED
from tests.support.file_state import dump, schema, table_names
from tests.support.marks import exhaustive
from tests.support.opening import host_engine, open_store, qstore_engine
from tests.support.processes import CONTEXT
from tests.support.reference_files import STORES, make, make_complete, rows, run, statements

# Each test starts dozens of processes, one after the other.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

Operation = Callable[[Path, str], None]

READS = re.compile(r"SELECT|PRAGMA (encoding|\w+\.table_x?info)")
"""Most statements only inspect the database. A kill at one of them leaves the same file as a kill at the next write."""

COPIES = 150
"""The number of prepared files. An operation has fewer writes."""


def host_mounts(path: Path, _store: str) -> None:
    with host_engine(path) as engine:
        migrate.upgrade(engine, naming=MOUNTED)


def host_unmounts(path: Path, _store: str) -> None:
    with host_engine(path) as engine:
        migrate.downgrade(engine, naming=MOUNTED, drop_data=True)


def upgrades(path: Path, store: str) -> None:
    with qstore_engine(path) as engine:
        migrate.upgrade(engine, stores=[store])


def opens(path: Path, store: str) -> None:
    open_store(path, store).close()


def run_reference_ddl(path: Path, store: str) -> None:
    with host_engine(path) as engine, engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        for statement in statements(store):
            connection.exec_driver_sql(statement)


def killed_at_every_write(operation: Operation, path: Path, store: str, at: str) -> int:
    """Run the function on `<path>.<n>` in a process that is killed before or after its n-th write.

    Return the last n.
    """
    queue = CONTEXT.SimpleQueue()
    process = CONTEXT.Process(target=_kill_at_every_write, args=(operation, str(path), store, at, queue))
    process.start()
    process.join(250)
    assert process.exitcode == 0
    count: int = queue.get()
    queue.close()
    return count


def _kill_at_every_write(operation: Operation, path: str, store: str, at: str, answer: Any) -> None:
    seen = 0
    dies_at = 0

    def on_statement(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        nonlocal seen
        if READS.match(statement):
            return
        seen += 1
        if seen == dies_at:
            os.kill(os.getpid(), signal.SIGKILL)

    operation(Path(f"{path}.0"), store)  # imports and caches take most of the time of a first run
    event.listen(Engine, at, on_statement)
    while True:
        dies_at += 1
        child = os.fork()  # safe, because this process has no threads and no connections
        if child == 0:
            operation(Path(f"{path}.{dies_at}"), store)
            os._exit(0)
        _, status = os.waitpid(child, 0)
        if os.WIFEXITED(status):
            break
    answer.put(dies_at - 1 if os.WEXITSTATUS(status) == 0 else -1)


@pytest.mark.exhaustive_if(store="localqueue")
@pytest.mark.parametrize(
    ("operation", "at"), [exhaustive(pytest.param(upgrades, "before_cursor_execute")), (opens, "after_cursor_execute")]
)
@pytest.mark.parametrize("store", STORES)
def test_native_store_is_complete_or_absent_after_its_creation_was_killed(
    tmp_path: Path, store: str, operation: Operation, at: str
) -> None:
    complete = schema(make_complete(tmp_path / "complete", store))
    count = killed_at_every_write(operation, tmp_path / "f", store, at)
    assert count > len(complete)
    for number in range(1, count + 1):
        path = tmp_path / f"f.{number}"
        assert table_names(path) == set(), number
        operation(path, store)
        assert schema(path) == complete


@pytest.mark.exhaustive_if(at="before_cursor_execute")
@pytest.mark.parametrize("at", ["before_cursor_execute", "after_cursor_execute"])
def test_mounted_stores_are_complete_or_absent_after_their_creation_was_killed(tmp_path: Path, at: str) -> None:
    host_mounts(tmp_path / "complete", "")
    count = killed_at_every_write(host_mounts, tmp_path / "f", "", at)
    assert count > 12
    for number in range(1, count + 1):
        path = tmp_path / f"f.{number}"
        assert table_names(path) == set(), number
        host_mounts(path, "")
        assert dump(path) == dump(tmp_path / "complete")


def test_mounted_stores_are_complete_or_absent_after_their_downgrade_was_killed(tmp_path: Path) -> None:
    host_mounts(tmp_path / "complete", "")
    run(tmp_path / "complete", "INSERT INTO qstore_localkv_kv VALUES ('k', x'00', NULL)")
    for number in range(COPIES + 1):
        (tmp_path / f"f.{number}").write_bytes((tmp_path / "complete").read_bytes())
    count = killed_at_every_write(host_unmounts, tmp_path / "f", "", "after_cursor_execute")
    assert 10 < count < COPIES
    for number in range(1, count + 1):
        path = tmp_path / f"f.{number}"
        assert dump(path) == dump(tmp_path / "complete"), number
        host_unmounts(path, "")
        assert table_names(path) == set()


@pytest.mark.exhaustive_if(store="localqueue")
@pytest.mark.exhaustive_if(store="transport")
@pytest.mark.parametrize("store", STORES)
def test_store_of_the_reference_implementation_keeps_all_rows_after_its_upgrade_was_killed(
    tmp_path: Path, store: str
) -> None:
    reference = make(tmp_path / "reference", store, filled=True)
    for number in range(COPIES + 1):
        (tmp_path / f"f.{number}").write_bytes(reference.read_bytes())
    count = killed_at_every_write(opens, tmp_path / "f", store, "after_cursor_execute")
    assert 3 <= count < COPIES  # a localkv needs only three writes
    complete = schema(make_complete(tmp_path / "complete", store))
    for number in range(1, count + 1):
        path = tmp_path / f"f.{number}"
        assert rows(path, store) == rows(reference, store)
        opens(path, store)
        assert rows(path, store) == rows(reference, store)
        assert schema(path) == complete


@pytest.mark.parametrize("store", STORES)
def test_the_trap_is_real_without_a_transaction_a_kill_leaves_an_incomplete_store_which_open_completes(
    tmp_path: Path, store: str
) -> None:
    """The reference implementation commits each statement, and so does plain Alembic on SQLite."""
    count = killed_at_every_write(run_reference_ddl, tmp_path / "f", store, "after_cursor_execute")
    assert count == len(statements(store))
    complete = make_complete(tmp_path / "complete", store)
    assert table_names(tmp_path / "f.1") != set()
    for number in range(1, count + 1):
        path = tmp_path / f"f.{number}"
        opens(path, store)
        assert schema(path) == schema(complete)
        assert rows(path, store) == rows(complete, store)
