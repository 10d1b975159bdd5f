"""The migrations of an application, and the functions of `migrate`, cover the named queues of a mount."""

import re
from pathlib import Path

import pytest
from alembic.util import CommandError
from sqlalchemy import Engine, MetaData, inspect

from qstore import InvalidInput, MountedStores, Naming, migrate, mount, open_engine
from qstore.activity.records import Attempt, Total
from tests.support.command import qstore, refused
from tests.support.host_revisions import Revisions, run_script
from tests.support.reference_files import NEWEST
from tests.support.situations import disposed

pytestmark = pytest.mark.slow


@pytest.fixture
def stores() -> MountedStores:
    return mount(MetaData(), queues=["mails"], ordered_queues=["orders"])


def tables(engine: Engine) -> set[str]:
    return set(inspect(engine).get_table_names())


def test_a_new_name_is_one_line_in_the_next_revision(tmp_path: Path, empty_engine: Engine) -> None:
    metadata = MetaData()
    stores = mount(metadata, queues=["mails"])
    revisions = Revisions(tmp_path / "revisions", metadata)
    revisions.autogenerate(empty_engine)
    [first] = (file.name.partition("_")[0] for file in revisions.versions.glob("*.py"))
    revisions.upgrade(empty_engine)
    stores.localqueue(empty_engine, name="mails").send("stays")
    before = tables(empty_engine)

    mount(metadata, ordered_queues=["orders"])
    with pytest.raises(CommandError, match="qstore_orders_"):
        revisions.check(empty_engine)
    assert re.findall(r"^ +(op\..*)", revisions.autogenerate(empty_engine), flags=re.M) == [
        f"op.{name}_qstore({NEWEST['transport']!r}, prefix='qstore_orders_')" for name in ("create", "drop")
    ]
    run_script(empty_engine, revisions.sql(empty_engine.name, base=first))
    revisions.check(empty_engine)
    assert migrate.check(empty_engine, naming=stores.naming) == ()
    revisions.downgrade(empty_engine, first)
    assert tables(empty_engine) == before
    assert len(stores.localqueue(empty_engine, name="mails").receive()) == 1


def test_upgrade_repair_and_downgrade_cover_all_queues(empty_engine: Engine, stores: MountedStores) -> None:
    naming = stores.naming
    named = [line.partition(":")[0] for line in migrate.check(empty_engine, naming=naming)]
    assert named == ["localkv", "activity", "queue mails, localqueue", "queue orders, transport"]
    migrate.upgrade(empty_engine, naming=naming)
    complete = tables(empty_engine)
    with empty_engine.begin() as connection:
        connection.exec_driver_sql("DROP TABLE qstore_orders_transport_dead_letters")
    [repaired] = migrate.repair(empty_engine, naming=naming)
    assert repaired.startswith("queue orders, transport: created")

    stores.localqueue(empty_engine, name="mails").send("stays")
    with pytest.raises(InvalidInput, match="queue mails"):
        migrate.downgrade(empty_engine, naming=naming)
    assert tables(empty_engine) == complete
    migrate.downgrade(empty_engine, naming=naming, drop_data=True)
    assert tables(empty_engine) == set()


def test_to_means_all_queues_of_a_kind_and_stores_means_none(empty_engine: Engine, stores: MountedStores) -> None:
    migrate.upgrade(empty_engine, naming=stores.naming, stores=["localkv"])
    migrate.upgrade(empty_engine, naming=stores.naming, to="localqueue.v1.2")
    assert migrate.current(empty_engine, naming=stores.naming) == ("localkv.v1",)
    assert migrate.current(empty_engine, naming=stores.queue("mails").naming) == ("localqueue.v1.2",)
    assert migrate.current(empty_engine, naming=stores.queue("orders").naming) == ()


def test_the_command_adds_no_queue_without_a_name(empty_engine: Engine, tmp_path: Path) -> None:
    migrate.upgrade(empty_engine, naming=Naming("qstore_").for_queue("mails"), stores=["localqueue"])
    before, place = tables(empty_engine), empty_engine.url.render_as_string(hide_password=False)
    assert qstore("migrate", "upgrade", place, cwd=tmp_path).returncode == 0
    assert "found only mails" in refused("migrate", "upgrade", place, "--to", NEWEST["transport"], cwd=tmp_path)
    assert tables(empty_engine) == before


def test_the_script_creates_all_queues_in_one_transaction(empty_engine: Engine, stores: MountedStores) -> None:
    script = migrate.sql(empty_engine.name, naming=stores.naming)
    assert script.count("COMMIT;") == 1
    run_script(empty_engine, script)
    assert migrate.check(empty_engine, naming=stores.naming) == ()
    assert migrate.current(empty_engine, naming=stores.queue("orders").naming) == (NEWEST["transport"],)


def test_the_naming_of_a_queue_that_is_not_mounted_needs_its_store() -> None:
    naming = Naming("qstore_").for_queue("mails")
    with pytest.raises(InvalidInput, match="the store of the queue 'mails'"):
        migrate.sql(naming=naming)
    assert "qstore_mails_localqueue_messages" in migrate.sql(naming=naming, stores=["localqueue"])


def test_the_name_of_a_new_file_says_which_store_a_queue_is(tmp_path: Path) -> None:
    with disposed(open_engine(tmp_path / "orders.transport.sqlite")) as engine:
        migrate.upgrade(engine)
        assert migrate.current(engine) == ("activity.v1.1", NEWEST["transport"])


@pytest.mark.parametrize(("name", "by_revision"), [("mails", True), ("mails", False), (None, True)])
def test_a_dropped_queue_leaves_no_rows_in_the_activity_store(
    name: str | None, by_revision: bool, empty_engine: Engine, tmp_path: Path
) -> None:
    metadata = MetaData()
    stores = mount(metadata, prefix="shop_", stores=["localqueue", "activity"], queues=["mails", "stays"])
    migrate.upgrade(empty_engine, naming=stores.naming)
    for each in (name, "stays"):
        queue = stores.localqueue(empty_engine, name=each)
        queue.pause()
        queue.activity.record(Attempt(queue.name, 1, None, "mail", 1, "failed", "w", 2.0))
        queue.activity.add_totals([Total(queue.name, "mail", 3, 1, 2.0, 1.5)])
    naming = stores.naming if name is None else stores.queue(name).naming
    if by_revision:
        revisions = Revisions(tmp_path / "revisions", metadata)
        revisions.write(f"op.drop_qstore('localqueue.v1', prefix={naming.prefix!r})", "print()")
        revisions.upgrade(empty_engine)
    else:
        with pytest.raises(InvalidInput, match="of attempts in the queue mails"):
            migrate.downgrade(empty_engine, naming=naming)
        with empty_engine.connect() as connection:
            assert connection.exec_driver_sql("SELECT count(*) FROM shop_activity_attempts").scalar() == 2
        migrate.downgrade(empty_engine, naming=naming, drop_data=True)
    with empty_engine.connect() as connection:
        for table in ("attempts", "totals", "pauses"):
            assert connection.exec_driver_sql(f"SELECT queue FROM shop_activity_{table}").all() == [("stays",)]
