"""When the activity store is created and dropped, and when not."""

from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path

import pytest
from sqlalchemy import Engine, MetaData, insert, inspect, select
from typer.testing import CliRunner

from qstore import (
    FormatError,
    InvalidInput,
    LocalKvRepository,
    LocalQueueRepository,
    Naming,
    StoreBusy,
    TransportRepository,
    migrate,
    mount,
    open_engine,
)
from qstore.cli import app
from qstore.discovery.search import find_stores
from qstore.formats import ACTIVITY
from qstore.models import ActivityPause
from qstore.mounting.queue_names import mounts_of
from tests.migration.outputs import command
from tests.support.file_state import opened, table_names
from tests.support.situations import disposed

pytestmark = pytest.mark.slow

TABLES = {*ACTIVITY.tables, "calls", "parked", "starts", "steps", "signals"}
MOUNTED = {f"qstore_activity_{table}" for table in TABLES}
SERVER = Naming("qstore_")


def tables(engine: Engine) -> set[str]:
    return set(inspect(engine).get_table_names())


def remove_activity(path: Path) -> None:
    with disposed(open_engine(path)) as engine:
        migrate.downgrade(engine, stores=["activity"])
    assert not TABLES & table_names(path)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """The file of a queue without an activity store."""
    LocalQueueRepository.open(tmp_path).close()
    remove_activity(tmp_path / "localqueue.sqlite")
    return tmp_path / "localqueue.sqlite"


def test_open_creates_it_in_the_file_of_each_queue(tmp_path: Path) -> None:
    for repository in (TransportRepository, LocalKvRepository, LocalQueueRepository):
        repository.open(tmp_path).close()
    found = {file.stem: table_names(file) & TABLES for file in tmp_path.glob("*.sqlite")}
    assert found == {"transport": TABLES, "localkv": set(), "localqueue": TABLES}


def test_only_opening_with_create_adds_it_to_a_complete_queue(path: Path) -> None:
    LocalQueueRepository.open(path, create=False).close()
    with disposed(open_engine(path, read_only=True)) as engine:
        [queue] = find_stores(engine)
        assert (queue.activity(), migrate.check(engine)) == (None, ())
        LocalQueueRepository.open(path).close()
        activity = queue.activity()
        assert activity is not None
        assert (activity.store, activity.state().revision) == ("activity", "activity.v1.1")


