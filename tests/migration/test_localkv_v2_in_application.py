"""`mount(formats=["localkv.v2"])`: the mapped class, `create_all`, and the revisions of an application."""

import os
import re
from importlib.resources import files
from pathlib import Path
from typing import Any

import pytest
from alembic import command, util
from sqlalchemy import Engine, MetaData, inspect, select, text
from sqlalchemy.orm import Session, sessionmaker

from qstore import LocalKvRepository, Tasks, migrate, models, mount
from qstore.errors import InvalidInput, InvalidType
from tests.support.application import new_base
from tests.support.backends import ManualClock
from tests.support.host_revisions import Revisions, run_script
from tests.support.opening import host_engine

pytestmark = pytest.mark.slow

V1, V2 = "localkv.v1", "localkv.v2"


def mounted(*formats: str) -> MetaData:
    mount(metadata := MetaData(), stores="localkv", formats=formats)
    return metadata


def localkv(engine: Engine) -> LocalKvRepository:
    return mount(MetaData()).localkv(engine)


def stored_format(engine: Engine) -> str:
    """Return the marker of the mounted store, after checking that the columns agree with it."""
    with engine.connect() as connection:
        marker: str = connection.execute(text("SELECT value FROM qstore_localkv_meta")).scalar_one()
    columns = {each["name"]: each for each in inspect(engine).get_columns("qstore_localkv_kv")}
    assert list(columns) == ["key", "value", "expires_at", *(["version"] if marker == V2 else [])]
    if marker == V2:
        assert (columns["version"]["nullable"], columns["version"]["default"]) == (False, None)
    return marker


def operations(revision: str) -> list[tuple[str, str]]:
    return re.findall(r"op\.(\w\w+)\('([\w.]+)'", revision)


def test_create_all_creates_v2_and_drop_all_drops_it(empty_engine: Engine) -> None:
    base = new_base()
    stores = mount(base, formats=[V2])
    base.metadata.create_all(empty_engine)
    assert stored_format(empty_engine) == V2
    assert migrate.check(empty_engine, naming=stores.naming) == ()
    stores.localkv(empty_engine).put("k", b"v")
    with Session(empty_engine) as session:
        assert re.fullmatch("[0-9a-f]{32}", session.scalars(select(stores.KvEntry)).one().version)
    base.metadata.drop_all(empty_engine)
    assert inspect(empty_engine).get_table_names() == []


def test_an_upgrade_with_the_naming_creates_v2(empty_engine: Engine) -> None:
    migrate.upgrade(empty_engine, naming=mount(MetaData(), stores="localkv", formats=[V2]).naming)
    assert stored_format(empty_engine) == V2


@pytest.mark.parametrize(("first", "second"), [(V1, V2), (V2, V1)])
def test_create_all_and_upgrade_convert_no_store(empty_engine: Engine, first: str, second: str) -> None:
    mounted(first).create_all(empty_engine)
    localkv(empty_engine).put("k", b"v")
    stores = mount(metadata := mounted(second), stores="localkv")
    metadata.create_all(empty_engine)
    migrate.upgrade(empty_engine, naming=stores.naming)
    assert stored_format(empty_engine) == first
    assert stores.localkv(empty_engine).put("k", b"w", if_value=b"v")
    metadata.drop_all(empty_engine)
    assert inspect(empty_engine).get_table_names() == ["qstore_alembic_version"]


def test_a_v2_store_works_after_all_its_tables_were_emptied(empty_engine: Engine) -> None:
    (metadata := mounted(V2)).create_all(empty_engine)
    with empty_engine.begin() as connection:
        for table in metadata.sorted_tables:
            connection.execute(table.delete())
    localkv(empty_engine).put("k", b"v")
    metadata.create_all(empty_engine)
    assert (stored_format(empty_engine), localkv(empty_engine).get("k")) == (V2, b"v")


