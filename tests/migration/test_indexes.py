"""An application indexes columns and fields of the mounted models with SQLAlchemy's `Index`."""

import re
import warnings
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest
from sqlalchemy import Column, ForeignKey, Index, Integer, MetaData, Table, Uuid, event, func, insert, inspect, select

import qstore
from qstore import migrate, transfer
from qstore.indexes.ddl import existing_indexes
from tests.support.databases import empty_database
from tests.support.host_revisions import Revisions, run_script
from tests.support.marks import MYSQL, POSTGRESQL

pytestmark = pytest.mark.slow

MESSAGES = "qstore_localqueue_messages"
BY_ORDER = [{"field": ["order_id"], "conversion": "as_integer"}]
CREATE = f"op.create_qstore_index('by_order', 'localqueue', {BY_ORDER}, prefix='qstore_')"
DROP = "op.drop_qstore_index('by_order', 'localqueue', prefix='qstore_')"


@pytest.fixture(params=["sqlite", POSTGRESQL, MYSQL])
def engine(request, tmp_path):
    with empty_database(request.param, tmp_path / "shop.sqlite") as engine:
        yield engine


@pytest.fixture
def sqlite(tmp_path):
    with empty_database("sqlite", tmp_path / "development.sqlite") as engine:
        yield engine


class Shop:
    """An application with orders. `field`: the field of the messages that has an index, if any."""

    def __init__(self, field="order_id", **options):
        self.metadata = MetaData()
        self.orders = Table("orders", self.metadata, Column("id", Integer, primary_key=True))
        self.stores = qstore.mount(self.metadata, **options)
        self.Message = self.stores.QueueMessage
        if field is not None:
            Index("by_order", self.Message.payload[field].as_integer())


def indexes(engine, table=MESSAGES, schema=None):
    """Return the parts of each index that qstore has made for the application."""
    with engine.connect() as connection:
        return {name: parts for name, parts in existing_indexes(connection, table, schema).items() if parts}


def operations(revision, direction="upgrade"):
    body = revision.partition(f"def {direction}")[2].partition("def ")[0]
    return re.findall(r"op\.\w\w+\(.*", body)


def skip_mariadb(engine):
    engine.connect().close()
    if getattr(engine.dialect, "is_mariadb", False):
        with pytest.raises(qstore.BackendUnsupported, match="MariaDB"):
            Shop().metadata.create_all(engine)
        pytest.skip("MariaDB indexes no field")


def plan_of(engine, query):
    """Return the plan of a query, with the statement and the parameters that the driver gets."""
    sent = []
    with engine.connect() as connection:
        event.listen(connection, "before_cursor_execute", lambda *arguments: sent.append(arguments[2:4]))
        connection.execute(query).all()
        statement, parameters = sent[-1]
        explain = {"sqlite": "EXPLAIN QUERY PLAN", "mysql": "EXPLAIN FORMAT=TRADITIONAL"}.get(engine.name, "EXPLAIN")
        rows = connection.exec_driver_sql(f"{explain} {statement}", parameters).mappings().all()
    return str([row["key"] for row in rows] if engine.name == "mysql" else rows)


def assert_queries_use_index(engine, shop):
    message = shop.Message
    shop.stores.localqueue(engine).send_many([{"order_id": id} for id in range(1000)], delay=60)
    with engine.begin() as connection:
        connection.execute(insert(shop.orders), [{"id": 17}, {"id": 18}])
        connection.exec_driver_sql(f"ANALYZE TABLE {MESSAGES}, orders" if engine.name == "mysql" else "ANALYZE")
    order_id = message.payload["order_id"].as_integer()
    join_of_readme = (
        select(shop.orders)
        .join(message, order_id == shop.orders.c.id)
        .where(message.state == "delayed")
        .where(message.enqueued_at_utc > datetime.now(UTC) - timedelta(hours=1))
    )
    assert "by_order" in plan_of(engine, select(message.id).where(order_id == 17))
    if engine.name == "mysql":  # it uses the index of an expression only for a comparison with constants
        join_of_readme = join_of_readme.where(order_id.in_([17, 18]))
    assert "by_order" in plan_of(engine, join_of_readme)
    shop.stores.localqueue(engine).purge()


def test_a_revision_from_sqlite_creates_an_index_that_queries_use_on_each_database(tmp_path, sqlite, engine):
    skip_mariadb(engine)
    shop = Shop()
    revisions = Revisions(tmp_path / "revisions", shop.metadata)
    revision = revisions.autogenerate(sqlite)
    assert operations(revision)[1] == CREATE
    assert DROP not in revision  # the index goes with its store

    revisions.upgrade(engine)

    revisions.check(engine)
    assert migrate.check(engine, naming=shop.stores.naming) == ()
    assert_queries_use_index(engine, shop)
    revisions.downgrade(engine)
    assert inspect(engine).get_table_names() == ["alembic_version"]


