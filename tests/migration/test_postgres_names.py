"""Several mounts in one PostgreSQL database, other schemas, unusual names, and the upgrade as an SQL script."""

import subprocess
from shutil import which
from typing import Any

import pytest
from sqlalchemy import URL, Engine, MetaData, select
from sqlalchemy.orm import Session

from qstore import Event, Naming, migrate, mount
from tests.support import postgres
from tests.support.backends import MOUNTED
from tests.support.postgres_schema import ALL, Schema, catalog, engine_on, execute, tables

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]


def works(engine: Engine, value: bytes, **mounting: Any) -> None:
    """Use each store of this mount. Its statements must not find messages of other mounts."""
    stores = mount(MetaData(), **mounting)
    transport, kv, queue = stores.transport(engine), stores.localkv(engine), stores.localqueue(engine)
    assert transport.publish_many([("g", Event(kind="a")), ("h", Event(kind="b"))]) == [1, 2]
    lease = transport.claim("w", 30)
    assert lease is not None
    transport.ack(transport.extend(lease, 60))
    assert (kv.put("k", value), kv.get("k")) == (True, value)
    assert queue.send_many([value.decode(), "b"]) == [1, 2]
    [first, second] = queue.receive(5)
    assert first.payload == value.decode()
    queue.ack(first.receipt_handle)
    queue.nack(second.receipt_handle)
    with Session(engine) as session:
        assert session.scalars(select(stores.KvEntry.value)).all() == [value]
        assert session.scalars(select(stores.TransportMessage.seq)).all() == [2]


def test_mounts_with_two_prefixes_in_one_database_are_independent(
    url: URL, engine: Engine, upgraded_schema: Schema
) -> None:
    one, two = Naming("one_"), Naming("two_")
    migrate.upgrade(engine, naming=one)
    assert (migrate.current(engine, naming=one), migrate.current(engine, naming=two)) == (ALL, ())
    assert len(migrate.check(engine, naming=two)) == 3
    migrate.upgrade(engine, naming=two)
    works(engine, b"1", prefix="one_")
    works(engine, b"2", prefix="two_")
    migrate.downgrade(engine, naming=two, drop_data=True)
    assert migrate.check(engine, naming=one) == ()
    assert tables(url) == {name.replace("qstore_", "one_") for name in _tables_of(upgraded_schema)}


def test_prefixes_that_differ_only_in_case_are_different(engine: Engine) -> None:
    migrate.upgrade(engine, naming=Naming("Shop_"))
    assert len(migrate.check(engine, naming=Naming("shop_"))) == 3
    migrate.upgrade(engine, naming=Naming("shop_"))
    works(engine, b"1", prefix="Shop_")
    works(engine, b"2", prefix="shop_")


@pytest.mark.parametrize("prefix", ["Shop_", "order", "SELECT", "_", "p" * 30])
def test_prefix_that_needs_quotes_creates_the_same_tables(
    url: URL, engine: Engine, upgraded_schema: Schema, prefix: str
) -> None:
    naming = Naming(prefix)
    migrate.upgrade(engine, naming=naming)
    migrate.upgrade(engine, naming=naming)
    assert (migrate.check(engine, naming=naming), migrate.current(engine, naming=naming)) == ((), ALL)
    assert tables(url) == {name.replace("qstore_", prefix) for name in _tables_of(upgraded_schema)}
    works(engine, b"v", prefix=prefix)
    migrate.downgrade(engine, naming=naming, drop_data=True)
    assert tables(url) == set()


@pytest.mark.parametrize("schema", ["app", "App"])
def test_mount_in_a_schema_has_all_tables_and_the_version_table_there(
    url: URL, engine: Engine, upgraded_schema: Schema, schema: str
) -> None:
    execute(url, f'CREATE SCHEMA "{schema}"')
    naming = Naming("qstore_", schema)
    for _ in range(2):
        migrate.upgrade(engine, naming=naming)
        assert (migrate.check(engine, naming=naming), migrate.current(engine, naming=naming)) == ((), ALL)
    found = catalog(url, schema)
    assert {about: _bare(rows, schema) for about, rows in found.items()} == upgraded_schema
    assert tables(url) == set()
    assert len(migrate.check(engine, naming=MOUNTED)) == 3
    migrate.upgrade(engine, naming=MOUNTED)
    works(engine, b"1", schema=schema)
    works(engine, b"2")
    migrate.downgrade(engine, naming=naming, drop_data=True)
    assert migrate.check(engine, naming=MOUNTED) == ()
    assert tables(url, schema) == set()


def test_missing_schema_is_refused_by_name(url: URL, engine: Engine) -> None:
    with pytest.raises(Exception, match="absent"):
        migrate.upgrade(engine, naming=Naming("qstore_", "absent"))
    assert tables(url) == set()


