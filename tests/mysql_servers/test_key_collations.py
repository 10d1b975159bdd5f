"""A migration of the application gives the tables of qstore another collation."""

import pytest
from sqlalchemy import MetaData, NullPool, create_engine

import qstore
from qstore import migrate
from tests.support import mysql
from tests.support.cli_runner import run
from tests.support.filled_stores import shown

pytestmark = [pytest.mark.mysql, pytest.mark.slow]

metadata = MetaData()
tasks = qstore.Tasks(metadata)


@pytest.fixture
def engine():
    with mysql.temporary(mysql.empty_database()) as url:
        engine = create_engine(url, poolclass=NullPool)
        metadata.create_all(engine)
        yield engine


def convert_all_tables(engine, collation):
    for table in mysql.tables(engine.url):
        mysql.rows(engine.url, f"ALTER TABLE {table} CONVERT TO CHARACTER SET utf8mb4 COLLATE {collation}")


def test_keys_that_ignore_case_are_reported_with_a_statement_that_mends_them(engine):
    convert_all_tables(engine, "utf8mb4_unicode_ci")
    problems = migrate.check(engine, naming=tasks.stores.naming)
    findings = [finding for finding in qstore.doctor(engine) if finding.kind == "wrong columns"]
    assert any("qstore_localkv_kv.key has the collation utf8mb4_unicode_ci" in problem for problem in problems)
    assert len(findings) == len(problems)
    run("migrate", "check", shown(engine.url), code=1)

    for problem in problems:
        mysql.rows(engine.url, problem.partition("run: ")[2])

    assert migrate.check(engine, naming=tasks.stores.naming) == ()
    keys = tasks.stores.localkv(engine)
    keys.put_many({"link:aB": b"17", "link:Ab": b"18"})
    assert keys.get("link:aB") == b"17"


def test_a_store_whose_keys_ignore_case_still_opens_upgrades_and_is_repaired(engine):
    convert_all_tables(engine, "utf8mb4_unicode_ci")
    run("migrate", "upgrade", shown(engine.url))
    run("repair", shown(engine.url))
    assert migrate.repair(engine, naming=tasks.stores.naming) == ()
    keys = tasks.stores.localkv(engine)
    keys.put("link", b"17")
    assert keys.get("link") == b"17"


def test_another_collation_that_respects_case_is_no_problem(engine):
    convert_all_tables(engine, "utf8mb4_bin")
    assert migrate.check(engine, naming=tasks.stores.naming) == ()
