"""An application uses the metadata on which it has mounted the stores: `create_all`, `drop_all` and emptied tables."""

import pytest
from sqlalchemy import Engine, MetaData, delete, inspect, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from qstore import Event, InvalidInput, migrate, mount
from qstore.formats import FORMATS
from tests.support.reference_files import NEWEST

pytestmark = pytest.mark.slow


class Base(DeclarativeBase):
    """Declarative base of the application."""


class Order(Base):
    """Table of the application."""

    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)


STORES = mount(Base)
NAMING = STORES.naming


@pytest.fixture(params=["create_all", "upgrade"])
def engine(request: pytest.FixtureRequest, empty_engine: Engine) -> Engine:
    """Return an engine on a database with all tables of the application and the stores."""
    if request.param == "upgrade":
        migrate.upgrade(empty_engine, naming=NAMING)
    Base.metadata.create_all(empty_engine)
    return empty_engine


def tables(engine: Engine) -> set[str]:
    return set(inspect(engine).get_table_names())


def side_tables(engine: Engine) -> list[str]:
    """Return the tables of the stores that are not in the metadata."""
    return sorted(name for name in tables(engine) if name.startswith("qstore_") and name not in Base.metadata.tables)


def fill(engine: Engine) -> None:
    """Add two messages to each queue, one of which was delivered before, and a key."""
    transport, queue = STORES.transport(engine), STORES.localqueue(engine)
    transport.publish_many([("a", Event(kind="first")), ("b", Event(kind="second"))])
    lease = transport.claim("w", 60)
    assert lease is not None
    transport.nack(lease)
    queue.send_many(["first", "second"])
    queue.nack(queue.receive()[0].receipt_handle)
    assert len(queue.receive(2)) == 2  # moves the watermark
    with engine.begin() as connection:
        connection.execute(text("UPDATE qstore_localqueue_messages SET visible_at = enqueued_at + 1"))
    STORES.localkv(engine).put("k", b"v")


def drain(engine: Engine) -> list[str]:
    """Return the messages of both queues, and remove them."""
    transport, queue = STORES.transport(engine), STORES.localqueue(engine)
    found = []
    while lease := transport.claim("w", 60):
        found.append(lease.event.kind)
        transport.ack(lease)
    for message in queue.receive(10):
        found.append(str(message.payload))
        queue.ack(message.receipt_handle)
    return sorted(found)


FILLED = ["first", "first", "second", "second"]


def test_the_metadata_has_only_tables_that_the_database_has(engine: Engine) -> None:
    assert set(Base.metadata.tables) <= tables(engine)
    expected = {
        NAMING.name(store, table)
        for store, fmt in FORMATS.items()
        for table in fmt.schemas[engine.dialect.name].extra_columns.keys() - fmt.columns.keys()
        if table != "dead_letters"  # it has a mapped class
    }
    assert set(side_tables(engine)) - {NAMING.version_table} == expected


def test_drop_all_drops_the_side_tables_and_create_all_creates_them_again(empty_engine: Engine) -> None:
    Base.metadata.create_all(empty_engine)
    fill(empty_engine)
    Base.metadata.drop_all(empty_engine)
    assert tables(empty_engine) == set()
    Base.metadata.create_all(empty_engine)
    assert drain(empty_engine) == []
    fill(empty_engine)
    assert drain(empty_engine) == FILLED
    assert migrate.check(empty_engine, naming=NAMING) == ()


def test_drop_all_of_other_tables_keeps_the_stores(engine: Engine) -> None:
    Base.metadata.drop_all(engine, tables=[Base.metadata.tables["orders"]])
    assert migrate.check(engine, naming=NAMING) == ()


def test_stores_work_after_a_fixture_has_emptied_all_tables_of_the_metadata(engine: Engine) -> None:
    for _ in range(2):
        fill(engine)
        with engine.begin() as connection:
            for table in reversed(Base.metadata.sorted_tables):
                connection.execute(table.delete())
        assert drain(engine) == []
        assert STORES.localkv(engine).get("k") is None
        fill(engine)
        assert drain(engine) == FILLED
        assert STORES.localkv(engine).get("k") == b"v"
    migrate.upgrade(engine, naming=NAMING)
    assert migrate.check(engine, naming=NAMING) == ()


def test_no_message_is_lost_if_the_side_tables_are_emptied(engine: Engine) -> None:
    """A fixture that reflects the tables of the database also empties these. Here, each of them alone and then all."""
    names = side_tables(engine)
    for emptied in (*([name] for name in names), names):
        fill(engine)
        with engine.begin() as connection:
            for name in emptied:
                connection.execute(text(f"DELETE FROM {name}"))
        assert drain(engine) == FILLED, emptied
    migrate.repair(engine, naming=NAMING)
    assert migrate.check(engine, naming=NAMING) == ()


def test_an_emptied_meta_table_changes_nothing_and_an_upgrade_restores_it(engine: Engine) -> None:
    fill(engine)
    with engine.begin() as connection:
        connection.execute(delete(STORES.KvMeta))
        connection.execute(delete(STORES.QueueMeta))
    assert drain(engine) == FILLED
    assert STORES.localkv(engine).get("k") == b"v"
    migrate.upgrade(engine, naming=NAMING)
    assert migrate.check(engine, naming=NAMING) == ()


def test_upgrade_creates_only_the_mounted_stores(empty_engine: Engine) -> None:
    mounted = mount(MetaData(), stores="localqueue")
    migrate.upgrade(empty_engine, naming=mounted.naming)
    assert migrate.current(empty_engine, naming=mounted.naming) == (NEWEST["localqueue"],)
    assert migrate.check(empty_engine, naming=mounted.naming) == ()
    assert {name.split("_")[1] for name in tables(empty_engine)} == {"alembic", "localqueue"}
    assert "transport" not in migrate.sql(naming=mounted.naming)
    mount(mounted.naming.metadata, stores="localkv")  # type: ignore[arg-type]  # it has a metadata
    migrate.upgrade(empty_engine, naming=mounted.naming)
    assert migrate.current(empty_engine, naming=mounted.naming) == ("localkv.v1", NEWEST["localqueue"])


@pytest.mark.filterwarnings("ignore::sqlalchemy.exc.SAWarning")  # about indexes on expressions
def test_an_application_that_reflects_its_database_is_told_to_mount_first(engine: Engine) -> None:
    STORES.localqueue(engine).send("welcome")
    late = MetaData()
    late.reflect(engine)
    with pytest.raises(InvalidInput, match="mount the stores before you reflect"):
        mount(late)

    early = MetaData()
    stores = mount(early)
    early.reflect(engine)
    assert "orders" in early.tables
    assert [message.payload for message in stores.localqueue(engine).peek()] == ["welcome"]
