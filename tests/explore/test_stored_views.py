"""`view.definitions()` and `qstore views`: any client can read the stores, and stored views disturb nothing."""

import re
from contextlib import contextmanager

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import MetaData, NullPool, create_engine, inspect, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import sessionmaker

import qstore
from qstore import migrate, steps
from qstore.explore.sql_views import NAMES
from tests.support.cli_runner import run
from tests.support.clients import dump, run_in_client
from tests.support.command import refused
from tests.support.conditions import wait_until
from tests.support.databases import empty_database, for_worker
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = pytest.mark.slow

CHANGE_WITH_TIME = {"age", "lease_left", "ttl_left"}

ODD_TEXT = "é'%s 100% :x"


@pytest.fixture(params=["sqlite", POSTGRESQL, MYSQL])
def engine(request, tmp_path):
    with empty_database(request.param, tmp_path / "shop.sqlite") as engine:
        yield for_worker(engine)


def only_on(*databases):
    return pytest.mark.parametrize("engine", databases, indirect=True)


def place_of(engine):
    return engine.url.render_as_string(hide_password=False)


def store_views(engine, *options):
    run_in_client(engine.url, run("views", place_of(engine), *options))


def stored_views(engine, schema=None):
    return set(inspect(engine).get_view_names(schema))


def create(engine, queues=("default",), **options):
    metadata = MetaData()
    tasks = qstore.Tasks(metadata, queues=list(queues), **options)
    metadata.create_all(engine)
    return tasks, metadata


def drop_tables(engine, part_of_name):
    metadata = MetaData()
    metadata.reflect(engine, only=lambda name, _: part_of_name in name)
    metadata.drop_all(engine)


def fill(engine):
    """Create a row for each SQL view."""
    tasks, metadata = create(engine, ordered_queues=["orders"], defaults={"max_attempts": 1, "keep_result": 3600})

    @tasks.task(atomic=False)
    def trip(town: str) -> None:
        steps.run("flight", lambda: town)
        steps.sleep("a day", 86_400)

    @tasks.task(queue="orders", group="customer")
    def ship(customer: str) -> None:
        if customer == "bob":
            raise ValueError(ODD_TEXT)

    @tasks.task
    def mail() -> None:
        raise ValueError("no address")

    trip.send(engine, ODD_TEXT)
    mail.send(engine)
    ship.send_many(engine, [{"customer": "ada"}, {"customer": "bob"}])
    tasks.worker(sessionmaker(engine)).drain()
    ship.send(engine, ODD_TEXT)
    mail.schedule(engine, "weekly", cron="0 9 * * 1")
    tasks.stores.localkv(engine).put("page", b"text", ttl=3600)
    tasks.repository(engine, "default").pause("deployment")
    tasks.pause(engine, mail, "incident")
    return tasks, metadata


def rows_of(connection, source):
    result = connection.exec_driver_sql(f"SELECT * FROM {source}", execution_options={"no_parameters": True})
    rows = [{name: value for name, value in row.items() if name not in CHANGE_WITH_TIME} for row in result.mappings()]
    return sorted(rows, key=lambda row: str(sorted(row.items())))


@contextmanager
def other_client(engine):
    """Yield a connection that has nothing of qstore, and on a server another time zone."""
    with create_engine(engine.url, poolclass=NullPool).connect() as connection:
        if engine.name == "mysql":
            connection.exec_driver_sql("SET time_zone = '+05:00'")
        yield connection


def assert_same_rows_as_on_the_view(engine, naming=None, schema=""):
    with qstore.open_view(place_of(engine), naming=naming) as view, view.engine.connect() as own:
        for name, query in view.definitions().items():
            expected = rows_of(own, name)
            with other_client(engine) as other:
                assert rows_of(other, f"({query}) AS v") == expected, name
                assert rows_of(other, f"{schema}{name}") == expected, name


def test_each_stored_view_has_the_rows_of_the_view_on_the_engine(engine):
    fill(engine)
    store_views(engine)
    assert stored_views(engine) == set(NAMES)
    assert_same_rows_as_on_the_view(engine)


def test_a_backup_with_stored_views_is_restored(engine, tmp_path):
    fill(engine)
    store_views(engine)
    with empty_database(engine.name, tmp_path / "restored.sqlite") as restored:
        run_in_client(restored.url, dump(engine.url))
        assert stored_views(restored) == set(NAMES)
        assert_same_rows_as_on_the_view(restored)


def test_the_client_of_the_database_prints_the_rows_of_each_view(engine):
    fill(engine)
    store_views(engine)
    with qstore.open_view(place_of(engine)) as view, view.engine.connect() as connection:
        for name in NAMES:
            rows = rows_of(connection, name)
            assert rows, name
            columns = [column for column in rows[0] if all(_prints_plainly(row[column]) for row in rows)]
            expected = [["NULL" if row[column] is None else str(row[column]) for column in columns] for row in rows]
            quoted = map(engine.dialect.identifier_preparer.quote_identifier, columns)
            printed = run_in_client(engine.url, f"SELECT {', '.join(quoted)} FROM {name};")
            assert sorted(printed) == sorted(expected), name


