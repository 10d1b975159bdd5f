"""The tables that `mount` adds to an application's metadata, and the arguments that it refuses."""

import gc
import weakref
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy import Column, Engine, Index, Integer, MetaData, String, Table, create_engine, inspect
from sqlalchemy.dialects import postgresql
from sqlalchemy.orm import DeclarativeBase, Session, declarative_base
from sqlalchemy.schema import CreateTable

from qstore import BackendUnsupported, Event, InvalidInput, InvalidType, migrate, mount
from tests.support.reference_files import NEWEST
from tests.support.situations import disposed, host_engine, plain

pytestmark = pytest.mark.slow

TABLES = {
    "TransportMessage": "transport_messages",
    "TransportGroup": "transport_groups",
    "TransportDeadLetter": "transport_dead_letters",
    "KvMeta": "localkv_meta",
    "KvEntry": "localkv_kv",
    "QueueMeta": "localqueue_meta",
    "QueueMessage": "localqueue_messages",
    "QueueDeadLetter": "localqueue_dead_letters",
}


def _new_base() -> type[DeclarativeBase]:
    class Base(DeclarativeBase):
        pass

    return Base


def _layout(engine: Engine, version_table: str) -> dict[str, object]:
    """Return tables, columns and indexes as SQLite reports them. Treats INT and INTEGER as the same type."""
    with plain(Path(engine.url.database or "")) as look:
        made = look.execute("SELECT type, name, sql FROM sqlite_master WHERE type IN ('table', 'index')").fetchall()
        layout: dict[str, object] = {}
        for kind, name, sql in made:
            if version_table in name or name == "sqlite_sequence":
                continue
            columns = look.execute(f'PRAGMA {kind}_xinfo("{name}")').fetchall()
            columns = [tuple("INTEGER" if part == "INT" else part for part in column) for column in columns]
            layout[name] = kind, columns, "AUTOINCREMENT" in (sql or "")
        return layout


@pytest.mark.parametrize("prefix", ["qstore_", "app_", "A1", "_"])
def test_table_names_consist_of_the_prefix_and_the_store(prefix: str) -> None:
    metadata = MetaData()
    stores = mount(metadata, prefix=prefix)
    assert set(metadata.tables) == {prefix + name for name in TABLES.values()}
    assert {name: getattr(stores, name).__table__.name for name in TABLES} == {
        name: prefix + table for name, table in TABLES.items()
    }
    assert stores.naming.version_table == f"{prefix}alembic_version"


def test_the_default_prefix_is_the_name_of_the_library() -> None:
    assert mount(_new_base()).naming.prefix == "qstore_"


@pytest.mark.parametrize("prefix", ["qstore_", "Orders_"])
def test_create_all_and_upgrade_create_the_same_tables(prefix: str, tmp_path: Path) -> None:
    metadata = MetaData()
    naming = mount(metadata, prefix=prefix).naming
    with disposed(host_engine(tmp_path / "a.sqlite")) as created, disposed(host_engine(tmp_path / "b.sqlite")) as moved:
        metadata.create_all(created)
        migrate.upgrade(moved, naming=naming)
        assert _layout(created, naming.version_table) == _layout(moved, naming.version_table)
        assert migrate.check(created, naming=naming) == ()
        migrate.upgrade(created, naming=naming)
        metadata.create_all(moved)
        for engine in (created, moved):
            assert migrate.check(engine, naming=naming) == ()
            assert migrate.current(engine, naming=naming) == ("localkv.v1", NEWEST["localqueue"], NEWEST["transport"])


def test_tables_from_create_all_work_without_a_migration(tmp_path: Path) -> None:
    metadata = MetaData()
    stores = mount(metadata)
    with disposed(host_engine(tmp_path / "host.sqlite")) as engine:
        metadata.create_all(engine)
        with plain(tmp_path / "host.sqlite") as look:
            for store in ("localkv", "localqueue"):
                [marker] = look.execute(f"SELECT key, value FROM qstore_{store}_meta").fetchall()
                assert marker == ("format", f"{store}.v1")
        stores.transport(engine).publish("g", Event(kind="k"))
        stores.localkv(engine).put("k", b"v")
        assert stores.localqueue(engine).send("m") == 1
        metadata.create_all(engine)
        metadata.drop_all(engine)
        metadata.create_all(engine)
        assert stores.localkv(engine).get("k") is None


