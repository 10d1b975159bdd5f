"""Each client can filter and join the SQL views."""

from itertools import combinations

import pytest
from sqlalchemy import MetaData, NullPool, create_engine, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import sessionmaker

import qstore
from qstore import steps
from tests.support import mysql
from tests.support.cli_runner import run
from tests.support.clients import run_in_client
from tests.support.filled_stores import shown
from tests.support.marks import exhaustive

pytestmark = [pytest.mark.mysql, pytest.mark.slow]

CLIENTS = (
    "utf8mb4 COLLATE utf8mb4_unicode_ci",
    "utf8mb4 COLLATE utf8mb4_general_ci",
    "utf8mb4 COLLATE utf8mb4_bin",
    "latin1",
)

AS_WRITTEN = {"no_parameters": True}

COMPARISONS = (
    "= 'ready'",
    "LIKE '%é%'",
    "IN ('a', 'é')",
    "= labels.a",
    "= labels.b",
    "= q.state",
    "COLLATE utf8mb4_unicode_520_ci = labels.a",
)

WITH_READY_ROWS = ["qstore_queue_view", "qstore_messages_view", "qstore_groups_view"]


def add_tasks(engine, prefix, count=1):
    """Create a mount with `count` rows in most views."""
    metadata = MetaData()
    tasks = qstore.Tasks(metadata, queues=["default", "mails"], ordered_queues=["orders"], prefix=prefix)

    @tasks.task(name="trip", atomic=False)
    def trip() -> None:
        steps.run("flight", str)
        steps.sleep("a day", 86_400)

    @tasks.task(name="fail", max_attempts=1)
    def fail() -> None:
        raise ValueError("no address")

    metadata.create_all(engine)
    for task in (trip, fail, fail.options(queue="orders", group="ada")):
        task.send_many(engine, [{}] * count)
    tasks.worker(sessionmaker(engine)).drain()
    for number in range(count):
        fail.send(engine)
        fail.options(queue="orders", group=str(number)).send(engine)
    fail.schedule(engine, "weekly", cron="0 9 * * 1")
    tasks.repository(engine, "mails").pause("deployment")
    tasks.pause(engine, fail, "incident")


def add_plain_stores(engine):
    metadata = MetaData()
    stores = qstore.mount(metadata, stores=["transport", "localqueue", "localkv"])
    metadata.create_all(engine)
    stores.localqueue(engine).send("text")
    stores.transport(engine).publish("ada", qstore.Event(kind="placed"))
    stores.localkv(engine).put("page", b"text")


@pytest.fixture(
    scope="module", params=[(), exhaustive(("qstore_",)), ("shop_", "blog_")], ids=["plain", "tasks", "two mounts"]
)
def engine(request):
    """An engine on a database with stored views, and with a table that has other collations."""
    with mysql.temporary(mysql.empty_database()) as url:
        engine = create_engine(url, poolclass=NullPool, isolation_level="READ COMMITTED")
        for prefix in request.param:
            add_tasks(engine, prefix)
        if not request.param:
            add_plain_stores(engine)
        run_in_client(url, run("views", shown(url)))
        own = "id int PRIMARY KEY, a varchar(9) COLLATE utf8mb4_unicode_520_ci, b varchar(9) CHARACTER SET latin1"
        mysql.rows(url, f"CREATE TABLE labels ({own})")
        mysql.rows(url, "INSERT INTO labels VALUES (1, 'ready', 'ready')")
        yield engine


def text_columns(engine):
    query = """
        SELECT table_name, column_name FROM information_schema.columns
         WHERE table_schema = database() AND table_name LIKE 'qstore%view' AND collation_name IS NOT NULL"""
    by_view: dict[str, list[str]] = {}
    for view, name in mysql.rows(engine.url, query):
        by_view.setdefault(view, []).append(name)
    return by_view


def refused_queries(connection, by_view, comparisons=COMPARISONS):
    refused = []
    for view, names in by_view.items():
        for comparison in comparisons:
            condition = " OR ".join(f"v.`{name}` {comparison}" for name in names)
            query = f"SELECT count(*) FROM {view} AS v, labels, qstore_queue_view AS q WHERE {condition}"
            try:
                connection.exec_driver_sql(query, execution_options=AS_WRITTEN)
            except DBAPIError as error:
                refused.append((view, comparison, str(error.orig)))
    return refused


@pytest.mark.exhaustive_if(client=list(CLIENTS[1:]))
@pytest.mark.parametrize("client", CLIENTS)
def test_each_text_column_of_a_stored_view_can_be_filtered_and_joined(engine, client):
    with engine.connect() as connection:
        connection.exec_driver_sql(f"SET NAMES {client}")
        assert refused_queries(connection, text_columns(engine)) == []


def test_each_text_column_on_the_engine_of_a_view_can_be_filtered_and_joined(engine):
    with qstore.open_view(engine.execution_options()) as view, view.engine.connect() as connection:
        connection.exec_driver_sql(f"SET NAMES {CLIENTS[0]}")
        assert refused_queries(connection, text_columns(engine)) == []


def test_the_name_of_a_queue_meets_a_latin1_column(engine):
    has_names = "queue" in text_columns(engine)["qstore_queue_view"]
    view = "qstore_queue_view" if has_names else "qstore_attempts_view"  # the second is then empty
    comparisons = ["= coalesce(labels.b, v.queue)"]
    with engine.connect() as connection:
        assert refused_queries(connection, {view: ["queue"]}, comparisons) == []


def assert_matches_ready(connection, view, condition):
    connection.exec_driver_sql(f"SET NAMES {CLIENTS[0]}")
    ready = connection.scalars(text(f"SELECT state FROM {view}")).all().count("ready")
    assert ready > 0
    assert connection.scalar(text(f"SELECT count(*) FROM {view}, labels WHERE {condition}")) == ready


@pytest.mark.parametrize("view", WITH_READY_ROWS)
def test_a_stored_state_takes_the_collation_of_a_column_or_a_clause(engine, view):
    with engine.connect() as connection:
        assert_matches_ready(connection, view, "state = upper(labels.a)")
        assert_matches_ready(connection, view, "state = 'READY' COLLATE utf8mb4_general_ci")
        assert_matches_ready(connection, view, "replace(state, 'ready', '✓') = '✓'")


@pytest.mark.parametrize("view", WITH_READY_ROWS)
def test_a_state_on_the_engine_of_a_view_takes_the_collation_of_the_client(engine, view):
    with qstore.open_view(engine.execution_options()) as opened, opened.engine.connect() as connection:
        assert_matches_ready(connection, view, "state = 'Ready'")


def refused_joins(connection, by_view):
    """Return the pairs of views that cannot be joined on their queues."""
    views = sorted(view for view, names in by_view.items() if "queue" in names)
    refused = []
    for one, other in combinations(views, 2):
        try:
            connection.exec_driver_sql(f"SELECT count(*) FROM {one} AS a JOIN {other} AS b ON a.queue = b.queue")
        except DBAPIError as error:
            refused.append((one, other, str(error.orig)))
    return refused


def test_the_stored_views_join_each_other_on_their_queue(engine):
    with engine.connect() as connection:
        assert refused_joins(connection, text_columns(engine)) == []


def test_the_views_on_the_engine_of_a_view_join_each_other_on_their_queue(engine):
    with qstore.open_view(engine.execution_options()) as view, view.engine.connect() as connection:
        assert refused_joins(connection, text_columns(engine)) == []
