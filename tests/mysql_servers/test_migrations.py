"""`qstore.migrate` and `create_all` on MySQL and MariaDB, where each DDL statement commits."""

import asyncio
import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import URL, Engine, MetaData, NullPool, create_engine, event
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from qstore import BackendUnsupported, InvalidInput, LocalKvRepository, StoreBusy, migrate, mount
from qstore.activity import Attempt
from qstore.formats.naming import SERVER, Naming
from qstore.migrate import mysql as migrating
from tests.mysql_servers.schemas import (
    Killed,
    drop_tables,
    each_kill,
    engine_on,
    killed_at,
    run_script,
    schema_of,
    tables_of,
)
from tests.support import mysql
from tests.support.conditions import wait_until

pytestmark = pytest.mark.mysql

STORES = ("transport", "localkv", "localqueue", "activity")

metadata = MetaData()
stores = mount(metadata, stores=STORES)


@pytest.fixture
def url() -> Iterator[URL]:
    with mysql.temporary(mysql.empty_database()) as url:
        yield url


@pytest.fixture
def engine(url: URL) -> Engine:
    return engine_on(url)


@pytest.fixture(scope="module")
def upgraded() -> dict[str, Any]:
    with mysql.temporary(mysql.empty_database()) as url:
        upgrade(engine_on(url))
        return schema_of(url)


def upgrade(engine: Engine) -> None:
    migrate.upgrade(engine, naming=stores.naming)


def test_upgrade_and_downgrade(engine: Engine) -> None:
    upgrade(engine)
    assert migrate.current(engine) == ("activity.v1.1", "localkv.v1", "localqueue.v1.2", "transport.v1.2")
    assert (migrate.check(engine), migrate.repair(engine)) == ((), ())
    schema = schema_of(engine.url)
    for to in ("transport.v1.1", "localqueue.v1", "activity.v1"):
        migrate.downgrade(engine, to=to)
    assert migrate.current(engine) == ("activity.v1", "localkv.v1", "localqueue.v1", "transport.v1.1")
    migrate.upgrade(engine)
    assert schema_of(engine.url) == schema
    migrate.downgrade(engine)
    assert tables_of(engine.url) == []


def test_create_all_ignores_the_defaults_of_the_server(url: URL, upgraded: dict[str, Any]) -> None:
    mysql.rows(url, "ALTER DATABASE CHARACTER SET latin1")
    engine = create_engine(url, poolclass=NullPool, connect_args={"init_command": "SET default_storage_engine=MyISAM"})
    for _ in range(2):
        metadata.create_all(engine)
        assert schema_of(url) == upgraded
    assert migrate.check(engine) == ()
    metadata.drop_all(engine)
    assert tables_of(url) == []


def test_the_script_creates_the_same_stores(url: URL, upgraded: dict[str, Any]) -> None:
    run_script(url, migrate.sql("mysql", naming=stores.naming))
    assert schema_of(url) == upgraded
    run_script(url, migrate.sql("mysql", naming=Naming("two_"), stores=["localkv"], formats=["localkv.v2"]))
    assert migrate.current(engine_on(url), naming=Naming("two_")) == ("localkv.v2",)
    assert migrate.check(engine_on(url), naming=Naming("two_"), stores=["localkv"]) == ()


def test_stores_in_another_database(engine: Engine) -> None:
    with mysql.temporary(mysql.empty_database()) as other:
        elsewhere = mount(MetaData(), queues=["mails"], schema=other.database)
        migrate.upgrade(engine, naming=elsewhere.naming)
        elsewhere.localqueue(engine, name="mails").pause()
        assert (migrate.check(engine, naming=elsewhere.naming), tables_of(engine.url)) == ((), [])
        migrate.downgrade(engine, naming=elsewhere.naming, drop_data=True)
        assert tables_of(other) == []


@pytest.mark.exhaustive_if(store="transport", way="upgrade")
@pytest.mark.exhaustive_if(store="localkv", way="create_all")
@pytest.mark.exhaustive_if(store=["localqueue", "activity"])
@pytest.mark.slow
@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("way", ["upgrade", "create_all"])
def test_a_creation_goes_on_after_a_kill(engine: Engine, upgraded: dict[str, Any], store: str, way: str) -> None:
    own = MetaData()
    naming = mount(own, stores=[store]).naming
    create = own.create_all if way == "create_all" else lambda it: migrate.upgrade(it, naming=naming)
    for _ in each_kill(engine.url, lambda: drop_tables(engine.url), create):
        create(engine)
        assert schema_of(engine.url) == {name: table for name, table in upgraded.items() if f"_{store}_" in name}
        assert migrate.check(engine, naming=naming) == ()
        assert len(migrate.current(engine)) == (way == "upgrade")