def test_a_second_mount_returns_the_same_object_and_adds_missing_stores() -> None:
    base = _new_base()
    first = mount(base, stores=["localkv"])
    entry = first.KvEntry
    assert mount(base.metadata, stores=("localkv",)) is first
    assert mount(base) is first
    assert first.KvEntry is entry
    assert first.stores == ("transport", "localkv", "localqueue")
    assert mount(base, prefix="other_") is not first
    assert mount(_new_base()) is not first


@pytest.mark.skipif(
    sqlalchemy.__version__.startswith("2.0."), reason="SQLAlchemy 2.0 itself keeps a copied table with a server default"
)
def test_unused_metadata_is_garbage_collected_after_a_mount() -> None:
    def dropped(mounting: bool) -> weakref.ref[MetaData]:
        base = _new_base()
        if mounting:
            mount(base)
        return weakref.ref(base.metadata)

    kept = [dropped(False), dropped(True)]
    gc.collect()
    assert [reference() for reference in kept] == [None, None]


def test_two_prefixes_can_be_used_in_one_database(tmp_path: Path) -> None:
    base = _new_base()
    one, two = mount(base, prefix="one_"), mount(base, prefix="two_")
    with disposed(host_engine(tmp_path / "host.sqlite")) as engine:
        base.metadata.create_all(engine)
        migrate.upgrade(engine, naming=one.naming)
        assert migrate.check(engine, naming=one.naming) == ()
        assert migrate.current(engine, naming=two.naming) == ()
        migrate.upgrade(engine, naming=two.naming)
        one.localkv(engine).put("k", b"1")
        two.localkv(engine).put("k", b"2")
        one.transport(engine).publish("g", Event(kind="k"))
        one.localqueue(engine).send("m")
        assert (one.localkv(engine).get("k"), two.localkv(engine).get("k")) == (b"1", b"2")
        assert two.transport(engine).claim("w", 5) is None
        assert two.localqueue(engine).receive() == []
        migrate.downgrade(engine, naming=two.naming, drop_data=True)
        assert migrate.check(engine, naming=one.naming) == ()
        assert one.localkv(engine).get("k") == b"1"


@pytest.mark.parametrize(
    "given", ["localqueue", ["localqueue"], iter(["localqueue"])], ids=["name", "list", "iterator"]
)
def test_a_mount_of_some_stores_adds_only_their_tables(given: Any, tmp_path: Path) -> None:
    metadata = MetaData()
    stores = mount(metadata, stores=given)
    assert set(metadata.tables) == {f"qstore_localqueue_{table}" for table in ("meta", "messages", "dead_letters")}
    assert not hasattr(stores, "KvEntry")
    with disposed(host_engine(tmp_path / "host.sqlite")) as engine:
        metadata.create_all(engine)
        migrate.upgrade(engine, naming=stores.naming, stores=stores.stores)
        assert migrate.check(engine, naming=stores.naming, stores=stores.stores) == ()
        assert stores.localqueue(engine).send("m") == 1
        for other in (stores.transport, stores.localkv):
            with pytest.raises(InvalidInput, match="only localqueue"):
                other(engine)


@pytest.mark.parametrize(
    "prefix", ["", "1a", "a-b", 'a"; DROP TABLE orders; --', "a b", "é", "a\n", "a.b", "p" * 31, "\x00"]
)
def test_an_invalid_prefix_is_refused(prefix: str) -> None:
    metadata = MetaData()
    with pytest.raises(InvalidInput) as caught:
        mount(metadata, prefix=prefix)
    assert caught.value.field == "prefix"
    assert not metadata.tables


@pytest.mark.parametrize("bind", ["sqlite:///shop.sqlite", Session, None])
def test_a_bind_of_another_type_is_refused_without_a_hint_at_async_code(bind: Any) -> None:
    with pytest.raises(InvalidType, match="a SQLAlchemy engine, connection, session or sessionmaker, found"):
        mount(MetaData()).localqueue(bind)


def test_a_prefix_that_is_mounted_already_is_refused_with_the_reason() -> None:
    metadata = MetaData()
    mount(metadata, prefix="shop_")
    with pytest.raises(InvalidInput, match="another schema"):
        mount(metadata, prefix="shop_", schema="public")
    with pytest.raises(InvalidInput, match="ignores case"):
        mount(metadata, prefix="Shop_")


@pytest.mark.parametrize("prefix", [None, 7, b"qstore_"])
def test_a_prefix_that_is_not_text_is_refused(prefix: Any) -> None:
    """None is refused too: without a prefix, two stores would use the same table name."""
    metadata = MetaData()
    with pytest.raises(InvalidType) as caught:
        mount(metadata, prefix=prefix)
    assert caught.value.field == "prefix"
    assert not metadata.tables


