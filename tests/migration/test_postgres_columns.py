"""`check`, `doctor` and `repair` report columns that another program has defined so that results are wrong."""

import asyncio

import pytest
from sqlalchemy import MetaData, inspect

import qstore
from qstore import FormatError, Naming, migrate
from tests.support.cli_runner import run
from tests.support.manual import ROOT, blocks_of
from tests.support.postgres_schema import catalog, execute

pytestmark = [pytest.mark.slow, pytest.mark.postgresql]

WRONG = {
    "localkv_kv.key": ("TYPE text", 'has the collation "default" in place of "C"'),
    "localkv_kv.value": ("TYPE text", "has the type text in place of bytea"),
    "default_localqueue_messages.visible_at": ("TYPE integer", "has the type integer in place of bigint"),
    "default_localqueue_messages.id": ("DROP DEFAULT", "has no sequence"),
    "orders_transport_messages.seq": ("DROP DEFAULT", "has no sequence"),
    "orders_transport_messages.lock_expiry": ("TYPE real", "has the type real in place of double precision"),
    "activity_attempts.id": ("DROP IDENTITY", "has no sequence"),
    "activity_attempts.sent_at": ("TYPE timestamp", "has the type timestamp without time zone"),
    "activity_steps.until": ("TYPE real", "has the type real"),
}


@pytest.fixture
def stores(engine):
    metadata = MetaData()
    tasks = qstore.Tasks(metadata, ordered_queues=["orders"])
    metadata.create_all(engine)
    return tasks.stores


def alter(url, name, change):
    table, column = name.split(".")
    execute(url, f"ALTER TABLE qstore_{table} ALTER {column} {change}")


def test_check_doctor_and_repair_name_each_wrong_column_once_and_convert_none(url, engine, stores):
    for name, (change, _) in WRONG.items():
        alter(url, name, change)
    before = catalog(url)

    reports = {
        "check": migrate.check(engine, naming=stores.naming),
        "check_async": asyncio.run(migrate.check_async(engine, naming=stores.naming)),
        "doctor": [finding.sentence for finding in qstore.doctor(engine) if finding.kind == "wrong columns"],
        "repair": migrate.repair(engine, naming=stores.naming),
    }

    for reporter, sentences in reports.items():
        for name, (_, description) in WRONG.items():
            assert " ".join(sentences).count(f"qstore_{name} {description}") == 1, reporter
        assert all("qstore copy" in sentence for sentence in sentences), reporter
    assert catalog(url) == before


def test_the_type_of_every_column_is_checked(url, engine):
    naming = Naming("app_", "Other")
    stores = ["transport", "localkv", "localqueue", "activity"]
    execute(url, 'CREATE SCHEMA "Other"')
    migrate.upgrade(engine, naming=naming, stores=stores, formats=["localkv.v2"])
    assert migrate.check(engine, naming=naming, stores=stores) == ()
    changed = []
    for (_, table), columns in inspect(engine).get_multi_columns(schema="Other").items():
        if table != naming.version_table:
            definitions = ", ".join(f"{column['name']} char(20)" for column in columns)
            execute(url, f'DROP TABLE "Other".{table}; CREATE TABLE "Other".{table} ({definitions})')
            changed += [f"{table}.{column['name']}" for column in columns]

    report = " ".join(migrate.check(engine, naming=naming, stores=stores))

    assert changed
    assert [name for name in changed if f"{name} has the type character" not in report] == []


def test_harmless_differences_are_not_reported(url, engine, stores):
    alter(url, "localkv_kv.key", 'TYPE varchar COLLATE "POSIX"')
    alter(url, "localkv_meta.key", "TYPE text")
    alter(url, "default_localqueue_messages.id", "TYPE integer")
    alter(url, "default_localqueue_messages.attempt", "TYPE bigint")
    alter(url, "orders_transport_messages.group_id", "TYPE text")

    assert migrate.check(engine, naming=stores.naming) == ()
    assert migrate.repair(engine, naming=stores.naming) == ()


def test_a_store_with_a_wrong_column_is_still_completed_and_opens(url, engine, stores):
    alter(url, "localkv_kv.key", "TYPE text")
    execute(url, "DROP INDEX qstore_localkv_idx_kv_expires")

    done, left = migrate.repair(engine, naming=stores.naming)
    migrate.upgrade(engine, naming=stores.naming)
    stores.localkv(engine).put("key", b"value")

    assert done == "localkv: created qstore_localkv_idx_kv_expires"
    assert left.startswith("localkv: not repaired: ")
    assert stores.localkv(engine).get("key") == b"value"


@pytest.mark.parametrize("options", [[], ["--json"]], ids=["text", "json"])
def test_the_command_repair_exits_with_1_after_it_has_repaired_the_rest(url, engine, stores, options):
    place = engine.url.render_as_string(hide_password=False)
    run("repair", place, *options, code=0)
    alter(url, "orders_transport_messages.seq", "DROP DEFAULT")
    execute(url, "DROP INDEX qstore_localkv_idx_kv_expires")

    output = run("repair", place, *options, code=1)

    assert "not repaired: " in output
    assert "created qstore_localkv_idx_kv_expires" in output


def test_a_column_that_makes_the_queries_fail_is_named(url, engine, stores):
    alter(url, "orders_transport_messages.lock_expiry", "TYPE text")

    [fault] = migrate.check(engine, naming=stores.naming)

    assert "lock_expiry has the type text" in fault
    with pytest.raises(FormatError, match="lock_expiry has the type text"):
        migrate.repair(engine, naming=stores.naming)


def test_the_statements_in_the_manual_correct_the_columns(url, engine, stores):
    for name in ("localkv_kv.key", "activity_steps.until", "activity_attempts.id"):
        change, _ = WRONG[name]
        alter(url, name, change)
    assert migrate.check(engine, naming=stores.naming)
    [block] = [block for block in blocks_of(ROOT / "docs/tables.md") if 'COLLATE "C"' in block.code]

    execute(url, block.code)

    assert migrate.check(engine, naming=stores.naming) == ()