@pytest.mark.exhaustive_if(to="activity.v1")
@pytest.mark.exhaustive_if(store=["transport", "localqueue", "activity"], to=None)
@pytest.mark.slow
@pytest.mark.parametrize(("store", "to"), [*((store, None) for store in STORES), ("activity", "activity.v1")])
def test_a_downgrade_goes_on_after_a_kill(engine: Engine, store: str, to: str | None) -> None:
    def downgrade(engine: Engine) -> None:
        migrate.downgrade(engine, stores=[store], to=to)

    migrate.upgrade(engine, stores=[store])
    downgrade(engine)
    expected = schema_of(engine.url), migrate.current(engine)
    for _ in each_kill(engine.url, lambda: migrate.upgrade(engine, stores=[store]), downgrade):
        downgrade(engine)
        assert (schema_of(engine.url), migrate.current(engine)) == expected


def convert(engine: Engine, to: str) -> None:
    (migrate.upgrade if to == "localkv.v2" else migrate.downgrade)(engine, to=to)


@pytest.mark.parametrize(("start", "to"), [("localkv.v1", "localkv.v2"), ("localkv.v2", "localkv.v1")])
def test_a_conversion_goes_on_after_a_kill_and_the_store_works_meanwhile(engine: Engine, start: str, to: str) -> None:
    migrate.upgrade(engine, stores=["localkv"])
    kv = LocalKvRepository(engine)
    kv.put_many({"a": b"1", "b": b"2"})
    killed = each_kill(engine.url, lambda: convert(engine, start), lambda it: convert(it, to))
    for kills, _ in enumerate(killed, 1):
        assert kv.increment("kills") == kills
        convert(engine, to)
        assert (migrate.current(engine), migrate.check(engine, stores=["localkv"])) == ((to,), ())
        assert mysql.rows(engine.url, "SELECT value FROM qstore_localkv_meta") == [(to,)]
        assert kv.get_many(["a", "b"]) == {"a": b"1", "b": b"2"}
        if to == "localkv.v2":
            versions = {version for (version,) in mysql.rows(engine.url, "SELECT version FROM qstore_localkv_kv")}
            assert [bool(re.fullmatch("[0-9a-f]{32}", each)) for each in versions] == [True] * 3


def test_check_finds_an_interrupted_conversion_and_open_ends_it(engine: Engine) -> None:
    migrate.upgrade(engine, stores=["localkv"])
    LocalKvRepository(engine).put("a", b"1")
    with pytest.raises(Killed):
        convert(killed_at(engine.url, 1), "localkv.v2")
    assert "versions of the keys" in migrate.check(engine, stores=["localkv"])[0]
    with LocalKvRepository.open(engine.url) as kv:
        assert kv.get("a") == b"1"
    assert (migrate.current(engine), migrate.check(engine, stores=["localkv"])) == (("localkv.v2",), ())


def test_a_refused_downgrade_drops_nothing(engine: Engine) -> None:
    named = mount(MetaData(), queues=["first", "last"])
    migrate.upgrade(engine, naming=named.naming)
    tables = tables_of(engine.url)
    queue = named.localqueue(engine, name="last")
    queue.send("kept")
    with pytest.raises(InvalidInput, match="1 row of messages in the queue last"):
        migrate.downgrade(engine, naming=named.naming)
    queue.purge()
    queue.pause()
    with pytest.raises(InvalidInput, match="1 row of pauses"):
        migrate.downgrade(engine, naming=named.queue("last").naming)
    assert (tables_of(engine.url), queue.resume()) == (tables, True)


@pytest.mark.parametrize("change", [migrate.upgrade, migrate.downgrade, migrate.repair, migrate.stamp])
def test_an_open_transaction_is_refused(engine: Engine, change: Callable[[Any], object]) -> None:
    mysql.rows(engine.url, "CREATE TABLE orders (id INTEGER PRIMARY KEY)")
    with Session(engine) as session:
        session.connection().exec_driver_sql("INSERT INTO orders VALUES (1)")
        for bind in (session, session.connection()):
            with pytest.raises(InvalidInput, match="open transaction"):
                change(bind)
        assert session.connection().exec_driver_sql("SELECT id FROM orders").all() == [(1,)]
    assert (tables_of(engine.url), mysql.rows(engine.url, "SELECT id FROM orders")) == (["orders"], [])