def test_a_revision_creates_an_index_of_a_uuid(tmp_path, sqlite, engine):
    skip_mariadb(engine)
    shop = Shop(None)
    users = Table("users", shop.metadata, Column("id", Uuid, primary_key=True))
    user = shop.Message.payload["user"].as_uuid()
    Index("by_user", user)
    revisions = Revisions(tmp_path / "revisions", shop.metadata)
    revisions.autogenerate(sqlite)

    revisions.upgrade(engine)

    revisions.check(engine)
    keys = [uuid4() for _ in range(1000)]
    shop.stores.localqueue(engine).send_many([*({"user": str(key)} for key in keys), {"user": "no UUID"}])
    with engine.begin() as connection:
        connection.execute(insert(users), [{"id": key} for key in keys])
        connection.exec_driver_sql(f"ANALYZE TABLE {MESSAGES}, users" if engine.name == "mysql" else "ANALYZE")
        assert connection.scalars(select(shop.Message.id).where(user == keys[4])).all() == [5]
    assert "by_user" in plan_of(engine, select(shop.Message.id).where(user == keys[4]))
    of_one_message = select(users).join(shop.Message, user == users.c.id).where(shop.Message.id < 3)
    assert re.search("PRIMARY', 'PRIMARY|users_pkey|autoindex_users", plan_of(engine, of_one_message))


def test_autogenerate_follows_the_declaration_and_keeps_other_indexes(tmp_path, engine):
    skip_mariadb(engine)
    revisions = Revisions(tmp_path / "revisions", Shop(None).metadata)
    revisions.autogenerate(engine)
    revisions.upgrade(engine)
    with engine.begin() as connection:
        connection.exec_driver_sql(f"CREATE INDEX by_hand ON {MESSAGES} (attempt)")

    def propose(field):
        revisions.config.attributes["metadata"] = Shop(field).metadata
        revision = revisions.autogenerate(engine)
        revisions.upgrade(engine)
        revisions.check(engine)
        return operations(revision)

    assert propose("order_id") == [CREATE]
    assert propose("cart_id") == [DROP, CREATE.replace("order_id", "cart_id")]
    assert propose(None) == [DROP]
    assert indexes(engine) == {}
    revisions.downgrade(engine, "-2")
    assert indexes(engine) == {"by_order": BY_ORDER}
    revisions.downgrade(engine, "-1")
    with engine.connect() as connection:
        assert "by_hand" in existing_indexes(connection, MESSAGES, None)
    assert indexes(engine) == {}


def test_autogenerate_warns_of_nothing_beside_a_foreign_key(tmp_path, sqlite):
    shop = Shop()
    shop.orders.append_column(Column("message_id", ForeignKey(shop.Message.id, ondelete="SET NULL")))
    shop.metadata.create_all(sqlite)
    Revisions(tmp_path / "revisions", shop.metadata).check(sqlite)  # a warning would be an error


def test_autogenerate_asks_include_object(tmp_path, sqlite):
    Shop("cart_id").metadata.create_all(sqlite)
    for shop in (Shop(), Shop(None)):
        directory = tmp_path / f"revisions{id(shop)}"
        Revisions(directory, shop.metadata, include_object=lambda found, *_: found.name != "by_order").check(sqlite)
    Revisions(tmp_path / "names", Shop(None).metadata, include_name=lambda name, *_: name != "by_order").check(sqlite)


def test_an_index_that_is_left_out_is_not_refused(tmp_path, sqlite):
    Shop(None).metadata.create_all(sqlite)
    shop = Shop(None)
    Index("by_death", shop.stores.QueueDeadLetter.dead_at)
    shop.metadata.create_all(sqlite, tables=[shop.orders])
    revisions = Revisions(tmp_path / "revisions", shop.metadata, include_object=lambda _, name, *__: name != "by_death")
    revisions.check(sqlite)


def test_a_long_name_of_a_convention_is_shortened_and_a_repeated_declaration_counts_once(tmp_path, empty_engine):
    metadata = MetaData(naming_convention={"ix": "ix_%(table_name)s_%(constraint_name)s"})
    message = qstore.mount(metadata).QueueMessage
    for _ in range(2):
        Index("by_the_number_of_the_order_that_has_sent_it", message.payload["order_id"].as_integer())
    metadata.create_all(empty_engine)
    assert [len(name) for name in indexes(empty_engine)] == [60]
    Revisions(tmp_path / "revisions", metadata).check(empty_engine)