def test_the_native_class_creates_and_reads_a_v2_file(tmp_path: Path) -> None:
    with host_engine(tmp_path / "localkv.sqlite") as engine:
        models.KvEntryV2.metadata.create_all(engine)
        with LocalKvRepository.open(tmp_path) as kv:
            kv.put("k", b"v")
        with Session(engine) as session:
            assert session.scalars(select(models.KvMetaV2.value)).one() == V2
            assert len(session.scalars(select(models.KvEntryV2)).one().version) == 32


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"formats": ["localkv.v3"]}, InvalidInput, r"localkv\.v2.*found 'localkv\.v3'"),
        ({"formats": ["transport.v1.2"]}, InvalidInput, r"found 'transport\.v1\.2'"),
        ({"formats": [V1, V2]}, InvalidInput, "one format of the localkv"),
        ({"formats": V2}, InvalidType, "formats"),
        ({"formats": [V2], "stores": "transport"}, InvalidInput, "the localkv is not mounted"),
    ],
)
def test_wrong_formats_are_refused_and_mount_nothing(
    arguments: dict[str, Any], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        mount(metadata := MetaData(), **arguments)
    assert not metadata.tables


def test_a_second_mount_keeps_the_format_and_cannot_ask_for_another() -> None:
    metadata = mounted(V2)
    assert mount(metadata).naming.mounted_format("localkv") == V2
    assert mount(metadata, stores="transport", formats=[V2]).naming.mounted_format("localkv") == V2
    assert not hasattr(mount(metadata, prefix="other_").KvEntry, "version")
    with pytest.raises(InvalidInput, match="already mounted"):
        mount(metadata, formats=[V1])


@pytest.mark.parametrize("asking", ["mount before", "mount after", "Tasks"])
def test_unique_messages_and_schedules_work_on_v2(tmp_path: Path, asking: str) -> None:
    base, clock, calls = new_base(), ManualClock(), []
    if asking == "mount before":
        mount(base, stores="localkv", formats=[V2])
    tasks = Tasks(base, clock=clock, formats=[V2] if asking == "Tasks" else None)
    if asking == "mount after":
        tasks.stores.KvEntry()  # configures the mapper
        mount(base, stores="localkv", formats=[V2])

    @tasks.task(every=60)
    def record(value: str = "tick") -> None:
        calls.append(value)

    with host_engine(tmp_path / "host.sqlite") as engine:
        base.metadata.create_all(engine)
        for period in (None, 600):
            sent = [record.options(unique="k", unique_for=period).send(engine, "sent") for _ in range(2)]
            assert [each.is_new for each in sent] == [True, False]
        [send_ticks] = tasks.schedules.periodic("default")
        send_ticks(engine)
        clock.advance(60)
        send_ticks(engine)
        tasks.worker(sessionmaker(engine)).drain()
        assert calls == ["sent", "sent", "tick"]
        with Session(engine) as session:
            assert {len(each.version) for each in session.scalars(select(tasks.stores.KvEntry))} == {32}


def test_autogenerate_creates_a_new_store_in_v2(tmp_path: Path, empty_engine: Engine) -> None:
    revisions = Revisions(tmp_path / "revisions", mounted(V2))
    assert operations(revisions.autogenerate(empty_engine)) == [("create_qstore", V2), ("drop_qstore", V2)]
    revisions.upgrade(empty_engine)
    assert stored_format(empty_engine) == V2
    revisions.check(empty_engine)
    revisions.downgrade(empty_engine)
    assert inspect(empty_engine).get_table_names() == ["alembic_version"]
    with empty_engine.begin() as connection:
        connection.execute(text("DROP TABLE alembic_version"))
    run_script(empty_engine, revisions.sql(empty_engine.name))
    assert stored_format(empty_engine) == V2


def test_autogenerate_converts_a_store_only_if_the_mount_asks(tmp_path: Path, empty_engine: Engine) -> None:
    revisions = Revisions(tmp_path / "revisions", mounted())
    assert operations(revisions.autogenerate(empty_engine)) == [("create_qstore", V1), ("drop_qstore", V1)]
    revisions.upgrade(empty_engine)
    revisions.check(empty_engine)
    localkv(empty_engine).put("k", b"v")

    revisions.config.attributes["metadata"] = mounted(V2)
    with pytest.raises(util.AutogenerateDiffsDetected, match=V2):
        revisions.check(empty_engine)
    assert operations(revisions.autogenerate(empty_engine)) == [("upgrade_qstore", V2), ("downgrade_qstore", V2)]
    revisions.upgrade(empty_engine)
    assert stored_format(empty_engine) == V2
    revisions.check(empty_engine)

    revisions.config.attributes["metadata"] = mounted()
    revisions.check(empty_engine)
    assert localkv(empty_engine).put("k", b"w", if_value=b"v")

    revisions.downgrade(empty_engine, "-1")
    assert (stored_format(empty_engine), localkv(empty_engine).get("k")) == (V1, b"w")


@pytest.mark.parametrize("as_sql", [False, True], ids=["online", "--sql"])
def test_earlier_revisions_run_from_an_empty_database_and_back(
    tmp_path: Path, empty_engine: Engine, as_sql: bool
) -> None:
    revisions = Revisions(tmp_path / "revisions", mounted(V2))
    created = revisions.write(f"op.create_qstore({V1!r})", f"op.drop_qstore({V1!r})")
    revisions.write("op.execute(\"INSERT INTO qstore_localkv_kv VALUES ('k', 'v', 7)\")", "op.execute('SELECT 1')")
    revisions.write(f"op.upgrade_qstore({V2!r})", f"op.downgrade_qstore({V2!r})")

    def upgrade(base: str) -> None:
        if as_sql:
            run_script(empty_engine, revisions.sql(empty_engine.name, base=base))
        else:
            revisions.upgrade(empty_engine)

    def downgrade(base: str) -> None:
        if as_sql:
            run_script(empty_engine, revisions.sql(empty_engine.name, down=True, base=base))
        else:
            revisions.downgrade(empty_engine, base)

    def rows() -> list[Any]:
        with empty_engine.begin() as connection:
            return list(connection.execute(text("DELETE FROM qstore_localkv_kv RETURNING key, expires_at")))

    upgrade("base")
    assert stored_format(empty_engine) == V2
    revisions.check(empty_engine)
    downgrade(created)
    assert (stored_format(empty_engine), rows()) == (V1, [("k", 7)])
    upgrade(created)
    assert (stored_format(empty_engine), rows()) == (V2, [("k", 7)])
    downgrade("base")
    assert set(inspect(empty_engine).get_table_names()) <= {"alembic_version"}


def test_a_branch_of_the_application_reaches_v2_only_with_its_version_location(
    tmp_path: Path, empty_engine: Engine
) -> None:
    config = Revisions(tmp_path / "revisions", MetaData()).config
    config.attributes["engine"] = empty_engine
    for option in ("path_separator", "version_path_separator"):
        config.set_main_option(option, "os")
    locations = [str(files("qstore.migrations") / name) for name in ("versions", "localkv_v2")]
    config.set_main_option("version_locations", locations[0])
    command.upgrade(config, "heads")
    assert stored_format(empty_engine) == V1
    localkv(empty_engine).put("k", b"v")
    config.set_main_option("version_locations", os.pathsep.join(locations))
    command.upgrade(config, "heads")
    assert (stored_format(empty_engine), localkv(empty_engine).get("k")) == (V2, b"v")
    command.downgrade(config, V1)
    assert (stored_format(empty_engine), localkv(empty_engine).get("k")) == (V1, b"v")
