"""The commands leave an application's database as it is, except for the rows and tables that the user wants."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import create_engine

from qstore import LocalQueueRepository, migrate
from tests.support.backends import MOUNTED
from tests.support.cli_runner import run
from tests.support.reference_files import NEWEST

pytestmark = pytest.mark.slow


@pytest.fixture
def application(tmp_path: Path) -> Path:
    """Create an application's database in SQLite's default journal mode, with a localqueue and a dead letter."""
    path = tmp_path / "app.db"
    engine = create_engine(f"sqlite:///{path}")
    migrate.upgrade(engine, naming=MOUNTED, stores=["localqueue"])
    with LocalQueueRepository(engine, naming=MOUNTED) as queue:
        queue.send_many(["fails", "waits"])
        queue.dead_letter(queue.receive()[0], "no such order")
    engine.dispose()
    return path


def journal_mode(path: Path) -> str:
    with closing(sqlite3.connect(path)) as connection:
        return str(connection.execute("PRAGMA journal_mode").fetchone()[0])


@pytest.mark.parametrize(
    "arguments",
    [
        ("send", "PLACE", "text"),
        ("receive", "PLACE", "--ack"),
        ("release", "PLACE", 2),
        ("dead-letters", "PLACE", "--redrive"),
        ("purge", "PLACE", "--yes"),
        ("migrate", "upgrade", "PLACE"),
        ("migrate", "upgrade", "PLACE", "--store", "localkv"),
        ("migrate", "stamp", "PLACE", "--store", "localqueue"),
        ("repair", "PLACE"),
    ],
    ids=lambda arguments: " ".join(map(str, arguments)),
)
def test_command_leaves_the_journal_mode_of_an_application(application: Path, arguments: tuple[object, ...]) -> None:
    assert journal_mode(application) == "delete"
    run(*(application if each == "PLACE" else each for each in arguments))
    assert journal_mode(application) == "delete"


def test_import_leaves_the_journal_mode_of_an_application(application: Path, tmp_path: Path) -> None:
    run("export", application, tmp_path / "rows.jsonl")
    run("purge", application, "--yes")
    run("dead-letters", application, "--delete", "--yes")
    run("import", tmp_path / "rows.jsonl", application)
    assert journal_mode(application) == "delete"


def test_migrate_concerns_only_the_stores_that_an_application_has(application: Path) -> None:
    assert run("migrate", "check", application) == "No problems found.\n"
    assert json.loads(run("migrate", "upgrade", application, "--json")) == [NEWEST["localqueue"]]
    assert "transport: its tables do not exist" in run("migrate", "check", application, "--store", "transport", code=1)
    run("migrate", "upgrade", application, "--store", "transport")
    assert json.loads(run("migrate", "current", application, "--json")) == [NEWEST["localqueue"], NEWEST["transport"]]


def test_migrate_check_reports_a_store_whose_tables_were_dropped(application: Path) -> None:
    run("migrate", "upgrade", application, "--store", "localkv")
    with closing(sqlite3.connect(application)) as connection:
        connection.execute(f"DROP TABLE {MOUNTED.name('localkv', 'kv')}")
    assert "localkv" in run("migrate", "check", application, code=1)
