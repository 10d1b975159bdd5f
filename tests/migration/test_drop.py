"""`op.drop_qstore` refuses a store with data, and with `strict=True` also one that is missing."""

from argparse import Namespace

import pytest
from sqlalchemy import Column, Integer, MetaData, Table, column, inspect, table, update

from qstore import Event, InvalidInput, Tasks, migrate, mount
from tests.migration.outputs import warnings
from tests.support.host_revisions import Revisions

pytestmark = pytest.mark.slow


@pytest.fixture
def stores(empty_engine):
    stores = mount(MetaData(), queues=["mails", "empty"], ordered_queues=["orders"])
    migrate.upgrade(empty_engine, naming=stores.naming)
    stores.localqueue(empty_engine, name="mails").send_many(["a", "b"], delay=3600)
    stores.localqueue(empty_engine, name="empty").pause()
    orders = stores.transport(empty_engine, name="orders")
    orders.publish("group", Event(kind="dead"))
    orders.dead_letter(orders.claim("worker"))
    stores.localkv(empty_engine).put("key", b"value")
    return stores


def dropping(directory, arguments):
    revisions = Revisions(directory, MetaData())
    revisions.write(f"op.drop_qstore({arguments})", "print()")
    return revisions


def tables(engine):
    return set(inspect(engine).get_table_names()) - {"alembic_version"}


def test_a_store_with_data_is_dropped_only_with_drop_data(stores, empty_engine, tmp_path):
    cases = [
        ("'localqueue.v1', prefix='qstore_mails_'", "has 2 messages"),
        ("'transport.v1.2', prefix='qstore_orders_'", "has 1 dead letter"),
        ("'activity.v1', 'localkv.v1'", "has 1 key"),
    ]
    for number, (arguments, found) in enumerate(cases):
        before = tables(empty_engine)
        with pytest.raises(InvalidInput, match=f"{found}, .* -x drop_data=yes"):
            dropping(tmp_path / f"default{number}", arguments).upgrade(empty_engine)
        with pytest.raises(InvalidInput, match=found):
            dropping(tmp_path / f"strict{number}", f"{arguments}, strict=True, drop_data=True").upgrade(empty_engine)
        assert tables(empty_engine) == before
        forced = dropping(tmp_path / f"forced{number}", f"{arguments}, drop_data=True")
        forced.upgrade(empty_engine)
        forced.downgrade(empty_engine)
    assert [name for name in tables(empty_engine) if name.endswith(("messages", "kv"))] == [
        "qstore_empty_localqueue_messages"
    ]


def test_the_command_line_can_allow_the_loss(stores, empty_engine, tmp_path):
    revisions = dropping(tmp_path / "revisions", "'localqueue.v1', prefix='qstore_mails_'")
    revisions.config.cmd_opts = Namespace(x=["drop_data=yes"])
    revisions.upgrade(empty_engine)
    assert "qstore_mails_localqueue_messages" not in tables(empty_engine)


def test_caches_and_expired_keys_and_own_keys_are_no_data(stores, empty_engine, tmp_path):
    kv = stores.localkv(empty_engine)
    kv.cache("prices", int, ttl=60).put("tea", 3)
    for key in ("qstore:topic:news", "flask_cache_view", "dogpile:query"):
        kv.put(key, b"1")
    keys = table("qstore_localkv_kv", column("key"), column("expires_at"))
    with empty_engine.begin() as connection:
        connection.execute(update(keys).where(keys.c.key == "key").values(expires_at=1))
    revisions = dropping(tmp_path / "revisions", "'activity.v1', 'localkv.v1'")
    level = {"isolation_level": "REPEATABLE READ"} if empty_engine.name != "sqlite" else {}
    revisions.upgrade(empty_engine.execution_options(**level))
    assert "qstore_localkv_kv" not in tables(empty_engine)


def test_sessions_under_the_prefix_of_the_cache_are_data(stores, empty_engine, tmp_path):
    kv = stores.localkv(empty_engine)
    kv.delete("key")
    kv.put("flask_cache_session:abc", b"1")
    with pytest.raises(InvalidInput, match="1 key"):
        dropping(tmp_path / "revisions", "'activity.v1', 'localkv.v1'").upgrade(empty_engine)


def test_a_schedule_made_at_run_time_is_data(empty_engine, tmp_path):
    tasks = Tasks(MetaData())
    migrate.upgrade(empty_engine, naming=tasks.stores.naming)

    @tasks.task
    def report() -> None: ...

    report.schedule(empty_engine, "user:ada", cron="0 9 * * *")
    revisions = dropping(tmp_path / "revisions", "'activity.v1', 'localkv.v1'")
    with pytest.raises(InvalidInput, match=r"has 1 schedule, .* -x drop_data=yes"):
        revisions.upgrade(empty_engine)
    assert report.unschedule(empty_engine, "user:ada")
    revisions.upgrade(empty_engine)
    assert "qstore_localkv_kv" not in tables(empty_engine)


def test_a_missing_store_is_skipped_unless_strict(stores, empty_engine, tmp_path, caplog):
    arguments = "'localqueue.v1', prefix='qstore_mail_'"
    before = tables(empty_engine)
    with pytest.raises(InvalidInput, match="no localqueue with the prefix 'qstore_mail_'"):
        dropping(tmp_path / "strict", f"{arguments}, strict=True").upgrade(empty_engine)
    dropping(tmp_path / "default", arguments).upgrade(empty_engine)
    [warning] = warnings(caplog)
    assert "skips it" in warning
    assert tables(empty_engine) == before


def test_a_refused_downgrade_has_not_dropped_the_tables_of_the_application(empty_engine, tmp_path):
    metadata = MetaData()
    Table("orders", metadata, Column("id", Integer, primary_key=True))
    stores = mount(metadata, queues=["mails"])
    revisions = Revisions(tmp_path / "revisions", metadata)
    upgrade, downgrade = revisions.autogenerate(empty_engine).split("def downgrade")
    assert upgrade.index("op.create_qstore") < upgrade.index("op.create_table")
    assert downgrade.rindex("'qstore_mails_'") < downgrade.rindex("'qstore_'") < downgrade.index("op.drop_table")
    revisions.upgrade(empty_engine)
    stores.localqueue(empty_engine, name="mails").send("waiting")
    before = tables(empty_engine)
    with pytest.raises(InvalidInput, match="has 1 message"):
        revisions.downgrade(empty_engine)
    assert tables(empty_engine) == before


def test_strict_drops_an_empty_queue(stores, empty_engine, tmp_path, caplog):
    revisions = dropping(tmp_path / "revisions", "'localqueue.v1', prefix='qstore_empty_', strict=True")
    if empty_engine.name == "postgresql":
        with pytest.raises(InvalidInput, match="READ COMMITTED"):
            revisions.upgrade(empty_engine.execution_options(isolation_level="REPEATABLE READ"))
    revisions.upgrade(empty_engine)
    assert "qstore_empty_localqueue_messages" not in tables(empty_engine)
    assert warnings(caplog) == []


def test_a_script_warns_that_it_cannot_check(tmp_path, caplog):
    assert "DROP TABLE" in dropping(tmp_path / "revisions", "'localqueue.v1'").sql("postgresql")
    [warning] = warnings(caplog)
    assert "cannot check" in warning