def test_a_queue_opens_if_the_store_cannot_be_added(
    path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def locked(*_: object, **__: object) -> None:
        raise StoreBusy("locked")

    monkeypatch.setattr(migrate, "upgrade", locked)
    with LocalQueueRepository.open(path) as queue:
        assert queue.send("works") == 1
    assert "opened without adding or upgrading the activity store: locked" in caplog.text


@pytest.mark.parametrize("name", ["workers", "calls"])
def test_a_table_of_another_program_with_one_of_its_names_stays(path: Path, name: str) -> None:
    with opened(path) as connection:
        connection.execute(f"CREATE TABLE {name} (name TEXT)")
    LocalQueueRepository.open(path).close()
    with disposed(open_engine(path)) as engine:
        migrate.upgrade(engine)
        assert migrate.check(engine) == ()
        assert find_stores(engine)[0].activity() is None
        with pytest.raises(FormatError, match=f"the table {name} does not belong"):
            migrate.upgrade(engine, stores=["activity"])
        migrate.downgrade(engine, drop_data=True)
    assert table_names(path) == {name}


def test_one_upgrade_creates_a_queue_and_its_activity_store_in_a_new_file(tmp_path: Path) -> None:
    with disposed(open_engine(tmp_path / "new.sqlite")) as engine:
        migrate.upgrade(engine, stores=["localqueue", "activity"])
        assert tables(engine) >= {"messages", *TABLES}


def test_it_is_refused_where_no_queue_would_use_it(tmp_path: Path) -> None:
    LocalKvRepository.open(tmp_path).close()
    with disposed(open_engine(tmp_path / "localkv.sqlite")) as engine, pytest.raises(FormatError, match="no queue"):
        migrate.upgrade(engine, stores=["activity"])
    with disposed(open_engine(tmp_path / "new.sqlite")) as engine:
        with pytest.raises(InvalidInput, match="Create the queue first"):
            migrate.upgrade(engine, stores=["activity"])
        with pytest.raises(InvalidInput, match="share one activity store"):
            migrate.upgrade(engine, naming=SERVER.for_queue("mails"), stores=["activity"])
        assert tables(engine) == set()


def test_the_downgrade_of_a_file_keeps_it_only_with_rows(path: Path) -> None:
    with disposed(open_engine(path)) as engine:
        migrate.upgrade(engine)
        migrate.downgrade(engine)
        assert tables(engine) == {"messages", "meta"}
        migrate.upgrade(engine)
        with engine.begin() as connection:
            connection.execute(insert(ActivityPause).values(queue="localqueue", reason="", paused_at=datetime.now(UTC)))
        migrate.downgrade(engine)
        assert tables(engine) == {"messages", "meta", *ACTIVITY.tables}
        migrate.upgrade(engine)
        migrate.downgrade(engine, drop_data=True)
        assert tables(engine) == set()


def test_the_command_adds_it_to_the_queues_of_a_directory(path: Path) -> None:
    LocalKvRepository.open(path.parent).close()
    assert command("upgrade", path.parent, "--store", "activity") == ["activity.v1.1"]
    found = {file.stem: table_names(file) & TABLES for file in path.parent.glob("*.sqlite")}
    assert found == {"localkv": set(), "localqueue": TABLES}


def test_the_command_says_that_a_queue_cannot_be_chosen_for_it(path: Path) -> None:
    options = "--store", "activity", "--queue", "localqueue"
    result = CliRunner().invoke(app, ["migrate", "upgrade", str(path.parent), *options])
    assert "expected --queue or --store activity, found both" in str(result.exception)


def test_a_database_gets_it_only_on_request_and_then_it_is_kept_complete(empty_engine: Engine) -> None:
    url = empty_engine.url.render_as_string(hide_password=False)
    migrate.upgrade(empty_engine, naming=SERVER)
    assert "activity.v1.1" not in command("upgrade", url)
    assert not MOUNTED & tables(empty_engine)
    assert command("upgrade", url, "--store", "activity") == ["activity.v1.1"]
    assert tables(empty_engine) >= MOUNTED
    with empty_engine.begin() as connection:
        connection.exec_driver_sql("DROP INDEX qstore_activity_idx_attempts_message")
    [problem] = migrate.check(empty_engine, naming=SERVER)
    assert "qstore_activity_idx_attempts_message" in problem
    migrate.upgrade(empty_engine, naming=SERVER)
    assert migrate.check(empty_engine, naming=SERVER) == ()
    migrate.downgrade(empty_engine, naming=SERVER)
    assert tables(empty_engine) == set()


def test_named_queues_share_the_store_that_create_all_creates(empty_engine: Engine) -> None:
    stores = mount(metadata := MetaData(), queues=["mails"], ordered_queues=["orders"])
    metadata.create_all(empty_engine)
    assert migrate.check(empty_engine, naming=stores.naming) == ()
    found = [place.activity() for place in find_stores(empty_engine) if place.kind.is_queue]
    assert [each and each.naming for each in found] == [SERVER, SERVER]

    time = datetime(2030, 1, 1, 12, tzinfo=timezone(timedelta(hours=2)))
    row = {"queue": "mails", "message_id": 2**40, "attempt": 1, "outcome": "failed", "started_at": time}
    with empty_engine.begin() as connection:
        connection.execute(insert(stores.ActivityAttempt).values(row))
        attempt = connection.execute(select(stores.ActivityAttempt)).one()
    assert (attempt.id, attempt.started_at.isoformat()) == (1, "2030-01-01T10:00:00+00:00")
    metadata.drop_all(empty_engine)
    assert tables(empty_engine) == set()


def test_the_mapped_classes_agree_with_the_revision(empty_engine: Engine) -> None:
    def described() -> list[object]:
        found = inspect(empty_engine)
        return [
            (
                [(each["name"], repr(each["type"]), each["nullable"]) for each in found.get_columns(table)],
                found.get_pk_constraint(table)["constrained_columns"],
                [(each["name"], each["column_names"]) for each in found.get_indexes(table)],
            )
            for table in sorted(MOUNTED)
        ]

    stores = mount(metadata := MetaData(), stores=["activity"])
    metadata.create_all(empty_engine)
    mapped = described()
    metadata.drop_all(empty_engine)
    migrate.upgrade(empty_engine, naming=stores.naming)
    assert described() == mapped


def test_only_all_of_its_tables_make_a_prefix_a_mount() -> None:
    assert mounts_of(["user_activity_attempts"]) == {}
    names = ["shop_mails_localqueue_messages", *(f"shop_activity_{table}" for table in TABLES)]
    assert mounts_of(names) == {Naming("shop_"): ["mails"]}


@pytest.mark.parametrize("way", ["function", "command", "open"])
def test_an_old_one_is_upgraded_with_its_named_queues_although_it_is_not_mounted(
    empty_engine: Engine, way: str
) -> None:
    if way == "open" and empty_engine.name == "sqlite":
        pytest.skip("on SQLite, `open` is for native files")
    url, stores = empty_engine.url.render_as_string(hide_password=False), mount(MetaData(), stores=[], queues=["jobs"])
    migrate.upgrade(empty_engine, naming=stores.naming)
    migrate.upgrade(empty_engine, naming=SERVER, to="activity.v1")
    assert "qstore_activity_calls" not in inspect(empty_engine).get_table_names()

    if way == "function":
        migrate.upgrade(empty_engine, naming=stores.naming)
    elif way == "command":
        command("upgrade", url)
    else:
        LocalQueueRepository.open(url, name="jobs").close()

    assert "qstore_activity_calls" in inspect(empty_engine).get_table_names()