def test_tables_are_created_in_the_search_path_of_the_connection(url: URL, upgraded_schema: Schema) -> None:
    execute(url, "CREATE SCHEMA app")
    with engine_on(url, connect_args={"options": "-c search_path=app"}) as engine:
        for _ in range(2):
            migrate.upgrade(engine, naming=MOUNTED)
            assert (migrate.check(engine, naming=MOUNTED), migrate.current(engine, naming=MOUNTED)) == ((), ALL)
        works(engine, b"v")
        migrate.stamp(engine, naming=MOUNTED)
    assert tables(url) == set()
    assert tables(url, "app") == _tables_of(upgraded_schema)


def test_upgrade_uses_tables_in_a_later_schema_of_the_search_path(url: URL) -> None:
    """A second set of tables in an earlier schema would hide the stored rows."""
    execute(url, "CREATE SCHEMA app")
    with engine_on(url) as engine:
        migrate.upgrade(engine, naming=MOUNTED)
        mount(MetaData()).localkv(engine).put("k", b"v")
    with engine_on(url, connect_args={"options": "-c search_path=app,public"}) as engine:
        kv = mount(MetaData()).localkv(engine)
        assert kv.get("k") == b"v"
        migrate.upgrade(engine, naming=MOUNTED)
        assert kv.get("k") == b"v"


@pytest.mark.parametrize("made", ["by create_all", "with the reference columns", "in part"])
def test_upgrade_creates_no_second_set_of_existing_tables(url: URL, made: str) -> None:
    execute(url, "CREATE SCHEMA app")
    with engine_on(url) as engine:
        metadata = MetaData()
        mount(metadata)
        metadata.create_all(engine)
        if made != "by create_all":
            execute(url, "ALTER TABLE qstore_transport_groups DROP COLUMN head, DROP COLUMN until")
        if made == "in part":
            execute(url, "DROP TABLE qstore_localqueue_messages")
    with engine_on(url, connect_args={"options": "-c search_path=app,public"}) as engine:
        migrate.upgrade(engine, naming=MOUNTED)
        assert migrate.check(engine, naming=MOUNTED) == ()
        works(engine, b"v")
    lost = {"qstore_localqueue_messages"} if made == "in part" else set()
    assert tables(url, "app") == {"qstore_alembic_version"} | lost


@pytest.mark.parametrize(
    "naming", [MOUNTED, Naming("Shop_"), Naming("qstore_", "App")], ids=["plain", "case", "schema"]
)
def test_script_creates_the_same_schema_as_upgrade(url: URL, naming: Naming) -> None:
    schema = naming.schema or "public"
    upgraded = postgres.empty_database()
    for database in (url, upgraded):
        execute(database, f'CREATE SCHEMA IF NOT EXISTS "{schema}"')
    with engine_on(upgraded) as engine:
        migrate.upgrade(engine, naming=naming)
    execute(url, migrate.sql("postgresql", naming=naming))
    assert catalog(url, schema) == catalog(upgraded, schema)
    with engine_on(url) as engine:
        assert (migrate.check(engine, naming=naming), migrate.current(engine, naming=naming)) == ((), ALL)
        migrate.upgrade(engine, naming=naming)
        works(engine, b"v", prefix=naming.prefix, schema=naming.schema)


def test_script_of_one_store_creates_only_that_store(url: URL, engine: Engine) -> None:
    execute(url, migrate.sql("postgresql", naming=MOUNTED, stores=["localkv"]))
    assert tables(url) == {"qstore_alembic_version", "qstore_localkv_kv", "qstore_localkv_meta"}
    assert migrate.current(engine, naming=MOUNTED) == ("localkv.v1",)


def test_script_runs_in_one_transaction(url: URL) -> None:
    execute(url, "CREATE TABLE qstore_localqueue_messages (id INTEGER)")
    with pytest.raises(Exception, match="does not exist"):
        execute(url, migrate.sql("postgresql", naming=MOUNTED))
    assert tables(url) == {"qstore_localqueue_messages"}


@pytest.mark.skipif(which("psql") is None, reason="needs psql")
def test_psql_runs_the_script(url: URL, upgraded_schema: Schema) -> None:
    done = subprocess.run(
        ["psql", "-v", "ON_ERROR_STOP=1", "-q", url.set(drivername="postgresql").render_as_string(hide_password=False)],
        input=migrate.sql("postgresql", naming=MOUNTED),
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert catalog(url) == upgraded_schema


def _tables_of(upgraded_schema: Schema) -> set[str]:
    return {row[0] for row in upgraded_schema["options"]}


def _bare(rows: list[tuple[Any, ...]], schema: str) -> list[tuple[Any, ...]]:
    """Return the rows without schema names, which the catalog quotes if necessary."""
    without = (f'"{schema}".', f"{schema}.")
    return [tuple(_without(each, without) for each in row) for row in rows]


def _without(value: Any, parts: tuple[str, ...]) -> Any:
    for part in parts if isinstance(value, str) else ():
        value = value.replace(part, "")
    return value