@pytest.mark.parametrize("level", ["REPEATABLE READ", "AUTOCOMMIT"])
def test_a_connection_without_a_transaction_keeps_its_settings(engine: Engine, level: str) -> None:
    settings = "SELECT @@lock_wait_timeout, @@innodb_lock_wait_timeout, @@autocommit"
    with engine.connect().execution_options(isolation_level=level) as connection:
        before = connection.exec_driver_sql(settings).one(), connection.get_isolation_level()
        migrate.upgrade(connection, stores=["localkv"])
        assert (connection.exec_driver_sql(settings).one(), connection.get_isolation_level()) == before
        migrate.upgrade(engine, stores=["localkv"])  # the lock is free
    assert migrate.current(engine) == ("localkv.v1",)


@pytest.mark.parametrize("driver", ["aiomysql", "asyncmy"])
def test_async_migrations(url: URL, driver: str) -> None:
    pytest.importorskip(driver, reason="the extra test-all contains it")

    async def main() -> None:
        engine = create_async_engine(mysql.with_driver(url, driver), poolclass=NullPool)
        await migrate.upgrade_async(engine, stores=["transport"])
        async with AsyncSession(engine) as session:
            await migrate.upgrade_async(session, to="localkv.v2")
        assert await migrate.current_async(engine) == ("localkv.v2", "transport.v1.2")
        assert await migrate.check_async(engine, stores=["localkv", "transport"]) == ()
        await migrate.downgrade_async(engine)

    asyncio.run(main())
    assert tables_of(url) == []


def test_upgrades_wait_for_each_other(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(migrate.upgrade, [engine] * 4))
    assert migrate.check(engine) == ()
    monkeypatch.setattr(migrating, "LOCK_WAIT", 0)
    with engine.connect() as other, migrating.locked(other, SERVER), pytest.raises(StoreBusy, match="another"):
        migrate.upgrade(engine)


@pytest.mark.parametrize("create", [upgrade, metadata.create_all], ids=["upgrade", "create_all"])
@pytest.mark.parametrize(("version", "name"), [("5.7.44", "MySQL 5.7.44"), ("8.0.11-TiDB-v8.5.0", "TiDB")])
def test_an_unsuitable_server_gets_no_table(engine: Engine, create: Any, version: str, name: str) -> None:
    @event.listens_for(engine, "before_cursor_execute", retval=True)
    def pretend(_connection: Any, _cursor: Any, statement: str, values: Any, *_: Any) -> tuple[str, Any]:
        return statement.replace("SELECT version()", f"SELECT '{version}'"), values

    with pytest.raises(BackendUnsupported, match=f"found {name}"):
        create(engine)
    assert tables_of(engine.url) == []


def test_a_table_without_transactions_is_refused(engine: Engine) -> None:
    migrate.upgrade(engine, stores=["localqueue"])
    mysql.rows(engine.url, "ALTER TABLE qstore_localqueue_messages ENGINE = MyISAM")
    tables = tables_of(engine.url)
    with pytest.raises(BackendUnsupported, match="found MyISAM"):
        migrate.upgrade(engine)
    assert tables_of(engine.url) == tables


def test_repair_restores_objects_and_moves_the_ids(engine: Engine, upgraded: dict[str, Any]) -> None:
    upgrade(engine)
    transport = stores.transport(engine, event_type=int)
    transport.publish("group", 1)
    stores.activity(engine).record(Attempt("localqueue", 500, None, None, 1, "succeeded", "w", 0.0))
    mysql.rows(engine.url, "DROP TABLE qstore_transport_group_ids")
    mysql.rows(engine.url, "ALTER TABLE qstore_localkv_kv DROP INDEX qstore_localkv_idx_kv_expires")
    assert len(migrate.check(engine)) == 3
    assert "localqueue: new ids begin after the highest one" in migrate.repair(engine)
    assert (migrate.check(engine), schema_of(engine.url)) == ((), upgraded)
    assert stores.localqueue(engine).send("next") == 501
    assert transport.claim("w", 30) is not None


def test_a_downgrade_waits_for_an_open_sender_and_keeps_its_message(engine: Engine) -> None:
    migrate.upgrade(engine, stores=["localqueue"])
    with ThreadPoolExecutor() as pool, Session(engine) as session:
        stores.localqueue(session).send("text")
        downgrade = pool.submit(migrate.downgrade, engine)
        wait_until(lambda: mysql.is_running(engine.url, "DROP.*_messages|_messages.* LOCK IN SHARE MODE"))
        session.commit()
    with pytest.raises(InvalidInput, match="drop_data"):
        downgrade.result()
    assert len(stores.localqueue(engine).peek()) == 1