def test_a_script_creates_and_drops_the_index(tmp_path, sqlite, empty_engine):
    shop = Shop()
    revisions = Revisions(tmp_path / "revisions", Shop(None).metadata)
    first = re.findall(r"revision: str = '(\w+)'", revisions.autogenerate(sqlite))[0]
    revisions.upgrade(sqlite)
    revisions.config.attributes["metadata"] = shop.metadata
    revisions.autogenerate(sqlite)

    run_script(empty_engine, revisions.sql(empty_engine.name))
    revisions.check(empty_engine)
    assert_queries_use_index(empty_engine, shop)

    run_script(empty_engine, revisions.sql(empty_engine.name, down=True, base=first))
    assert indexes(empty_engine) == {}


@pytest.mark.parametrize("has_tables", [False, True])
def test_create_all_creates_the_index_once(tmp_path, engine, has_tables):
    skip_mariadb(engine)
    if has_tables:
        Shop(None).metadata.create_all(engine)
    shop = Shop()

    shop.metadata.create_all(engine)
    shop.metadata.create_all(engine)

    assert_queries_use_index(engine, shop)
    assert [index.name for index in shop.metadata.tables[MESSAGES].indexes] == ["by_order"]
    Revisions(tmp_path / "revisions", shop.metadata).check(engine)
    shop.metadata.drop_all(engine)
    assert inspect(engine).get_table_names() in ([], ["alembic_version"])


def test_both_queues_named_queues_and_keys_can_have_indexes(tmp_path, sqlite):
    shop = Shop(None, stores=["transport", "localqueue", "localkv"], queues=["mails"], ordered_queues=["payments"])
    stores = shop.stores
    mail = stores.queue("mails").Message
    Index("by_address", mail.payload["to"]["it's */ 100 ü"][0].as_string(), mail.visible_at)
    Index("by_sum", stores.queue("payments").Message.payload["data", "sum"].as_numeric(10, 2))
    Index("by_kind", stores.TransportMessage.payload["kind"].as_string())
    Index("by_flag", stores.KvEntry.value_json["is_admin"].as_boolean())
    Index("by_attempt", shop.Message.attempt)
    revisions = Revisions(tmp_path / "revisions", shop.metadata)

    assert revisions.autogenerate(sqlite).count("op.create_qstore_index(") == 5
    revisions.upgrade(sqlite)

    revisions.check(sqlite)
    address = {"field": ["to", "it's */ 100 ü", 0], "conversion": "as_string"}
    assert indexes(sqlite, "qstore_mails_localqueue_messages") == {"by_address": [address, "visible_at"]}
    assert "by_flag" in plan_of(sqlite, select(stores.KvEntry.key).where(stores.KvEntry.value_json["is_admin"] == True))  # noqa: E712  it is SQL


def test_any_name_of_a_field_is_kept(tmp_path, engine):
    skip_mariadb(engine)
    shop = Shop("it's */ 100 :ü")
    shop.metadata.create_all(engine)
    Revisions(tmp_path / "revisions", shop.metadata).check(engine)
    assert indexes(engine)["by_order"][0]["field"] == ["it's */ 100 :ü"]


@pytest.mark.postgresql
def test_each_tenant_gets_the_index_in_its_schema(tmp_path):
    with empty_database("postgresql", tmp_path) as engine:
        shop = Shop()
        for tenant in ("north", "south"):
            with engine.begin() as connection:
                connection.exec_driver_sql(f"CREATE SCHEMA {tenant}")
            shop.metadata.create_all(engine.execution_options(schema_translate_map={None: tenant}))
            assert indexes(engine, schema=tenant) == {"by_order": BY_ORDER}


def test_migrations_and_repairs_keep_the_index_and_a_copy_creates_none(tmp_path, engine):
    skip_mariadb(engine)
    shop = Shop()
    naming = shop.stores.naming
    Index("by_expiry", shop.stores.KvEntry.expires_at, shop.stores.KvEntry.key)
    shop.metadata.create_all(engine)
    shop.stores.localkv(engine).put("cart", b"{}")
    shop.stores.localqueue(engine).send({"order_id": 17})

    migrate.upgrade(engine, naming=naming)
    migrate.upgrade(engine, naming=naming, to="localkv.v2")
    migrate.downgrade(engine, naming=naming, to="localkv.v1")
    migrate.downgrade(engine, naming=naming, to="localqueue.v1")
    migrate.upgrade(engine, naming=naming)
    migrate.repair(engine, naming=naming)

    assert migrate.check(engine, naming=naming) == ()
    assert indexes(engine) == {"by_order": BY_ORDER}
    assert indexes(engine, "qstore_localkv_kv") == {"by_expiry": ["expires_at", "key"]}

    transfer.copy(engine.url.render_as_string(hide_password=False), str(tmp_path / "copy"))
    with empty_database("sqlite", tmp_path / "copy" / "localqueue.sqlite") as copy:
        assert "messages" in inspect(copy).get_table_names()
        assert indexes(copy, "messages") == {}