@pytest.mark.parametrize("schema", ["", "a.b", 'a"b', "s" * 64, "1a"])
def test_an_invalid_schema_is_refused(schema: str) -> None:
    with pytest.raises(InvalidInput) as caught:
        mount(MetaData(), schema=schema)
    assert caught.value.field == "schema"


@pytest.mark.parametrize("stores", [(), ["kv"], "kv", ["transport", "transports"], [b"localkv"], [None], [[]], 5])
def test_unknown_stores_are_refused(stores: Any) -> None:
    metadata = MetaData()
    with pytest.raises(InvalidInput) as caught:
        mount(metadata, stores=stores)
    assert caught.value.field == "stores"
    assert not metadata.tables


@pytest.mark.parametrize("base", [None, "Base", object(), create_engine("sqlite://"), Table("t", MetaData())])
def test_an_argument_that_is_neither_a_base_nor_metadata_is_refused(base: Any) -> None:
    with pytest.raises(InvalidInput) as caught:
        mount(base)
    assert caught.value.field == "base"


def test_every_kind_of_declarative_base_is_accepted() -> None:
    bases: list[Any] = [_new_base(), declarative_base(), MetaData()]
    for base in bases:
        assert len(mount(base).stores) == 3


@pytest.mark.parametrize("taken", ["qstore_transport_messages", "qstore_localqueue_messages"])
def test_a_name_conflict_with_a_table_of_the_application_is_refused_and_nothing_is_mounted(taken: str) -> None:
    metadata = MetaData()
    table = Table(taken, metadata, Column("id", Integer, primary_key=True))
    with pytest.raises(InvalidInput, match=taken) as caught:
        mount(metadata)
    assert caught.value.field == "prefix"
    assert dict(metadata.tables) == {taken: table}
    assert len(mount(metadata, prefix="other_").stores) == 3


def test_a_name_conflict_in_the_schema_is_refused() -> None:
    metadata = MetaData()
    Table("qstore_localkv_kv", metadata, Column("id", Integer, primary_key=True), schema="app")
    with pytest.raises(InvalidInput, match="qstore_localkv_kv"):
        mount(metadata, schema="app")


def test_every_table_name_has_the_schema_and_sqlite_refuses_it(tmp_path: Path) -> None:
    metadata = MetaData()
    stores = mount(metadata, schema="app")
    assert {table.schema for table in metadata.tables.values()} == {"app"}
    dialect: Any = postgresql.dialect
    made = str(CreateTable(metadata.tables["app.qstore_localkv_kv"]).compile(dialect=dialect()))
    assert "CREATE TABLE app.qstore_localkv_kv" in made
    with disposed(host_engine(tmp_path / "host.sqlite")) as engine:
        for repository in (stores.transport, stores.localkv, stores.localqueue):
            with pytest.raises(BackendUnsupported, match="schema='app'"):
                repository(engine)
        with pytest.raises(BackendUnsupported, match="schema='app'"):
            migrate.upgrade(engine, naming=stores.naming)


def test_the_default_schema_of_the_metadata_applies_to_mounted_tables() -> None:
    metadata = MetaData(schema="app")
    stores = mount(metadata)
    assert {table.schema for table in metadata.tables.values()} == {"app"}
    assert stores.naming.schema == "app"


def test_the_schema_argument_overrides_the_default_schema_of_the_metadata() -> None:
    metadata = MetaData(schema="app")
    stores = mount(metadata, schema="jobs")
    assert {table.schema for table in metadata.tables.values()} == {"jobs"}
    assert stores.naming.schema == "jobs"


def test_the_naming_convention_of_the_metadata_does_not_apply_to_mounted_tables(tmp_path: Path) -> None:
    conventions = {
        "ix": "ix_%(column_0_label)s",
        "pk": "pk_%(table_name)s",
        "uq": "uq_%(table_name)s_%(column_0_name)s",
    }
    metadata = MetaData(naming_convention=conventions)
    orders = Table("orders", metadata, Column("id", Integer, primary_key=True), Column("name", String, index=True))
    stores = mount(metadata)
    assert stores.QueueMessage.__table__.primary_key.name == "qstore_localqueue_messages_pkey"  # type: ignore[attr-defined]  # a Table
    with disposed(host_engine(tmp_path / "host.sqlite")) as engine:
        metadata.create_all(engine)
        migrate.upgrade(engine, naming=stores.naming)
        assert migrate.check(engine, naming=stores.naming) == ()
        names = {index["name"] for index in inspect(engine).get_indexes("orders")}
        assert names == {index.name for index in orders.indexes if isinstance(index, Index)} == {"ix_orders_name"}