def _prints_plainly(value):
    return value is None or type(value) is int or (isinstance(value, str) and "\n" not in value)


def test_the_states_of_a_stored_view_follow_the_clock(engine):
    tasks, _ = create(engine)
    store_views(engine)
    queue = tasks.repository(engine, "default")
    queue.send("later", delay=3600)
    queue.send("soon", delay=0.2)
    states = "SELECT state FROM qstore_queue_view ORDER BY id;"
    wait_until(lambda: run_in_client(engine.url, states) == [["delayed"], ["ready"]])


def test_the_command_writes_nothing(engine):
    create(engine)
    script = run("views", place_of(engine))
    assert "qstore views --drop" in script.splitlines()[0]
    assert stored_views(engine) == set()


def test_a_new_script_adds_new_queues_and_keeps_the_views_of_the_analyst(engine):
    metadata = MetaData()
    stores = qstore.mount(metadata)
    metadata.create_all(engine)
    stores.localqueue(engine).send("first")
    store_views(engine)
    run_in_client(engine.url, "CREATE VIEW backlog AS SELECT id, state FROM qstore_queue_view;")
    run_in_client(engine.url, "CREATE VIEW dead AS SELECT ref FROM qstore_calls_view WHERE state = 'dead';")

    create(engine)  # the first named queue adds the column `queue`
    store_views(engine)
    fill(engine)  # the first ordered queue gives `group` a collation
    store_views(engine)
    store_views(engine)

    assert_same_rows_as_on_the_view(engine)
    assert run_in_client(engine.url, "SELECT count(*) FROM backlog;") == [["2"]]
    assert run_in_client(engine.url, "SELECT ref FROM dead ORDER BY ref;") == [["default:2"], ["orders:2"]]


@only_on(POSTGRESQL)
def test_a_new_script_keeps_the_grants(engine):
    create(engine)
    store_views(engine)
    run_in_client(engine.url, "GRANT SELECT ON qstore_calls_view TO pg_monitor;")
    fill(engine)
    store_views(engine)
    assert run_in_client(engine.url, "SET ROLE pg_monitor; SELECT count(*) FROM qstore_calls_view;") == [["5"]]


@only_on(POSTGRESQL)
def test_a_script_keeps_the_options_that_a_view_has_got_since(engine):
    create(engine)
    script = run("views", place_of(engine))
    run_in_client(engine.url, script)
    run_in_client(engine.url, "ALTER VIEW qstore_calls_view SET (security_barrier = true);")
    run_in_client(engine.url, script)
    options = "SELECT relname, reloptions FROM pg_class WHERE relname LIKE 'qstore%view' AND reloptions IS NOT NULL;"
    assert run_in_client(engine.url, options) == [["qstore_calls_view", "{security_barrier=true}"]]


@only_on(MYSQL)
def test_a_new_script_keeps_the_rights_of_the_invoker(engine):
    create(engine)
    script = run("views", place_of(engine))
    run_in_client(
        engine.url, script.replace("VIEW qstore_calls_view AS", "SQL SECURITY INVOKER VIEW qstore_calls_view AS")
    )
    store_views(engine)
    query = (
        "SELECT table_name FROM information_schema.views WHERE security_type = 'INVOKER' AND table_schema = database();"
    )
    assert run_in_client(engine.url, query) == [["qstore_calls_view"]]


def outdated_views(engine):
    return [finding for finding in qstore.doctor(engine) if finding.kind == "outdated view"]


def test_doctor_names_the_queues_that_the_stored_views_lack(engine):
    create(engine)
    assert outdated_views(engine) == []
    store_views(engine)
    create(engine, ["default", "mails"], ordered_queues=["orders"])

    [finding] = outdated_views(engine)
    assert "the stored views lack these queues: mails, orders" in finding.sentence
    assert finding.severity == "hint"
    assert finding.command == "views PLACE"
    store_views(engine)
    assert outdated_views(engine) == []


@only_on("sqlite")
def test_the_script_says_what_a_row_of_each_view_is(engine):
    fill(engine)
    script = run("views", place_of(engine))
    assert re.findall(r"-- One row is .*\.\nCREATE VIEW (\w+)", script) == list(NAMES)


def test_an_engine_with_other_execution_options_keeps_the_views(engine):
    fill(engine)
    with qstore.open_view(engine) as view, view.engine.execution_options(logging_token="bi").connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM qstore_calls_view")) == 5
        assert connection.scalar(text("SELECT count(*) FROM qstore_dead_queue_view")) == 1