def test_a_reflected_metadata_needs_no_change(tmp_path, empty_engine):
    shop = Shop()
    Index("by_attempt", shop.Message.attempt)
    shop.metadata.create_all(empty_engine)
    with warnings.catch_warnings(action="ignore"):  # SQLAlchemy reflects no expression on SQLite
        shop.metadata.reflect(empty_engine, extend_existing=True, only=[MESSAGES])
    shop.metadata.create_all(empty_engine)
    Revisions(tmp_path / "revisions", shop.metadata).check(empty_engine)


HARMFUL = {
    "unique=True": lambda stores: Index("bad", stores.KvEntry.value_json["id"].as_integer(), unique=True),
    "expected a name": lambda stores: Index(None, stores.QueueMessage.payload["id"].as_integer()),
    "on dead letters": lambda stores: Index("bad", stores.QueueDeadLetter.payload["id"].as_integer()),
    "on the messages of a queue": lambda stores: Index("bad", stores.TransportGroup.priority),
    "expected a conversion": lambda stores: Index("bad", stores.QueueMessage.payload["id"]),
}


@pytest.mark.parametrize("reason", HARMFUL)
def test_a_harmful_index_is_refused_before_any_ddl(tmp_path, sqlite, reason):
    shop = Shop(None)
    index = HARMFUL[reason](shop.stores)
    with pytest.raises(qstore.InvalidInput, match=reason):
        shop.metadata.create_all(sqlite)
    assert inspect(sqlite).get_table_names() == []
    with pytest.raises(qstore.InvalidInput, match=reason):
        Revisions(tmp_path / "revisions", shop.metadata).autogenerate(sqlite)
    with pytest.raises(qstore.InvalidInput, match=reason):
        index.create(sqlite)


@pytest.mark.parametrize(
    ("engine", "expression"),
    [
        pytest.param("postgresql", lambda stores: stores.KvEntry.value_json["id"].as_integer(), marks=POSTGRESQL.marks),
        pytest.param("mysql", lambda stores: stores.QueueMessage.payload["name"].as_string(), marks=MYSQL.marks),
        pytest.param("mysql", lambda stores: stores.QueueMessage.payload_data, marks=MYSQL.marks),
    ],
    ids=["value_json", "text", "long column"],
    indirect=["engine"],
)
def test_an_index_that_the_database_cannot_have_is_refused(tmp_path, sqlite, engine, expression):
    shop = Shop(None)
    index = Index("impossible", expression(shop.stores))
    with pytest.raises(qstore.BackendUnsupported, match="cannot create the index 'impossible'"):
        shop.metadata.create_all(engine)
    assert inspect(engine).get_table_names() == []

    revisions = Revisions(tmp_path / "revisions", shop.metadata)
    revisions.autogenerate(sqlite)
    with pytest.raises(qstore.BackendUnsupported, match="cannot create the index 'impossible'"):
        revisions.upgrade(engine)

    index.ddl_if(dialect="sqlite")
    shop.metadata.create_all(engine)


def test_only_create_all_makes_an_index_with_other_sql(tmp_path, sqlite):
    shop = Shop(None)
    Index("by_name", func.lower(shop.Message.payload["name"].as_string()), sqlite_where=shop.Message.attempt > 0)
    revisions = Revisions(tmp_path / "revisions", shop.metadata)
    with pytest.raises(qstore.InvalidInput, match="in a revision of your own"):
        revisions.autogenerate(sqlite)

    shop.metadata.create_all(sqlite)

    revisions.check(sqlite)
    with sqlite.connect() as connection:
        assert "by_name" in existing_indexes(connection, MESSAGES, None)


@pytest.mark.parametrize("parts", [[], ["missing"], "attempt", [{"field": ["id"], "conversion": "as_date"}]], ids=str)
def test_an_operation_refuses_unknown_parts(tmp_path, sqlite, parts):
    revisions = Revisions(tmp_path / "revisions", MetaData())
    revisions.write(f"op.create_qstore_index('bad', 'localqueue', {parts!r})", "pass")
    with pytest.raises(qstore.InvalidInput, match="expected a list of columns"):
        revisions.upgrade(sqlite)
