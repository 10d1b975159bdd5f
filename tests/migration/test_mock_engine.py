"""On `create_mock_engine`, `create_all` and `drop_all` give all the statements for a database without stores."""

import pytest
from sqlalchemy import Column, Index, Integer, MetaData, Table, create_mock_engine, inspect

import qstore
from qstore import migrate
from qstore.indexes.declared import differences
from tests.support.databases import empty_database
from tests.support.marks import MYSQL, POSTGRESQL

DIALECTS = ["sqlite", "postgresql", "mysql"]


@pytest.fixture(params=["sqlite", POSTGRESQL, MYSQL])
def engine(request, tmp_path):
    with empty_database(request.param, tmp_path / "shop.sqlite") as engine:
        yield engine


def shop():
    metadata = MetaData()
    Table("orders", metadata, Column("id", Integer, primary_key=True))
    return metadata, qstore.mount(metadata)


def printed(dialect, method, **options):
    """Return the statements that `create_all` or `drop_all` gives to a mock engine."""
    statements = []
    mock = create_mock_engine(f"{dialect}://", lambda statement, *_: statements.append(statement))
    method(mock, **options)
    return [str(statement.compile(dialect=mock.dialect)) for statement in statements]


def run_printed(engine, method, **options):
    with engine.begin() as connection:
        for statement in printed(engine.name, method, **options):
            connection.exec_driver_sql(statement)


def structure(engine):
    inspector = inspect(engine)
    return {table: [column["name"] for column in inspector.get_columns(table)] for table in inspector.get_table_names()}


def test_statements_create_complete_stores(engine):
    metadata = MetaData()
    stores = qstore.mount(metadata, queues=["mails"])
    Index("by_time", stores.queue("mails").Message.enqueued_at)
    run_printed(engine, metadata.create_all)
    assert migrate.check(engine, naming=stores.naming) == ()
    assert "by_time" in "".join(printed(engine.name, metadata.create_all))
    mails = stores.localqueue(engine, name="mails")
    mails.send("hello")
    assert len(mails.receive()) == 1


@pytest.mark.parametrize("has_tasks", [False, True])
def test_statements_create_the_same_tables_as_a_real_engine(engine, has_tasks):
    metadata = MetaData()
    if has_tasks:
        qstore.Tasks(metadata, queues=["mails"])
    else:
        qstore.mount(metadata)
    metadata.create_all(engine)
    expected = structure(engine)
    metadata.drop_all(engine)
    run_printed(engine, metadata.create_all)
    assert structure(engine) == expected


def test_statements_drop_each_table(engine):
    metadata = MetaData()
    qstore.Tasks(metadata, queues=["mails"])
    metadata.create_all(engine)
    run_printed(engine, metadata.drop_all)
    assert inspect(engine).get_table_names() == []


def test_one_chosen_table_of_a_store_gives_that_whole_store(engine):
    metadata, stores = shop()
    run_printed(engine, metadata.create_all, tables=[stores.QueueMessage.__table__])
    assert migrate.check(engine, naming=stores.naming, stores=["localqueue"]) == ()


@pytest.mark.parametrize("dialect", DIALECTS)
def test_chosen_table_of_the_application_gives_no_statement_for_a_store(dialect):
    metadata, stores = shop()
    Index("by_order", stores.QueueMessage.payload["order_id"].as_integer())
    for method in (metadata.create_all, metadata.drop_all):
        [statement] = printed(dialect, method, tables=[metadata.tables["orders"]])
        assert "TABLE orders" in statement


def test_statements_create_indexes_whose_change_is_noticed(engine):
    engine.connect().close()
    if getattr(engine.dialect, "is_mariadb", False):
        pytest.skip("MariaDB indexes no field")
    metadata, stores = shop()
    Index("by_order", stores.QueueMessage.payload["order_id"].as_integer())
    Index("newest_first", stores.QueueMessage.enqueued_at.desc())
    run_printed(engine, metadata.create_all)
    _, changed = shop()
    Index("by_order", changed.QueueMessage.payload["customer_id"].as_integer())
    with engine.connect() as connection:
        assert differences(connection, stores.QueueMessage.__table__).missing == {}
        [outdated] = differences(connection, changed.QueueMessage.__table__).outdated
    assert outdated.name == "by_order"


@pytest.mark.parametrize("dialect", DIALECTS)
def test_index_keeps_its_condition_and_its_table(dialect):
    metadata, stores = shop()
    index = Index("by_order", stores.QueueMessage.payload["order_id"].as_integer()).ddl_if(dialect="sqlite")
    script = "".join(printed(dialect, metadata.create_all))
    assert ("by_order" in script) == (dialect == "sqlite")
    assert index in stores.QueueMessage.__table__.indexes


def test_harmful_index_is_refused():
    metadata, stores = shop()
    Index("by_order", stores.QueueMessage.payload["order_id"].as_integer(), unique=True)
    with pytest.raises(qstore.InvalidInput, match="unique=True"):
        printed("sqlite", metadata.create_all)