@only_on(POSTGRESQL)
def test_the_views_of_a_schema_are_stored_in_that_schema(engine):
    run_in_client(engine.url, 'CREATE SCHEMA "Order";')
    tasks, _ = create(engine, prefix="Shop_", schema="Order")
    tasks.repository(engine, "default").send("first")
    options = "--prefix", "Shop_", "--schema", "Order"
    store_views(engine, *options)
    assert stored_views(engine) == set()
    assert_same_rows_as_on_the_view(engine, tasks.stores.naming, '"Order".')

    store_views(engine, "--drop", *options)
    assert stored_views(engine, "Order") == set()


def test_stored_views_disturb_no_tool(engine, tmp_path):
    tasks, metadata = fill(engine)
    naming = tasks.stores.naming
    findings = [finding.kind for finding in qstore.doctor(engine)]
    run("export", place_of(engine), tmp_path / "before.jsonl")
    store_views(engine)

    assert [finding.kind for finding in qstore.doctor(engine)] == findings
    assert migrate.repair(engine, naming=naming) == ()
    run("export", place_of(engine), tmp_path / "after.jsonl")
    assert _rows_in(tmp_path / "after.jsonl") == _rows_in(tmp_path / "before.jsonl")
    run("copy", place_of(engine), tmp_path / "copy.sqlite")
    with engine.connect() as connection:
        assert compare_metadata(MigrationContext.configure(connection), metadata) == []
    with qstore.open_view(engine) as view, view.engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM qstore_calls_view")) == 5


def _rows_in(export):
    return export.read_text().splitlines()[1:]  # the header has the time of the export


def test_the_localkv_is_converted_beside_stored_views(engine):
    tasks, _ = fill(engine)
    store_views(engine)
    migrate.upgrade(engine, naming=tasks.stores.naming, to="localkv.v2")
    assert run_in_client(engine.url, "SELECT count(*) FROM qstore_keys_view WHERE size = 4;") == [["1"]]
    store_views(engine)
    assert_same_rows_as_on_the_view(engine)


def test_after_drop_a_queue_can_be_removed(engine):
    create(engine, ["default", "mails"])
    store_views(engine)
    store_views(engine, "--drop")
    assert stored_views(engine) == set()
    drop_tables(engine, "qstore_mails_")
    store_views(engine)
    assert_same_rows_as_on_the_view(engine)


@only_on(POSTGRESQL)
def test_postgresql_refuses_to_remove_a_queue_that_a_view_needs(engine):
    create(engine, ["default", "mails"])
    store_views(engine)
    with pytest.raises(DBAPIError, match="depend"):
        drop_tables(engine, "qstore_mails_")


def broken_views(target):
    return [finding for finding in qstore.doctor(target) if finding.kind == "broken view"]


@pytest.mark.exhaustive_if(engine="mysql", removed="qstore_orders_")
@only_on("sqlite", MYSQL)
@pytest.mark.parametrize(("removed", "options"), [("qstore_orders_", []), ("qstore_", ["--drop"])])
def test_doctor_reports_the_views_of_removed_stores_and_the_script_removes_them(engine, removed, options):
    create(engine, ordered_queues=["orders"])
    store_views(engine)
    drop_tables(engine, removed)
    for target in (engine, place_of(engine)):
        [finding] = broken_views(target)
        assert "qstore_messages_view" in finding.sentence

    store_views(engine, *options)
    assert broken_views(engine) == []
    assert "qstore_messages_view" not in stored_views(engine)
    run_in_client(engine.url, "CREATE TABLE old_name (id int PRIMARY KEY); ALTER TABLE old_name RENAME TO new_name;")


def test_a_file_of_its_own_still_opens_with_stored_views(tmp_path):
    with qstore.LocalQueueRepository.open(tmp_path) as queue:
        queue.send("first")
    engine = create_engine(f"sqlite:///{tmp_path}/localqueue.sqlite", poolclass=NullPool)
    store_views(engine)
    with qstore.LocalQueueRepository.open(tmp_path) as queue:
        queue.send("second")
    assert run_in_client(engine.url, "SELECT payload FROM qstore_queue_view ORDER BY id;") == [["first"], ["second"]]


@pytest.mark.parametrize("options", [[], ["--drop"]])
def test_a_place_with_several_databases_is_refused(tmp_path, options):
    qstore.LocalQueueRepository.open(tmp_path).close()
    qstore.LocalKvRepository.open(tmp_path).close()
    assert "expected one database, found 2" in refused("views", tmp_path, *options, cwd=tmp_path)
    with qstore.open_view(tmp_path) as view, pytest.raises(qstore.InvalidInput, match="one database, found 2"):
        view.definitions()


@only_on(POSTGRESQL)
def test_a_connection_that_streams_its_results_can_query_the_views(engine):
    tasks, _ = create(engine)
    tasks.repository(engine, "default").send("first")
    with qstore.open_view(engine) as view, view.engine.connect() as connection:
        streaming = connection.execution_options(stream_results=True)
        assert streaming.scalars(text("SELECT payload FROM qstore_queue_view")).all() == ["first"]
